{{/* The state of the installed cluster. Tools that only render templates see none. */}}

{{/* Its number of members, or 0. */}}
{{- define "cored.installed" -}}
{{- dig "spec" "replicas" 0 (lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cored.name" .)) }}
{{- end }}

{{/* The pods that remain after this upgrade and are not ready, as JSON. */}}
{{- define "cored.down" -}}
{{- $down := list }}
{{- range $i := until (int (min (include "cored.installed" .) .Values.members)) }}
{{- $name := printf "%s-%d" (include "cored.name" $) $i }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") }}{{ $isReady = true }}{{ end }}
{{- end }}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}{{ $down = append $down $name }}{{ end }}
{{- end }}
{{- toJson $down }}
{{- end }}

{{/*
Not empty if a rolling update would stop a ready member while another is down. Kubernetes replaces the pods from the last to
the first, and waits only for those that it has replaced. It ignores the disruption budget.
*/}}
{{- define "cored.holdsUpdate" -}}
{{- $down := include "cored.down" . | fromJsonArray }}
{{- $firstOfTail := sub (min (include "cored.installed" .) .Values.members) (len $down) }}
{{- if and $down (ne (first $down) (printf "%s-%d" (include "cored.name" .) $firstOfTail)) }}true{{ end }}
{{- end }}
