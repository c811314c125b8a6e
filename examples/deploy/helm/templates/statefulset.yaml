apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "raftlet.selector" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}-nodes
  replicas: {{ if .Values.recover.pod }}0{{ else }}{{ .Values.replicas }}{{ end }}
  ordinals: { start: 1 }
  # The first node waits for all others before it creates the cluster. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "raftlet.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftlet.selector" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: raftlet
    spec:
      {{- include "raftlet.podSecurity" . | nindent 6 }}
      automountServiceAccountToken: false
      # Otherwise a Service whose name begins with `raftlet` would set variables that look like settings.
      enableServiceLinks: false
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: {{ .Values.spread.topologyKey }}
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.spread.required }}
          labelSelector:
            matchLabels: {{- include "raftlet.selector" . | nindent 14 }}
      containers:
        - name: raftlet
          image: {{ .Values.image | quote }}
          args:
            - node
            - start
            - --seeds={{ include "raftlet.seeds" . }}
            - --advertise=$(POD_NAME).{{ .Release.Name }}-nodes:9080
            - --metrics-listen=0.0.0.0:9090
            - --allowed-hosts={{ include "raftlet.names" (list .Release.Name .Release.Namespace) }}
            {{- if .Values.tls.secretName }}
            - --tls-cert=/tls/tls.crt
            - --tls-key=/tls/tls.key
            - --client-ca=/tls/ca.crt
            {{- end }}
            {{- with .Values.restore.from }}
            - {{ printf "--restore=%s" . | quote }}
            {{- end }}
            {{- if .Values.restore.identitySecretName }}
            - --identity=/restore/identity
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ . | quote }}
            {{- end }}
          env:
            - {{ include "raftlet.dir" . }}
            - { name: TMPDIR, value: /tmp }
            - name: POD_NAME
              valueFrom:
                fieldRef: { fieldPath: metadata.name }
          {{- with .Values.backup.secretName }}
          envFrom:
            - secretRef: { name: {{ . }} }
          {{- end }}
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
            timeoutSeconds: 2
          resources: {{ toJson .Values.resources }}
          {{ include "raftlet.containerSecurity" . }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftlet }
            - { name: tmp, mountPath: /tmp }
            {{- if .Values.tls.secretName }}
            - { name: tls, mountPath: /tls, readOnly: true }
            {{- end }}
            {{- if .Values.restore.identitySecretName }}
            - { name: restore, mountPath: /restore, readOnly: true }
            {{- end }}
        {{- if .Values.backup.destination }}
        {{- include "raftlet.backup" (list . "") | nindent 8 }}
        {{- end }}
        {{- range .Values.tenants }}
        {{- if .backup }}
        {{- $_ := required "a tenant's backup needs backup.destination" $.Values.backup.destination }}
        {{- include "raftlet.backup" (list $ .name) | nindent 8 }}
        {{- end }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {}
        {{- with .Values.tls.secretName }}
        - name: tls
          secret: { secretName: {{ . }} }
        {{- end }}
        {{- with .Values.restore.identitySecretName }}
        - name: restore
          secret: { secretName: {{ . }} }
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftlet.selector" . | nindent 6 }}
