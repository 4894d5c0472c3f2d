#!/bin/sh
# Unpack Debian's Python for ARM and the packages that the packed engine imports into a folder, for qemu-aarch64.
# It needs Debian or Ubuntu with a mirror that has arm64, and neither needs root nor changes the system.
# Usage: install_arm_python.sh [FOLDER]. It does nothing if this script has filled that folder already.
set -eu
folder=${1:-${XDG_CACHE_HOME:-$HOME/.cache}/dspark/arm-python}
cmp -s "$0" "$folder/installed-by.sh" && exit
mkdir -p "$folder"
folder=$(cd "$folder" && pwd)
downloads=$(mktemp -d)
trap 'rm -rf "$downloads"' EXIT

mkdir -p "$downloads/lists/partial" "$downloads/archives/partial"
touch "$downloads/status"
apt_for_arm() {
    apt-get -qq -o APT::Architecture=arm64 -o APT::Architectures=arm64 -o APT::Sandbox::User="$(id -un)" \
        -o Dir::State="$downloads" -o Dir::State::status="$downloads/status" -o Dir::Cache="$downloads" "$@"
}
apt_for_arm update
apt_for_arm install -y --download-only --no-install-recommends python3 libstdc++6
for package in "$downloads"/archives/*.deb; do
    dpkg-deb --extract "$package" "$folder"
done

version=$(readlink "$folder/usr/bin/python3")
"${PYTHON:-python3}" -m pip install --quiet --upgrade --target "$folder/packages" --only-binary :all: \
    --python-version "${version#python}" --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64 \
    "numpy>=2.0,<3" "gguf>=0.19,<0.20" "tokenizers>=0.21,<1" safetensors psutil msgspec jinja2
cp "$0" "$folder/installed-by.sh"
