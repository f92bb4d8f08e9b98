{{- /* Rejects changes that would fail halfway through an upgrade. */}}
{{- $advertises := printf "--initial-advertise-peer-urls=%s://$(POD).%s:2380" (include "cored.scheme" .) (include "cored.domain" .) }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cored.name" .) }}
{{- $differs := and $old (not (contains $advertises (toJson $old.spec.template.spec.containers))) }}
{{- if or $differs (eq (toString .Values.memberServices) "false") }}
{{- fail "The members' peer URLs cannot be changed: tls.enabled is part of them, and so was memberServices=false, which is no longer supported. Restore a backup into a new release." }}
{{- end }}
