#!/usr/bin/busybox sh
# The guest's first process: one cable between two Soft-RoCE devices, then /job.sh, whose status is the last line.
# shellcheck shell=dash
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/busybox HOME=/tmp LANG=C.UTF-8
busybox mkdir -p /busybox /proc /sys /tmp
/usr/bin/busybox --install -s /busybox
(
    set -e
    mount -t proc proc /proc
    mount -t sysfs sysfs /sys
    mount -t tracefs tracefs /sys/kernel/tracing
    mount -t devtmpfs dev /dev
    mkdir /dev/shm
    mount -t tmpfs shm /dev/shm
    while read -r module; do insmod "$module"; done </modules.order
    # The shell would take busybox's `ip`, which knows no veth.
    ip() { /bin/ip "$@"; }
    ip link set lo up
    # With these, RoCE's packets carry 4,096 bytes, the most that it allows.
    ip link add veth0 mtu 4200 type veth peer name veth1 mtu 4200
    # Both addresses are local, so packets would go over lo. These rules, ahead of the local table, put them on the cable.
    ip rule add pref 100 lookup local
    ip rule del pref 0
    for n in 0 1; do
        here=10.77.0.$((1 + n)) there=10.77.0.$((2 - n))
        echo 1 >/proc/sys/net/ipv4/conf/veth$n/accept_local
        ip address add $here/24 dev veth$n
        ip link set veth$n up
        ip route add $there dev veth$n src $here table 1$n
        ip rule add pref 1 from $here to $here lookup local
        ip rule add pref 2 iif lo to $there lookup 1$n
        rdma link add rxe$n type rxe netdev veth$n
    done
    ulimit -l unlimited
    sh /job.sh </dev/null
) 2>&1
echo "the guest's status: $?"
poweroff -f
