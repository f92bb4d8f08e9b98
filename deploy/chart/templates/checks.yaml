{{- /* Rejects changes that would fail halfway through an upgrade. */}}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "cored.name" .) }}
{{- $listens := printf "--listen-peer-urls=%s://0.0.0.0:2380" (include "cored.scheme" $) }}
{{- if not (contains $listens (toJson .spec.template.spec.containers)) }}
{{- fail "tls.enabled cannot be changed, because it is part of the members' peer URLs. Restore a backup into a new release." }}
{{- end }}
{{- end }}
