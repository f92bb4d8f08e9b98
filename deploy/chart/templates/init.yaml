{{- $name := include "cored.name" . }}
{{- /*
If all volumes are lost, the members look like those of a new cluster, and an empty one would hide the loss. So only an
installation that sees no earlier one creates an empty cluster. `helm template` and Argo CD call every rendering an
installation, but they see nothing: their lookups return an empty map, whereas Kubernetes returns a list even without items.
*/}}
{{- $jobs := lookup "batch/v1" "Job" .Release.Namespace "" }}
{{- $installs := and .Release.IsInstall $jobs (not (lookup "apps/v1" "StatefulSet" .Release.Namespace $name)) }}
{{- /* An upgrade may repair an installation that has not created its cluster yet. */}}
{{- range dig "items" list $jobs }}
{{- $isOwn := eq (dig "metadata" "annotations" "cored/installs" "" .) $name }}
{{- if and $isOwn (not (dig "status" "succeeded" 0 .)) (not (dig "metadata" "deletionTimestamp" "" .)) }}{{ $installs = true }}{{ end }}
{{- end }}
{{- if and (ne (toString .Values.init) "false") (or $installs .Values.restore.url) }}
{{- if not .Values.restore.url }}
{{- /*
A rollback renders nothing: it applies the stored job again, even if all volumes have been lost since. Only hooks can tell it from
an installation, so they choose a flag of the job. The job must still succeed, or the next upgrade would try to repair it.
*/}}
{{- range $hook, $flag := dict "pre-install,pre-upgrade" "--command-timeout=1h" "pre-rollback" "--help" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-init
  labels:
    {{- include "cored.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation
data:
  flag: {{ $flag | quote }}
---
{{- end }}
{{- end }}
# Creates the cluster, unless it exists. It is no hook, because `--wait` runs those only once the members are ready. A job
# cannot be changed, so each revision has its own.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "cored.jobName" (list . "init") }}
  labels:
    {{- include "cored.labels" . | nindent 4 }}
    app.kubernetes.io/component: init
  {{- /* A restore that has failed must not turn into an empty cluster when an upgrade omits its URL. */}}
  {{- if not .Values.restore.url }}
  annotations:
    cored/installs: {{ $name | quote }}
  {{- end }}
spec:
  # Omits the members' labels, so that their services do not select this pod.
  template:
    metadata:
      labels:
        cored/init: {{ $name | quote }}
    spec:
      {{- include "cored.pod" . | nindent 6 }}
      restartPolicy: Never
      {{- if and .Values.restore.url .Values.s3.serviceAccount }}
      serviceAccountName: {{ include "cored.quote" .Values.s3.serviceAccount }}
      {{- end }}
      containers:
        - name: init
          {{- include "cored.container" . | nindent 10 }}
          command: [coredctl, cluster, init]
          args:
            - --peer-url={{ include "cored.scheme" . }}://{{ $name }}-0.{{ include "cored.domain" . }}:2380
            - {{ if .Values.restore.url }}--command-timeout=1h{{ else }}$(INIT_FLAG){{ end }}
            {{- with .Values.restore.url }}
            - {{ printf "--archive=%s" . | quote }}
            {{- if $.Values.s3.keySecret }}
            - --key-file=/etc/cored-backup/key
            {{- end }}
            {{- range $.Values.restore.flags }}
            - {{ include "cored.text" . | quote }}
            {{- end }}
            {{- end }}
          env:
            {{- if not .Values.restore.url }}
            - { name: INIT_FLAG, valueFrom: { configMapKeyRef: { name: {{ $name }}-init, key: flag } } }
            {{- end }}
            {{- include "cored.tlsVariables" . | nindent 12 }}
            {{- include "cored.s3Variables" . | nindent 12 }}
          {{- if and .Values.restore.url .Values.s3.secret }}
          # Once the cluster exists, the job must not depend on what only the restore needs.
          envFrom:
            - secretRef: { name: {{ include "cored.quote" .Values.s3.secret }}, optional: true }
          {{- end }}
          resources: {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts:
            {{- include "cored.mounts" . | nindent 12 }}
            {{- if and .Values.restore.url .Values.s3.keySecret }}
            - { name: key, mountPath: /etc/cored-backup, readOnly: true }
            {{- end }}
      volumes:
        {{- include "cored.volumes" . | nindent 8 }}
        {{- if and .Values.restore.url .Values.s3.keySecret }}
        - { name: key, secret: { secretName: {{ include "cored.quote" .Values.s3.keySecret }}, optional: true } }
        {{- end }}
{{- end }}
