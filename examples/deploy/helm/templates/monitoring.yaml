{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {{- include "raftlet.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
      path: /_/metrics
      # The alerts and the dashboard use these two labels.
      relabelings:
        - { targetLabel: job, replacement: raftlet }
        - { targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ .Release.Name }} }
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Release.Name }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
