#!/bin/sh
# Install what the guest needs, on Debian 12 for x86-64. A second run finds everything there, and needs no registry.
# Usage: install.sh FOLDER
set -eu
[ $# -eq 1 ] || { echo "usage: $0 FOLDER" >&2; exit 2; }
mkdir -p "$1"
cd "$1"
as_root=$([ "$(id -u)" -eq 0 ] || echo sudo)

missing=
for package in qemu-system-x86 busybox-static cpio kmod iproute2; do
    [ "$(dpkg-query -W -f '${db:Status-Status}' $package 2>/dev/null)" = installed ] || missing="$missing $package"
done
[ -z "$missing" ] && [ -d kernel ] || $as_root apt-get update -qq
# shellcheck disable=SC2086
[ -z "$missing" ] || $as_root apt-get install -y -qq --no-install-recommends $missing

# The kernel is only unpacked: this machine neither boots it nor loads any of it.
if [ ! -d kernel ]; then
    package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2; exit }')
    apt-get download -qq "$package"
    dpkg-deb -x "$package"_*.deb unpacked
    rm "$package"_*.deb
    PATH=$PATH:/usr/sbin:/sbin depmod -b unpacked "$(ls unpacked/lib/modules)"
    mv unpacked kernel
fi

# The UCX in ucxx's wheels has no verbs, and Debian's is older than ucxx accepts.
if [ ! -e ucx/lib/ucx/libuct_ib.so ]; then
    command -v micromamba >/dev/null || { echo "Install micromamba, which fetches a UCX with verbs from conda-forge." >&2; exit 1; }
    micromamba create -q -y -p "$PWD/ucx" -c conda-forge ucx=1.22 rdma-core
fi
