{{- $name := include "cored.name" . }}
{{- $scheme := include "cored.scheme" . }}
{{- $domain := include "cored.domain" . }}
{{- $flags := prepend (.Values.flags | default list) (printf "--cores=%d" (int .Values.cores)) }}
{{- $slots := until (int (mul 16 (add1 (div (len $flags) 16)))) }}
# A container reads these each time it starts. A resize therefore restarts no pod, and a member that keeps crashing gets new
# flags although the update has not reached its pod. Kubernetes cannot expand a list, so unused slots repeat a flag.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-flags
  labels: {{- include "cored.labels" . | nindent 4 }}
data:
  ROSTER: {{ include "cored.roster" . }}
  {{- range $slots }}
  FLAG_{{ . }}: {{ if lt . (len $flags) }}{{ index $flags . | quote }}{{ else }}--membership=auto{{ end }}
  {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name | toYaml }}
  labels: {{- include "cored.labels" . | nindent 4 }}
  annotations:
    # After a downgrade, the chart of 0.8 derives the peer URLs from this.
    cored/domain: {{ $domain }}
spec:
  serviceName: {{ $name | toYaml }}
  replicas: {{ .Values.members }}
  # No member is ready until a majority runs, so they must start in parallel. Updates still replace one member at
  # a time.
  podManagementPolicy: Parallel
  {{- if include "cored.holdsUpdate" . }}
  updateStrategy: { type: OnDelete, rollingUpdate: null }
  {{- else }}
  # These are the defaults. Helm removes only the fields that it has set, and OnDelete allows none.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 0, maxUnavailable: 1 } }
  {{- end }}
  selector:
    matchLabels: {{- include "cored.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "cored.labels" . | nindent 8 }}
      annotations:
        # Starts an update when they change.
        cored/flags: {{ join " " $flags | quote }}
    spec:
      {{- include "cored.pod" . | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "cored.labels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "cored.labels" . | nindent 20 }}
          {{- end }}
      containers:
        - name: cored
          {{- include "cored.container" . | nindent 10 }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            {{- include "cored.tlsVariables" . | nindent 12 }}
            - { name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://localhost:2379" }
            - { name: CORED_DISK_IOPS, value: "{{ int .Values.storage.iops }}" }
          envFrom:
            - configMapRef: { name: {{ $name }}-flags }
          command: [cored]
          args:
            - --name=$(POD)
            # A subdirectory, because Kubernetes makes the volume's root accessible to the group.
            - --data-dir=/var/lib/cored/data
            - --initial-cluster=$(ROSTER)
            - --initial-cluster-token={{ .Release.Namespace }}/{{ $name }}
            - --initial-advertise-peer-urls={{ $scheme }}://$(POD).{{ $domain }}:2380
            - --membership=auto
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --advertise-client-urls={{ $scheme }}://$(POD).{{ $domain }}:2379
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            {{- if .Values.tls.enabled }}
            - --cert-file=/etc/cored/tls.crt
            - --key-file=/etc/cored/tls.key
            - --trusted-ca-file=/etc/cored/ca.crt
            - --client-cert-auth=true
            - --peer-cert-file=/etc/cored/tls.crt
            - --peer-key-file=/etc/cored/tls.key
            - --peer-trusted-ca-file=/etc/cored/ca.crt
            # The same CA signs client certificates. Requiring this name keeps clients from connecting as members.
            - --peer-cert-allowed-cn=cored
            # A pod's address changes with each start, and no host name has it in time.
            - --peer-skip-client-san-verification=true
            {{- end }}
            # Probes and Prometheus have no certificate.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --metrics=extensive
            - --auto-compaction-retention={{ include "cored.text" .Values.compaction }}
            {{- range $slots }}
            - $(FLAG_{{ . }})
            {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          {{- if semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version }}
          # The service takes a moment to stop sending new connections here.
          lifecycle: { preStop: { sleep: { seconds: 2 } } }
          {{- end }}
          # Allows an hour for WAL replay at startup.
          startupProbe:
            httpGet: { port: metrics, path: /livez }
            periodSeconds: 1
            timeoutSeconds: 10
            failureThreshold: 3600
          livenessProbe:
            httpGet: { port: metrics, path: /livez }
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: { port: metrics, path: /readyz }
            periodSeconds: 1
            timeoutSeconds: 5
            # Longer than an election.
            failureThreshold: 5
          volumeMounts:
            - { name: data, mountPath: /var/lib/cored }
            {{- include "cored.mounts" . | nindent 12 }}
      volumes:
        {{- include "cored.volumes" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ include "cored.quote" . }}
        {{- end }}
        resources:
          requests: { storage: {{ include "cored.quote" .Values.storage.size }} }
