#!/bin/busybox sh
# The first process of a guest. The kernel passes $cgroup, the version of cgroups, from its command line.
set -e
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /etc /tmp /data
chmod 755 / && chmod 1777 /tmp
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
echo 127.0.0.1 localhost > /etc/hosts
echo cored:x:1000:1000::/tmp:/bin/sh > /etc/passwd
for module in /modules/*; do insmod "$module"; done

if [ "$cgroup" = 1 ]; then
  mount -t tmpfs tmpfs /sys/fs/cgroup
  for controller in memory cpu blkio; do
    mkdir /sys/fs/cgroup/$controller
    mount -t cgroup -o $controller cgroup /sys/fs/cgroup/$controller
  done
else
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  echo +memory +cpu +io > /sys/fs/cgroup/cgroup.subtree_control
fi

# There is no default route. The host's loopback is 10.0.2.2.
ip link set lo up
ip address add 10.0.2.15/24 dev eth0
ip link set eth0 up

# Each connection gets a shell.
nc -ll -p 23 -e /bin/sh &
until netstat -ltn | grep -q ':23 '; do :; done
echo the guest has booted
wait
