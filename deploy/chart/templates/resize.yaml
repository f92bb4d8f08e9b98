{{/* A pod that applies the roster. Takes a list of the root context and a flag. */}}
{{- define "cored.applyRoster" -}}
{{- $flag := last . }}
{{- with first . -}}
# Omits the members' labels, so that their services do not select this pod.
spec:
  {{- include "cored.pod" . | nindent 2 }}
  restartPolicy: Never
  containers:
    - name: resize
      {{- include "cored.container" . | nindent 6 }}
      command: [coredctl, member, apply, {{ include "cored.roster" . | quote }}, {{ $flag }}]
      resources: {{- toYaml .Values.backup.resources | nindent 8 }}
      env: {{- include "cored.clientVariables" . | nindent 8 }}
      volumeMounts: {{- include "cored.mounts" . | nindent 8 }}
  volumes: {{- include "cored.volumes" . | nindent 4 }}
{{- end }}
{{- end }}

{{- if gt (int (include "cored.installed" .)) (int .Values.members) }}
{{- with include "cored.down" . | fromJsonArray }}
{{- fail (printf "The cluster cannot shrink while a member that stays is not ready: %s" (join ", " .)) }}
{{- end }}
# Runs before the number of pods changes, so that no pod of a voter is deleted. If it fails, so does the upgrade.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "cored.name" . }}-shrink
  labels: {{- include "cored.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # Less than Helm's timeout, so that it does not run after the upgrade has failed.
  activeDeadlineSeconds: 240
  template: {{- include "cored.applyRoster" (list . "--wait") | nindent 4 }}
---
{{- end }}
# Makes the membership follow `members`, however they came to differ. It is no hook, because an upgrade must be able to repair
# a cluster without a quorum. A job cannot be changed, so each revision has its own.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "cored.jobName" (list . "roster") }}
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  template: {{- include "cored.applyRoster" (list . "--command-timeout=1h") | nindent 4 }}
