{{- $name := include "cored.name" . }}
{{- if and .Values.tls.enabled (not .Values.tls.secret) }}
{{- $hosts := include "cored.hosts" . | fromJsonArray }}
{{- $issuesForArchiver := and (or .Values.backup.url .Values.backup.enabled) (not .Values.tls.archiverSecret) }}
{{- if .Values.tls.issuer }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name | toYaml }}
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  secretName: {{ include "cored.secret" . | toYaml }}
  # --peer-cert-allowed-cn
  commonName: cored
  dnsNames: {{- toYaml $hosts | nindent 4 }}
  ipAddresses: [127.0.0.1]
  usages: [server auth, client auth]
  issuerRef: {{- toYaml .Values.tls.issuer | nindent 4 }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-client
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  secretName: {{ $name }}-client
  commonName: client
  usages: [client auth]
  issuerRef: {{- toYaml .Values.tls.issuer | nindent 4 }}
{{- if $issuesForArchiver }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-archiver
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  secretName: {{ include "cored.archiverSecret" . }}
  commonName: archiver
  usages: [client auth]
  issuerRef: {{- toYaml .Values.tls.issuer | nindent 4 }}
{{- end }}
{{- else }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (include "cored.secret" .) }}
{{- $data := $old.data }}
{{- if not $old }}
{{- $ca := genCA (printf "%s-authority" $name) 3650 }}
{{- $member := genSignedCert "cored" (list "127.0.0.1") $hosts 3650 $ca }}
{{- $client := genSignedCert "client" list list 3650 $ca }}
{{- $data = dict "ca.crt" ($ca.Cert | b64enc) "tls.crt" ($member.Cert | b64enc) "tls.key" ($member.Key | b64enc) }}
{{- $data = merge $data (dict "client.crt" ($client.Cert | b64enc) "client.key" ($client.Key | b64enc)) }}
{{- end }}
{{- /*
No CA's key is stored, so an installed CA cannot sign another certificate. The archiver's therefore has its own CA, which is
appended to ca.crt. Members reload that file without a restart, and all other certificates stay valid.
*/}}
{{- if not (hasKey $data "archiver.crt") }}
{{- $ca := genCA "archiver-authority" 3650 }}
{{- $archiver := genSignedCert "archiver" list list 3650 $ca }}
{{- $authorities := printf "%s\n%s" (get $data "ca.crt" | b64dec | trim) $ca.Cert }}
{{- $data = merge (dict "ca.crt" ($authorities | b64enc) "archiver.crt" ($archiver.Cert | b64enc) "archiver.key" ($archiver.Key | b64enc)) $data }}
{{- end }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "cored.secret" . | toYaml }}
  labels: {{- include "cored.labels" . | nindent 4 }}
type: Opaque
data: {{- toYaml $data | nindent 2 }}
---
# For applications. It does not let them connect as members.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-client
  labels: {{- include "cored.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ get $data "ca.crt" }}
  tls.crt: {{ get $data "client.crt" }}
  tls.key: {{ get $data "client.key" }}
{{- if $issuesForArchiver }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "cored.archiverSecret" . }}
  labels: {{- include "cored.labels" . | nindent 4 }}
type: kubernetes.io/tls
data:
  ca.crt: {{ get $data "ca.crt" }}
  tls.crt: {{ get $data "archiver.crt" }}
  tls.key: {{ get $data "archiver.key" }}
{{- end }}
{{- end }}
{{- end }}
