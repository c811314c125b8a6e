{{- if and .Values.tenants (not .Values.recover.pod) }}
{{- $name := printf "%s-tenants" .Release.Name }}
{{- $pod := printf "%s-1" .Release.Name }}
{{- $certificates := list }}
{{- range .Values.tenants }}
{{- if has .name (list $.Release.Name (printf "%s-nodes" $.Release.Name)) }}
{{- fail (printf "the tenant %s has the name of one of the cluster's Services" .name) }}
{{- end }}
{{- $certificates = append $certificates (.certificateName | default .name) }}
{{- end }}
{{- if ne (len $certificates) (len (uniq $certificates)) }}
{{- fail "two tenants have the same certificateName" }}
{{- end }}
{{- if and (has "*" $certificates) (gt (len $certificates) 1) }}
{{- fail "the certificateName * also accepts the certificates of the other tenants, so that tenant must be the only one" }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - { apiGroups: [apps], resources: [statefulsets], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [pods], resourceNames: [{{ $pod }}], verbs: [get] }
  - { apiGroups: [""], resources: [pods/exec], resourceNames: [{{ $pod }}], verbs: [get, create] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace }} }
---
# Each step can be repeated, and changes nothing if its tenant is up to date.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  annotations:
    helm.sh/hook: post-install,post-upgrade
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  backoffLimit: 3
  template:
    spec:
      {{- include "raftlet.podSecurity" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      restartPolicy: Never
      initContainers:
        - name: wait
          image: {{ .Values.kubectlImage | quote }}
          args: [rollout, status, statefulset/{{ .Release.Name }}]
          {{ include "raftlet.containerSecurity" . }}
        {{- range .Values.tenants }}
        - name: deploy-{{ .name }}
          image: {{ $.Values.kubectlImage | quote }}
          args:
            {{- toYaml (list "exec" $pod "--" "raftlet" "module" "deploy" "etcd") | nindent 12 }}
            - --at=/{{ .name }}
            - --limit=store_bytes_max={{ .quota | default "2GiB" }}
            {{- range concat (include "raftlet.names" (list .name $.Release.Namespace) | splitList ",") (.hosts | default list) }}
            - --host={{ . }}
            {{- end }}
            {{- range $setting, $value := mergeOverwrite (dict "WATCH_PROGRESS_NOTIFY_SECONDS" "5") (.settings | default dict) }}
            - {{ printf "--set=%s=%s" $setting $value | quote }}
            {{- end }}
          {{ include "raftlet.containerSecurity" . }}
        {{- if $.Values.tls.secretName }}
        - name: authorize-{{ .name }}
          image: {{ $.Values.kubectlImage | quote }}
          args:
            {{- toYaml (list "exec" $pod "--" "raftlet" "token" "create") | nindent 12 }}
            - --name={{ .name }}
            - --role=write
            - --path=/{{ .name }}
            - {{ printf "--certificate-name=%s" (.certificateName | default .name) | quote }}
            - {{ ternary "--certificate-issuer=/tls/ca.crt" "--any-issuer" (eq (.certificateName | default "") "*") }}
          {{ include "raftlet.containerSecurity" . }}
        {{- end }}
        {{- end }}
      containers:
        - name: list
          image: {{ .Values.kubectlImage | quote }}
          args: [exec, {{ $pod }}, --, raftlet, module, list]
          {{ include "raftlet.containerSecurity" . }}
{{- end }}
