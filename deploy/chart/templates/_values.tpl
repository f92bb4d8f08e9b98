{{/*
Values as text. Helm reads each number in a file of values as a float, and so does `--reuse-values`. Printed as it is,
10000000 would become 1e+07, so every value that may consist of digits goes through one of these.
*/}}

{{- define "cored.text" -}}
{{- if not (kindIs "float64" .) }}{{ if not (kindIs "invalid" .) }}{{ . }}{{ end }}
{{- else if lt (maxf . (mulf . -1)) 9007199254740992.0 }}{{ toJson . }}
{{- else }}{{ fail (printf "Helm has rounded the number %v. Put it in quotes." .) }}{{ end }}
{{- end }}

{{/* A name or a size, in quotes if YAML would not read it as a string. */}}
{{- define "cored.quote" }}{{ include "cored.text" . | toYaml }}{{ end }}

{{/* A map of labels, as YAML. */}}
{{- define "cored.textMap" -}}
{{- $map := dict }}
{{- range $key, $value := . }}{{ $map = set $map $key (include "cored.text" $value) }}{{ end }}
{{- toYaml $map }}
{{- end }}
