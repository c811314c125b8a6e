# A three-node cluster for Kubernetes 1.31 or later. It uses the image that `cargo xtask package` builds.
#
#   kubectl apply -f examples/deploy/kubernetes.yaml
#   kubectl exec raftlet-1 -- raftlet token create --name app --role write
#
# Clients in the same namespace connect to https://raftlet:8080. The chart in helm/ adds
# certificates, backups, monitoring and etcd tenants. See docs/operations/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: raftlet
spec:
  selector: { app: raftlet }
  ports:
    - { name: clients, port: 8080 }
---
# A headless Service, so that the nodes can resolve each other's names before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: raftlet-nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: raftlet }
  ports:
    - { name: peers, port: 9080 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftlet
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: raftlet }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftlet
spec:
  serviceName: raftlet-nodes
  replicas: 3
  ordinals: { start: 1 }
  # The first node waits for all others before it creates the cluster. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: raftlet }
  template:
    metadata:
      labels: { app: raftlet }
    spec:
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: raftlet }
      containers:
        - name: raftlet
          image: raftlet:0.5.0
          args:
            - node
            - start
            - --seeds=raftlet-1.raftlet-nodes:9080,raftlet-2.raftlet-nodes:9080,raftlet-3.raftlet-nodes:9080
            - --advertise=$(POD_NAME).raftlet-nodes:9080
            - --metrics-listen=0.0.0.0:9090
            - --allowed-hosts=raftlet
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          ports:
            - { name: clients, containerPort: 8080 }
            - { name: peers, containerPort: 9080 }
            - { name: metrics, containerPort: 9090 }
          livenessProbe:
            httpGet: { path: /_/health, port: metrics }
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /_/ready, port: metrics }
            periodSeconds: 2
          resources:
            requests: { cpu: 500m, memory: 1Gi }
          securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftlet }
            - { name: tmp, mountPath: /tmp }
      volumes:
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
