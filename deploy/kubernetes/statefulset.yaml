# A three-member cluster in Kubernetes. Clients in any namespace reach it at https://cored-client.NAMESPACE.svc:2379.
# Before `kubectl apply`, replace the image, and create the certificates: README.md has the commands.

# Gives each member a DNS name: cored-0.cored.NAMESPACE.svc. The members need these names before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: cored
  labels: { app: cored }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: cored }
  ports:
    - { name: client, port: 2379 }
    - { name: peer, port: 2380 }
    - { name: metrics, port: 2381 }
---
# For clients: any member that is ready.
apiVersion: v1
kind: Service
metadata:
  name: cored-client
  labels: { app: cored }
spec:
  selector: { app: cored }
  ports:
    - { name: client, port: 2379 }
---
# When nodes are drained, at most one member may be down: two of three are a majority.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cored
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: cored }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cored
  labels: { app: cored }
spec:
  serviceName: cored
  replicas: 3
  # No member is ready until a majority runs, so they must start in parallel. Updates still replace one member at
  # a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: cored }
  template:
    metadata:
      labels: { app: cored }
    spec:
      automountServiceAccountToken: false
      # Otherwise Kubernetes sets variables such as CORED_PORT, which cored would interpret as flags and warn about.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        # This profile blocks io_uring. README.md says how to allow it.
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app: cored }
      containers:
        - name: cored
          image: registry.example/cored:latest
          env:
            - name: POD
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: NAMESPACE
              valueFrom: { fieldRef: { fieldPath: metadata.namespace } }
          command: [cored]
          args:
            - --name=$(POD)
            # A subdirectory, because Kubernetes makes the volume's root accessible to the group.
            - --data-dir=/var/lib/cored/data
            - --initial-cluster=cored-0=https://cored-0.cored.$(NAMESPACE).svc:2380,cored-1=https://cored-1.cored.$(NAMESPACE).svc:2380,cored-2=https://cored-2.cored.$(NAMESPACE).svc:2380
            - --initial-advertise-peer-urls=https://$(POD).cored.$(NAMESPACE).svc:2380
            - --listen-peer-urls=https://0.0.0.0:2380
            - --peer-cert-file=/etc/cored/tls.crt
            - --peer-key-file=/etc/cored/tls.key
            - --peer-trusted-ca-file=/etc/cored/ca.crt
            # The same CA signs client certificates. Requiring this name keeps clients from connecting as members.
            - --peer-cert-allowed-cn=cored
            - --advertise-client-urls=https://$(POD).cored.$(NAMESPACE).svc:2379
            - --listen-client-urls=https://0.0.0.0:2379
            - --cert-file=/etc/cored/tls.crt
            - --key-file=/etc/cored/tls.key
            - --trusted-ca-file=/etc/cored/ca.crt
            - --client-cert-auth=true
            # Probes and Prometheus have no certificate.
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --metrics=extensive
            # By default cored uses all CPUs of the node, regardless of the pod's limits.
            - --cores=2
          ports:
            - { name: client, containerPort: 2379 }
            - { name: peer, containerPort: 2380 }
            - { name: metrics, containerPort: 2381 }
          resources:
            requests: { cpu: "2", memory: 2Gi }
            limits: { memory: 2Gi }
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
            - { name: certificates, mountPath: /etc/cored, readOnly: true }
      volumes:
        - name: certificates
          secret: { secretName: cored-tls }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 20Gi }
