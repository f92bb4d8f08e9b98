#!/bin/bash
# Runs a command on a real Kubernetes node whose control plane runs on cored: node.sh BINARIES COMMAND…
#
# The node has a kubelet, containerd, kube-proxy and CoreDNS, and the image registry.example/cored:test. Its store is the
# static pod that kubeadm generates. It lives in its own namespaces, and exits with the command. It changes no cgroup and no
# global sysctl, so CPU and memory limits are not enforced.
#
# Needs root. Kubernetes, Helm and CoreDNS must be in the PATH, and Debian's packages for containers unpacked in $DEBIAN.
# $PREVIOUS has the binaries of the previous release, for the image cored:previous. The suite `kubelet` provides all of these.
set -euo pipefail
node_ip=10.200.0.1
here=$(dirname "$(realpath "$0")")
binaries=$(realpath "$1")
state=$(dirname "$binaries")/kubelet

wait_for() {
  local what=$1 seconds=$2; shift 2
  for _ in $(seq "$seconds"); do "$@" > /dev/null 2>&1 && return; sleep 1; done
  tail /var/log/*.log
  echo "timed out waiting for $what; see $state/log" >&2; return 1
}

wrap_tools() {
  local libraries; libraries=$(echo "$DEBIAN"/usr/lib/*-linux-gnu)
  for name in ip{,6}tables{,-save,-restore}; do
    printf '#!/bin/sh\nLD_LIBRARY_PATH=%s XTABLES_LIBDIR=%s/xtables exec %s %s "$@"\n' \
      "$libraries" "$libraries" "$DEBIAN/usr/sbin/xtables-nft-multi" "$name" > "$state/bin/$name"
  done
  # With this flag, runc tolerates the read-only cgroups.
  printf '#!/bin/sh\nexec %s --rootless=true "$@"\n' "$DEBIAN/usr/sbin/runc" > "$state/bin/runc"
  chmod +x "$state"/bin/*
}

import_image() { "$here/image.py" "registry.example/$1" "${@:2}" | ctr -n k8s.io images import - > /dev/null; }

# Runs in the new namespaces: gives the node its own files, sysctls and network.
isolate() {
  hostname node
  mount -t tmpfs tmpfs /run
  mount -t overlay overlay -o "lowerdir=/etc,upperdir=$state/etc,workdir=$state/etc.work" /etc
  mount --bind "$state/lib" /var/lib
  mount --bind "$state/log" /var/log
  mkdir /run/cgroup /run/sysctl
  mount --rbind /sys/fs/cgroup /run/cgroup
  mount -t sysfs -o ro sysfs /sys
  mount --move /run/cgroup /sys/fs/cgroup
  for path in $(findmnt -rn -t cgroup,cgroup2 -o TARGET | sort -u); do mount -o remount,bind,ro "$path"; done
  # The kubelet insists on these values, which are global. It gets copies, and cannot write the originals.
  for path in /proc/sys/{vm,kernel,fs}; do mount --bind -o ro "$path" "$path"; done
  for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    echo "${setting#*=}" > "/run/sysctl/${setting//\//.}"
    mount --bind "/run/sysctl/${setting//\//.}" "/proc/sys/${setting%=*}"
  done
  mount --make-rshared /
  ip link set lo up
  ip link add eth0 type veth peer name outside
  ip address add $node_ip/24 dev eth0
  ip link set eth0 up; ip link set outside up
  ip route add default via 10.200.0.254
  echo 1 > /proc/sys/net/ipv4/ip_forward
  echo 1 > /proc/sys/net/bridge/bridge-nf-call-iptables
  rm -f /etc/resolv.conf /etc/hosts
  echo "nameserver $node_ip" > /etc/resolv.conf
  printf '127.0.0.1 localhost\n%s node\n' $node_ip > /etc/hosts
}

configure() {
  mkdir -p /etc/containerd /etc/cni/net.d /etc/kubernetes/manifests
  cat > /etc/containerd/config.toml <<TOML
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "registry.example/pause:1"
disable_cgroup = true
disable_apparmor = true
restrict_oom_score_adj = true
cni.bin_dir = "$DEBIAN/usr/lib/cni"
TOML
  cat > /etc/cni/net.d/pods.conflist <<JSON
{ "cniVersion": "0.4.0", "name": "pods", "plugins": [{ "type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
  "hairpinMode": true, "ipam": { "type": "host-local", "subnet": "10.244.0.0/16" } }] }
JSON
  cat > /etc/kubernetes/kubeadm.yaml <<YAML
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: { advertiseAddress: $node_ip }
nodeRegistration: { name: node, criSocket: "unix:///run/containerd/containerd.sock" }
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: $(kubeadm version -o short | grep -o '^v[0-9.]*')
etcd:
  local: { imageRepository: registry.example, imageTag: test-root }
YAML
  cat > /etc/kubernetes/kubelet.yaml <<YAML
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
staticPodPath: /etc/kubernetes/manifests
clusterDNS: [$node_ip]
clusterDomain: cluster.local
authentication: { x509: { clientCAFile: /etc/kubernetes/pki/ca.crt } }
authorization: { mode: AlwaysAllow }
cgroupsPerQOS: false
enforceNodeAllocatable: []
failCgroupV1: false
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: $(cat /proc/self/oom_score_adj)
volumePluginDir: /var/lib/kubelet/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: { nodefs.available: 100Mi }
YAML
  # As in most clusters, responses are cached for 30 s, also negative ones.
  cat > /etc/kubernetes/Corefile <<COREFILE
.:53 {
  bind $node_ip
  errors
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $KUBECONFIG
    pods insecure
    ttl 30
  }
  cache 30
}
COREFILE
  for phase in "certs all" "kubeconfig all" "etcd local"; do kubeadm init phase $phase --config /etc/kubernetes/kubeadm.yaml; done
  cp /etc/kubernetes/super-admin.conf "$KUBECONFIG"
}

start() { "$@" > "/var/log/$1.log" 2>&1 & }

# Local volumes for the default class. They bind when a pod needs them, as those of most clouds do.
volumes() {
  cat <<YAML
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: { name: local, annotations: { storageclass.kubernetes.io/is-default-class: "true" } }
provisioner: kubernetes.io/no-provisioner
volumeBindingMode: WaitForFirstConsumer
YAML
  for number in $(seq 60); do
    mkdir -p "/var/lib/volumes/$number"
    cat <<YAML
---
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$number }
spec:
  capacity: { storage: 20Gi }
  accessModes: [ReadWriteOnce]
  storageClassName: local
  local: { path: /var/lib/volumes/$number }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] } }
YAML
  done
}

start_node() {
  local pki=/etc/kubernetes/pki
  start containerd
  wait_for containerd 60 ctr version
  import_image pause:1 65535 "$(type -P sleep)" infinity
  import_image etcd:test-root 0:0 "$binaries/cored,$binaries/coredctl"
  import_image cored:test 10001:10001 "$binaries/cored,$binaries/coredctl"
  import_image cored:previous 10001:10001 "$PREVIOUS/cored,$PREVIOUS/coredctl"
  start kubelet --config /etc/kubernetes/kubelet.yaml --kubeconfig /etc/kubernetes/kubelet.conf --node-ip $node_ip
  wait_for "the static pod" 120 curl -sf --noproxy '*' http://127.0.0.1:2381/readyz
  start kube-apiserver --advertise-address $node_ip --service-cluster-ip-range 10.96.0.0/16 \
    --etcd-servers https://127.0.0.1:2379 --etcd-cafile $pki/etcd/ca.crt \
    --etcd-certfile $pki/apiserver-etcd-client.crt --etcd-keyfile $pki/apiserver-etcd-client.key \
    --tls-cert-file $pki/apiserver.crt --tls-private-key-file $pki/apiserver.key --client-ca-file $pki/ca.crt \
    --kubelet-client-certificate $pki/apiserver-kubelet-client.crt --kubelet-client-key $pki/apiserver-kubelet-client.key \
    --service-account-issuer https://kubernetes.default.svc --service-account-key-file $pki/sa.pub \
    --service-account-signing-key-file $pki/sa.key --authorization-mode Node,RBAC
  wait_for kube-apiserver 180 kubectl get --raw /readyz
  start kube-controller-manager --kubeconfig "$KUBECONFIG" --leader-elect=false --root-ca-file $pki/ca.crt \
    --service-account-private-key-file $pki/sa.key --flex-volume-plugin-dir /var/lib/kubelet/volume-plugins
  start kube-scheduler --kubeconfig "$KUBECONFIG" --leader-elect=false
  start kube-proxy --kubeconfig "$KUBECONFIG" --cluster-cidr 10.244.0.0/16 --conntrack-max-per-core 0 \
    --proxy-mode iptables --oom-score-adj "$(cat /proc/self/oom_score_adj)"
  start coredns -conf /etc/kubernetes/Corefile
  volumes | kubectl create -f - > /dev/null
  wait_for "the node" 120 kubectl wait --for condition=Ready node/node --timeout 1s
  wait_for "the controllers" 120 kubectl get serviceaccount default
}

if [ $$ != 1 ]; then
  rm -rf --one-file-system "$state"
  mkdir -p "$state"/{bin,etc,etc.work,lib,log,home}
  trap 'rm -rf --one-file-system "$state/lib"' EXIT
  # When the first process of these namespaces exits, the kernel kills all others.
  unshare --mount --net --pid --uts --fork --kill-child --mount-proc "$0" "$@"
  exit
fi
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export KUBECONFIG=/etc/kubernetes/admin.conf PATH=$state/bin:$DEBIAN/usr/bin:$PATH
export KUBECACHEDIR=$state/home XDG_CACHE_HOME=$state/home XDG_CONFIG_HOME=$state/home
wrap_tools
isolate
configure > /var/log/kubeadm.log
start_node
"${@:2}"
