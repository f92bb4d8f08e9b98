{{/* The parts that several pods share. Each takes the root context. */}}

{{- define "cored.pod" -}}
automountServiceAccountToken: false
# Otherwise Kubernetes sets variables such as CORED_PORT, which cored would interpret as flags and warn about.
enableServiceLinks: false
{{- with .Values.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
nodeSelector: {{- include "cored.textMap" .Values.nodeSelector | nindent 2 }}
tolerations: {{- toYaml .Values.tolerations | nindent 2 }}
{{- end }}

{{- define "cored.container" -}}
image: {{ .Values.image.repository }}:{{ include "cored.text" .Values.image.tag | default .Chart.AppVersion }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
{{- end }}

{{- define "cored.volumes" -}}
- { name: tmp, emptyDir: {} }
{{- if .Values.tls.enabled }}
- { name: certificates, secret: { secretName: {{ include "cored.secret" . | toYaml }} } }
{{- end }}
{{- end }}

{{- define "cored.mounts" -}}
- { name: tmp, mountPath: /tmp }
{{- if .Values.tls.enabled }}
- { name: certificates, mountPath: /etc/cored, readOnly: true }
{{- end }}
{{- end }}

{{- define "cored.tlsVariables" -}}
{{- if .Values.tls.enabled -}}
- { name: ETCDCTL_CACERT, value: /etc/cored/ca.crt }
- { name: ETCDCTL_CERT, value: /etc/cored/tls.crt }
- { name: ETCDCTL_KEY, value: /etc/cored/tls.key }
{{- end }}
{{- end }}

{{/* For coredctl outside the members' pods. */}}
{{- define "cored.clientVariables" -}}
- { name: ETCDCTL_ENDPOINTS, value: {{ include "cored.endpoint" . | quote }} }
{{ include "cored.tlsVariables" . }}
{{- with .Values.backup.userSecret }}
- name: ETCDCTL_USER
  valueFrom: { secretKeyRef: { name: {{ include "cored.quote" . }}, key: user } }
{{- end }}
{{- end }}

{{- define "cored.s3Variables" -}}
{{- range $name, $value := .Values.s3.env }}
- { name: {{ $name }}, value: {{ include "cored.text" $value | quote }} }
{{- end }}
{{- end }}
