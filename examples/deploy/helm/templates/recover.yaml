{{- with .Values.recover.pod }}
# It fails, and is retried, until the pod has stopped and released its data directory.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-recover
spec:
  template:
    spec:
      {{- include "raftlet.podSecurity" $ | nindent 6 }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      restartPolicy: Never
      containers:
        - name: recover
          image: {{ $.Values.image | quote }}
          args: [node, recover, --accept-loss]
          env:
            - {{ include "raftlet.dir" $ }}
          {{ include "raftlet.containerSecurity" $ }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/raftlet }
      volumes:
        - name: data
          persistentVolumeClaim: { claimName: data-{{ $.Release.Name }}-{{ . }} }
{{- end }}
