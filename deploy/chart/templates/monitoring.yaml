{{- $name := include "cored.name" . }}
{{- if .Values.monitoring.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ $name | toYaml }}
  labels: {{- merge (include "cored.labels" . | fromYaml) (include "cored.textMap" .Values.monitoring.labels | fromYaml) | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "cored.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The rules and the dashboard select this job.
        - { targetLabel: job, replacement: cored }
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | toYaml }}
  labels: {{- merge (include "cored.labels" . | fromYaml) (include "cored.textMap" .Values.monitoring.labels | fromYaml) | toYaml | nindent 4 }}
spec: {{- .Files.Get "files/rules.yaml" | fromYaml | toYaml | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  labels:
    {{- include "cored.labels" . | nindent 4 }}
    grafana_dashboard: "1"
data:
  cored.json: |
    {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
