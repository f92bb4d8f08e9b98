{{- if .Values.backup.enabled }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-backup
  labels: {{- include "labels" . | nindent 4 }}
  annotations:
    # `helm uninstall` does not delete the backups.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with .Values.backup.class }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests: { storage: {{ .Values.backup.size }} }
{{- range $name, $schedule := .Values.backup.schedules }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $.Release.Name }}-backup-{{ $name }}
  labels: {{- include "labels" $ | nindent 4 }}
spec:
  schedule: {{ $schedule | quote }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      template:
        # Omits the members' labels, so that their services do not select this pod.
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          {{- with $.Values.pullSecrets }}
          imagePullSecrets: {{- toYaml . | nindent 12 }}
          {{- end }}
          securityContext:
            runAsNonRoot: true
            runAsUser: 10001
            runAsGroup: 10001
            fsGroup: 10001
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: backup
              image: {{ include "image" $ }}
              imagePullPolicy: {{ $.Values.image.pullPolicy }}
              # The file is renamed into place only once it is complete and verified.
              command: [coredctl]
              args: [snapshot, save, /backup/{{ $name }}.snap]
              env:
                - { name: ETCDCTL_ENDPOINTS, value: "{{ include "scheme" $ }}://{{ $.Release.Name }}-client.{{ $.Release.Namespace }}.svc:2379" }
                {{- if $.Values.tls.enabled }}
                - { name: ETCDCTL_CACERT, value: /etc/cored/ca.crt }
                - { name: ETCDCTL_CERT, value: /etc/cored/tls.crt }
                - { name: ETCDCTL_KEY, value: /etc/cored/tls.key }
                {{- end }}
                {{- with $.Values.backup.userSecret }}
                - name: ETCDCTL_USER
                  valueFrom: { secretKeyRef: { name: {{ . }}, key: user } }
                {{- end }}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: backup, mountPath: /backup }
                {{- if $.Values.tls.enabled }}
                - { name: certificates, mountPath: /etc/cored, readOnly: true }
                {{- end }}
          volumes:
            - name: backup
              persistentVolumeClaim: { claimName: {{ $.Release.Name }}-backup }
            {{- if $.Values.tls.enabled }}
            - name: certificates
              secret: { secretName: {{ include "secret" $ }} }
            {{- end }}
{{- end }}
{{- end }}
