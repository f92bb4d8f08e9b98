{{/* Names and URLs shared by several templates. Each takes the root context. */}}

{{- define "labels" -}}
app.kubernetes.io/name: cored
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "scheme" }}{{ if .Values.tls.enabled }}https{{ else }}http{{ end }}{{ end }}

{{- define "secret" }}{{ .Values.tls.secret | default (printf "%s-tls" .Release.Name) }}{{ end }}

{{- define "image" }}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end }}

{{- define "members" -}}
{{- $members := list }}
{{- range $i := until (int .Values.members) }}
{{- $name := printf "%s-%d" $.Release.Name $i }}
{{- $members = append $members (printf "%s=%s://%s.%s.%s.svc:2380" $name (include "scheme" $) $name $.Release.Name $.Release.Namespace) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{/* The hosts in the certificate, as JSON. A wildcard would need reverse lookups of the members' addresses. */}}
{{- define "hosts" -}}
{{- $hosts := list "localhost" (printf "%s-client.%s.svc" .Release.Name .Release.Namespace) }}
{{- range $i := until (int .Values.members) }}
{{- $hosts = append $hosts (printf "%s-%d.%s.%s.svc" $.Release.Name $i $.Release.Name $.Release.Namespace) }}
{{- end }}
{{- toJson $hosts }}
{{- end }}
