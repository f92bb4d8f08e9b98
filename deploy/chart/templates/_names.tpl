{{/* Names and URLs. Each takes the root context. Helm shares templates with a parent chart, hence the prefix. */}}

{{- define "cored.name" -}}
{{- if .Values.fullnameOverride }}{{ include "cored.text" .Values.fullnameOverride }}
{{- else if contains "/charts/" .Template.BasePath }}{{ .Release.Name }}-{{ .Chart.Name }}
{{- else }}{{ .Release.Name }}{{ end }}
{{- end }}

{{/* Ends the name of a job that runs once per revision. */}}
{{- define "cored.revision" }}{{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 5 }}{{ end }}

{{- define "cored.labels" -}}
app.kubernetes.io/name: cored
app.kubernetes.io/instance: {{ include "cored.name" . | quote }}
{{- end }}

{{- define "cored.scheme" }}{{ if .Values.tls.enabled }}https{{ else }}http{{ end }}{{ end }}

{{- define "cored.secret" }}{{ include "cored.text" .Values.tls.secret | default (printf "%s-tls" (include "cored.name" .)) }}{{ end }}

{{- define "cored.archiverSecret" }}{{ include "cored.text" .Values.tls.archiverSecret | default (printf "%s-archiver" (include "cored.name" .)) }}{{ end }}

{{- define "cored.endpoint" }}{{ include "cored.scheme" . }}://{{ include "cored.name" . }}-client.{{ .Release.Namespace }}.svc:2379{{ end }}

{{/* What follows a member's name in its host name, which is that of the member's service. */}}
{{- define "cored.domain" }}{{ .Release.Namespace }}.svc{{ end }}

{{- define "cored.roster" -}}
{{- $domain := include "cored.domain" . }}
{{- $members := list }}
{{- range $i := until (int .Values.members) }}
{{- $name := printf "%s-%d" (include "cored.name" $) $i }}
{{- $members = append $members (printf "%s=%s://%s.%s:2380" $name (include "cored.scheme" $) $name $domain) }}
{{- end }}
{{- join "," $members }}
{{- end }}

{{/* The hosts in the certificate, as JSON. It names five members, so that the cluster can grow. */}}
{{- define "cored.hosts" -}}
{{- $name := include "cored.name" . }}
{{- $namespace := .Release.Namespace }}
{{- $client := printf "%s-client" $name }}
{{- $hosts := list "localhost" $client (printf "%s.%s.svc" $client $namespace) (printf "%s.%s.svc.cluster.local" $client $namespace) }}
{{- range $i := until 5 }}
{{- $hosts = concat $hosts (list (printf "%s-%d.%s.svc" $name $i $namespace) (printf "%s-%d.%s.%s.svc" $name $i $name $namespace)) }}
{{- end }}
{{- toJson $hosts }}
{{- end }}
