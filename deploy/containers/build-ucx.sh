#!/bin/sh
# Build UCX with InfiniBand and RoCE, which the one in ucxx's wheels lacks. Usage: build-ucx.sh ROOT [SOURCE]
# It lands in ROOT/usr/local. Needs make, a C++ compiler and libibverbs-dev, and curl unless SOURCE is an unpacked release.
set -eu
release=1.21.0
mkdir -p "$1"
root=$(cd "$1" && pwd)
source=${2:-}
if [ -z "$source" ]; then
    source=$(mktemp -d)
    curl -fsSL "https://github.com/openucx/ucx/releases/download/v$release/ucx-$release.tar.gz" |
        tar -xz -C "$source" --strip-components 1
fi
cd "$source"
# ucxx wants threads; frames lie in host memory, so CUDA is not needed.
./contrib/configure-release --prefix=/usr/local --enable-mt --with-verbs \
    --without-cuda --without-rocm --without-java --without-go --disable-static
make -j "${JOBS:-$(nproc)}"
make install-strip DESTDIR="$root"
test -e "$root/usr/local/lib/ucx/libuct_ib.so"
