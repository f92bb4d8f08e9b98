{{- $name := include "cored.name" . }}
{{- $url := .Values.backup.url }}
{{- if and $url (not .Values.s3.keySecret) (not .Values.backup.unencrypted) }}
{{- fail "A backup has every key and password hash, so backup.url needs an encryption key: set s3.keySecret. An archive cannot change its key, so an existing one needs a new backup.url too. To upload without encryption, set backup.unencrypted=true." }}
{{- end }}
{{- if or $url .Values.backup.enabled }}
{{- $lacksCertificate := and .Values.tls.secret (not .Values.tls.archiverSecret) }}
{{- if and .Values.tls.enabled (or $lacksCertificate (eq (include "cored.archiverSecret" .) (include "cored.secret" .))) }}
{{- fail "The archiver must not have the members' key. Set tls.archiverSecret to a secret with a client certificate for the common name archiver." }}
{{- end }}
{{- if not $url }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $name }}-backup
  labels: {{- include "cored.labels" . | nindent 4 }}
  annotations:
    # `helm uninstall` does not delete the backups.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.class }}
  storageClassName: {{ include "cored.quote" . }}
  {{- end }}
  resources:
    requests: { storage: {{ include "cored.quote" .Values.backup.size }} }
---
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  # Only one archiver may run. It exits when the cluster is replaced, and the next one archives the new cluster.
  replicas: 1
  strategy: { type: Recreate }
  # Not the members' labels, so that their services do not select this pod.
  selector:
    matchLabels: { app.kubernetes.io/name: cored-backup, app.kubernetes.io/instance: {{ $name | toYaml }} }
  template:
    metadata:
      labels: { app.kubernetes.io/name: cored-backup, app.kubernetes.io/instance: {{ $name | toYaml }} }
    spec:
      {{- include "cored.pod" . | nindent 6 }}
      {{- with .Values.s3.serviceAccount }}
      serviceAccountName: {{ include "cored.quote" . }}
      {{- end }}
      initContainers:
        # A new archive fails without a cluster, and Kubernetes would delay each restart further.
        - name: wait
          {{- include "cored.container" . | nindent 10 }}
          command: [coredctl, member, list, --command-timeout=24h]
          env: {{- include "cored.clientVariables" . | nindent 12 }}
          resources: {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts: {{- include "cored.mounts" . | nindent 12 }}
      containers:
        - name: backup
          {{- include "cored.container" . | nindent 10 }}
          command: [coredctl]
          args:
            - archive
            {{- /* /backup/archive may hold an archive of 0.6, which cannot be continued. */}}
            - {{ $url | default "/backup/incarnations" | quote }}
            - --keep={{ include "cored.text" .Values.backup.keep }}
            {{- if and $url .Values.s3.keySecret }}
            - --key-file=/etc/cored-backup/key
            {{- end }}
          env:
            {{- include "cored.clientVariables" . | nindent 12 }}
            {{- include "cored.s3Variables" . | nindent 12 }}
          {{- with .Values.s3.secret }}
          envFrom: [secretRef: { name: {{ include "cored.quote" . }} }]
          {{- end }}
          resources: {{- toYaml .Values.backup.resources | nindent 12 }}
          volumeMounts:
            {{- include "cored.mounts" . | nindent 12 }}
            {{- if not $url }}
            - { name: backup, mountPath: /backup }
            {{- else if .Values.s3.keySecret }}
            - { name: key, mountPath: /etc/cored-backup, readOnly: true }
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        {{- if .Values.tls.enabled }}
        - { name: certificates, secret: { secretName: {{ include "cored.archiverSecret" . | toYaml }} } }
        {{- end }}
        {{- if not $url }}
        - { name: backup, persistentVolumeClaim: { claimName: {{ $name }}-backup } }
        {{- else if .Values.s3.keySecret }}
        - { name: key, secret: { secretName: {{ include "cored.quote" .Values.s3.keySecret }} } }
        {{- end }}
{{- end }}
