# docs/operations/kubernetes.md explains how to use this chart.

# The image that `cargo xtask package` builds, in your registry.
image: raftlet:0.5.0
imagePullSecrets: []

# The number of nodes. A later change doesn't change the Raft membership by itself.
replicas: 3
# More flags for `raftlet node start`, such as --disk-quota=40GiB.
extraArgs: []
# Every node keeps the data of all tenants in memory.
resources:
  requests: { cpu: 500m, memory: 1Gi }
nodeSelector: {}
tolerations: []
# The nodes are spread evenly over the values of this label. With `required: false`, that is only a preference.
spread:
  topologyKey: kubernetes.io/hostname
  required: true

persistence:
  size: 10Gi
  # Empty: the default storage class.
  storageClass: ""

tls:
  # A Secret with the nodes' certificate (tls.crt, tls.key) and the CA of the clients' certificates (ca.crt). Without one, the
  # nodes use the cluster's own CA, and clients need tokens.
  secretName: ""
  # If set, cert-manager creates that Secret. For example: { kind: Issuer, name: etcd-ca }
  issuerRef: {}

# An etcd for each entry, at https://NAME.NAMESPACE.svc:8080. Removing an entry removes its Service, but not its data.
tenants: []
#  - name: team-a
#    quota: 2GiB               # the default
#    certificateName: team-a   # the default. For a single tenant, "*" accepts every certificate as the etcd user with its name
#    hosts: []                 # more host names
#    settings: { AUTO_COMPACTION_RETENTION: 1h }
#    backup: true              # also save backups of this tenant alone

# A job deploys the tenants, with `kubectl exec`. The image's entry point must be kubectl.
kubectlImage: rancher/kubectl:v1.34.1

backup:
  # For example s3://backups/raftlet. Empty: no backups.
  destination: ""
  every: 1h
  keep: 24
  # Public keys from age-keygen, to encrypt the backups.
  recipients: []
  # A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, and AWS_REGION or AWS_ENDPOINT_URL.
  secretName: ""
  resources:
    requests: { cpu: 10m, memory: 64Mi }

restore:
  # If all volumes are empty, the cluster is created from this backup, or from the newest one below this prefix.
  from: ""
  # For an encrypted backup, a Secret with the private key under the name `identity`.
  identitySecretName: ""

recover:
  # After the loss of most volumes: stops all nodes, and makes the one with this pod number the only member.
  pod: 0

networkPolicy:
  # Only the nodes can reach each other's peer port.
  enabled: true

# These need the Prometheus Operator.
monitoring:
  serviceMonitor: false
  alerts: false
  # Labels by which your Prometheus selects both.
  labels: {}
