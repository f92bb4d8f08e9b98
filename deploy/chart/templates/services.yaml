{{- $name := include "cored.name" . }}
# Gives each pod a DNS name, also before it is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name | toYaml }}
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "cored.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }
{{- range $i := until 5 }}
---
# An address that outlives the pod, so that no peer waits for a DNS cache. Caches also remember that a name does not exist, so
# future members have theirs already.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ $i }}
  labels: {{- include "cored.labels" $ | nindent 4 }}
spec:
  publishNotReadyAddresses: true
  selector: { statefulset.kubernetes.io/pod-name: {{ $name }}-{{ $i }} }
  ports:
    - { name: client, port: 2379 }
    - { name: peer, port: 2380 }
{{- end }}
---
# For clients: any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-client
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  selector: {{- include "cored.labels" . | nindent 4 }}
  ports:
    - { name: client, port: 2379 }
---
# When nodes are drained, at most one member may be down.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name | toYaml }}
  labels: {{- include "cored.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "cored.labels" . | nindent 6 }}
