{{- $installed := int (include "cored.installed" .) }}
{{- if and $installed (ne $installed (int .Values.members)) }}
{{- $shrinks := gt $installed (int .Values.members) }}
{{- $down := include "cored.down" . | fromJsonArray }}
{{- if and $shrinks $down }}
{{- fail (printf "The cluster cannot shrink while a member that stays is not ready: %s" (join ", " $down)) }}
{{- end }}
# Runs before the number of pods changes, so that no pod of a voter is deleted. If it fails, so does the upgrade.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "cored.name" . }}-resize
  labels: {{- include "cored.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # Less than Helm's timeout, so that it does not run after the upgrade has failed.
  activeDeadlineSeconds: 240
  template:
    # Omits the members' labels, so that their services do not select this pod.
    spec:
      {{- include "cored.pod" . | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: resize
          {{- include "cored.container" . | nindent 10 }}
          command: [coredctl, member, apply, {{ include "cored.roster" . | quote }}{{ if $shrinks }}, --wait{{ end }}]
          env: {{- include "cored.clientVariables" . | nindent 12 }}
          volumeMounts: {{- include "cored.mounts" . | nindent 12 }}
      volumes: {{- include "cored.volumes" . | nindent 8 }}
{{- end }}
