{{- $services := list .Release.Name }}
{{- range .Values.tenants }}
{{- $services = append $services .name }}
{{- end }}
{{- if ne (len $services) (len (uniq $services)) }}
{{- fail "each tenant needs a name of its own, which differs from the release's" }}
{{- end }}
{{- range $services }}
apiVersion: v1
kind: Service
metadata:
  name: {{ . }}
spec:
  selector: {{- include "raftlet.selector" $ | nindent 4 }}
  ports:
    - { name: clients, port: 8080 }
---
{{- end }}
# Headless, so that the nodes can resolve each other's names, and Prometheus can scrape them, before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-nodes
  labels: {{- include "raftlet.selector" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "raftlet.selector" . | nindent 4 }}
  ports:
    - { name: peers, port: 9080 }
    - { name: metrics, port: 9090 }
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
spec:
  podSelector:
    matchLabels: {{- include "raftlet.selector" . | nindent 6 }}
  ingress:
    - ports: [{ port: clients }, { port: metrics }]
    - ports: [{ port: peers }]
      from:
        - podSelector:
            matchLabels: {{- include "raftlet.selector" . | nindent 14 }}
{{- end }}
{{- with .Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $.Release.Name }}
spec:
  secretName: {{ required "tls.issuerRef needs tls.secretName" $.Values.tls.secretName }}
  issuerRef: {{ toJson . }}
  dnsNames:
    - "*.{{ $.Release.Name }}-nodes"
    {{- range $services }}
    {{- range include "raftlet.names" (list . $.Release.Namespace) | splitList "," }}
    - {{ . }}
    {{- end }}
    {{- end }}
    {{- range $.Values.tenants }}
    {{- range .hosts }}
    - {{ . | quote }}
    {{- end }}
    {{- end }}
{{- end }}
