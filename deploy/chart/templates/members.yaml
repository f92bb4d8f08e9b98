{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if and $old (ne (int $old.spec.replicas) (int .Values.members)) }}
{{- fail "The number of members cannot be changed by this chart: see docs/operations/cluster.md" }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "labels" . | nindent 4 }}
spec:
  serviceName: {{ .Release.Name }}
  replicas: {{ .Values.members }}
  # No member is ready until a majority runs, so they must start in parallel. Updates still replace one member at
  # a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{- include "labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "labels" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # Otherwise Kubernetes sets variables such as CORED_PORT, which cored would interpret as flags and warn about.
      enableServiceLinks: false
      {{- with .Values.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "labels" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "labels" . | nindent 20 }}
          {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      containers:
        - name: cored
          image: {{ include "image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
          command: [cored]
          args:
            - --name=$(POD)
            # A subdirectory, because Kubernetes makes the volume's root accessible to the group.
            - --data-dir=/var/lib/cored/data
            - --initial-cluster={{ include "members" . }}
            - --initial-cluster-token={{ .Release.Namespace }}/{{ .Release.Name }}
            - --initial-advertise-peer-urls={{ include "scheme" . }}://$(POD).{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2380
            - --listen-peer-urls={{ include "scheme" . }}://0.0.0.0:2380
            - --advertise-client-urls={{ include "scheme" . }}://$(POD).{{ .Release.Name }}.{{ .Release.Namespace }}.svc:2379
            - --listen-client-urls={{ include "scheme" . }}://0.0.0.0:2379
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
            {{- end }}
            # Probes and Prometheus have no certificate.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --metrics=extensive
            - --cores={{ .Values.cores }}
            {{- range .Values.flags }}
            - {{ . | quote }}
            {{- end }}
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          # Allows an hour for WAL replay at startup.
          startupProbe:
            httpGet: { port: metrics, path: /livez }
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 720
          livenessProbe:
            httpGet: { port: metrics, path: /livez }
            periodSeconds: 10
            timeoutSeconds: 15
            failureThreshold: 8
          readinessProbe:
            httpGet: { port: metrics, path: /readyz }
            periodSeconds: 5
            timeoutSeconds: 10
          volumeMounts:
            - { name: data, mountPath: /var/lib/cored }
            {{- if .Values.tls.enabled }}
            - { name: certificates, mountPath: /etc/cored, readOnly: true }
            {{- end }}
      {{- if .Values.tls.enabled }}
      volumes:
        - name: certificates
          secret: { secretName: {{ include "secret" . }} }
      {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.class }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.storage.size }} }
