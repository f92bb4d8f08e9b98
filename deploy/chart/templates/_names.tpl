{{/* Names and URLs. Most take the root context. Helm shares templates with a parent chart, hence the prefix. */}}

{{/* Takes a list of a maximum length and a name. A longer name is cut, and ends with its hash so that it stays unique. */}}
{{- define "cored.shorten" -}}
{{- $name := last . }}
{{- if le (len $name) (first .) }}{{ $name }}
{{- else }}{{ trunc (int (sub (first .) 9)) $name | trimAll "-" }}-{{ sha256sum $name | trunc 8 }}{{ end }}
{{- end }}

{{/* The name of the StatefulSet, and the prefix of all others. Kubernetes appends 11 characters to it for a label of 63. */}}
{{- define "cored.name" -}}
{{- $name := .Release.Name }}
{{- if contains "/charts/" .Template.BasePath }}{{ $name = printf "%s-%s" $name .Chart.Name }}{{ end }}
{{- include "cored.shorten" (list 52 (include "cored.text" .Values.fullnameOverride | default $name)) }}
{{- end }}

{{/* The name of a job that runs once per revision, which becomes a label too. Takes a list of the root context and a word. */}}
{{- define "cored.jobName" -}}
{{- $root := first . }}
{{- $revision := list $root.Release.Revision $root.Chart.Version $root.Values | toJson | sha256sum | trunc 5 }}
{{- include "cored.shorten" (list 63 (printf "%s-%s-%s" (include "cored.name" $root) (last .) $revision)) }}
{{- end }}

{{- define "cored.labels" -}}
app.kubernetes.io/name: cored
app.kubernetes.io/instance: {{ include "cored.name" . | toYaml }}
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
