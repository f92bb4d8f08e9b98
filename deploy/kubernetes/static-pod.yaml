# The manifest that kubeadm 1.38 generates for node1 at 10.0.0.1, abridged, if its ClusterConfiguration has
#
#   etcd:
#     local:
#       imageRepository: registry.example
#       imageTag: 0.9.0-root
#
# Do not install this file: `kubeadm upgrade` regenerates the manifest from the ClusterConfiguration. ../README.md has the
# steps that migrate one node or three from etcd, and that end with this manifest.
apiVersion: v1
kind: Pod
metadata:
  name: etcd
  namespace: kube-system
  labels: { component: etcd, tier: control-plane }
  annotations:
    # kubeadm discovers the members through this annotation.
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://10.0.0.1:2379
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  securityContext:
    # This profile blocks io_uring. ../README.md says how to allow it.
    seccompProfile: { type: RuntimeDefault }
  containers:
    - name: etcd
      image: registry.example/etcd:0.9.0-root
      imagePullPolicy: IfNotPresent
      command:
        - etcd
        - --name=node1
        - --data-dir=/var/lib/etcd
        - --initial-cluster=node1=https://10.0.0.1:2380
        - --initial-advertise-peer-urls=https://10.0.0.1:2380
        - --listen-peer-urls=https://10.0.0.1:2380
        - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
        - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
        - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --peer-client-cert-auth=true
        - --advertise-client-urls=https://10.0.0.1:2379
        - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
        - --cert-file=/etc/kubernetes/pki/etcd/server.crt
        - --key-file=/etc/kubernetes/pki/etcd/server.key
        - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
        - --client-cert-auth=true
        - --listen-metrics-urls=http://127.0.0.1:2381
        - --watch-progress-notify-interval=5s
        - --feature-gates=InitialCorruptCheck=true
        - --snapshot-count=10000
      resources:
        requests: { cpu: 100m, memory: 100Mi }
      startupProbe:
        httpGet: { host: 127.0.0.1, port: 2381, path: /readyz }
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 24
      livenessProbe:
        httpGet: { host: 127.0.0.1, port: 2381, path: /livez }
        periodSeconds: 10
        timeoutSeconds: 15
        failureThreshold: 8
      readinessProbe:
        httpGet: { host: 127.0.0.1, port: 2381, path: /readyz }
        periodSeconds: 1
        timeoutSeconds: 15
        failureThreshold: 3
      volumeMounts:
        - { name: data, mountPath: /var/lib/etcd }
        - { name: certificates, mountPath: /etc/kubernetes/pki/etcd }
  volumes:
    - name: data
      hostPath: { path: /var/lib/etcd, type: DirectoryOrCreate }
    - name: certificates
      hostPath: { path: /etc/kubernetes/pki/etcd, type: DirectoryOrCreate }
