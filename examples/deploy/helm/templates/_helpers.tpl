{{- define "raftlet.selector" -}}
app.kubernetes.io/name: raftlet
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "raftlet.seeds" -}}
{{- $seeds := list }}
{{- range $number := untilStep 1 (int (add1 .Values.replicas)) 1 }}
{{- $seeds = append $seeds (printf "%s-%d.%s-nodes:9080" $.Release.Name $number $.Release.Name) }}
{{- end }}
{{- join "," $seeds }}
{{- end }}

{{- /* The names of a Service. The argument is a list of its name and its namespace. */}}
{{- define "raftlet.names" -}}
{{- $name := first . }}
{{- printf "%s,%s.%s,%s.%s.svc,%s.%s.svc.cluster.local" $name $name (last .) $name (last .) $name (last .) }}
{{- end }}

{{- /* The Pod Security Standard `restricted`, with the image's user. */}}
{{- define "raftlet.podSecurity" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.nodeSelector }}
tolerations: {{ toJson .Values.tolerations }}
{{- end }}

{{- define "raftlet.containerSecurity" -}}
securityContext: { allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: { drop: [ALL] } }
{{- end }}

{{- /* Below the volume's root, which belongs to root, so that the node can make the directory private. */}}
{{- define "raftlet.dir" -}}
{ name: RAFTLET_DIR, value: /var/lib/raftlet/data }
{{- end }}

{{- /* A container that saves backups. The argument is a list of the root context and a tenant's name, or "". */}}
{{- define "raftlet.backup" -}}
{{- $backup := (first .).Values.backup -}}
- name: backup{{ with last . }}-{{ . }}{{ end }}
  image: {{ (first .).Values.image | quote }}
  args:
    - snapshot
    - save
    - {{ $backup.destination | quote }}
    - --every={{ $backup.every }}
    - --keep={{ $backup.keep }}
    {{- with last . }}
    - --at=/{{ . }}
    {{- end }}
    {{- range $backup.recipients }}
    - --recipient={{ . }}
    {{- end }}
  env:
    - {{ include "raftlet.dir" . }}
    - { name: TMPDIR, value: /tmp }
  {{- with $backup.secretName }}
  envFrom:
    - secretRef: { name: {{ . }} }
  {{- end }}
  resources: {{ toJson $backup.resources }}
  {{ include "raftlet.containerSecurity" . }}
  volumeMounts:
    - { name: data, mountPath: /var/lib/raftlet, readOnly: true }
    - { name: tmp, mountPath: /tmp }
{{- end }}
