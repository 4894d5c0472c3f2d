#!/bin/sh
# Unpack Debian's Python for ARM and dspark's dependencies without torch into a folder, for qemu-aarch64.
# It needs Debian or Ubuntu with a mirror that has arm64, and neither needs root nor changes the system.
# Usage: install_arm_python.sh [FOLDER]. It does nothing if that folder is up to date.
set -eu
folder=${1:-${XDG_CACHE_HOME:-$HOME/.cache}/dspark/arm-python}
python=${PYTHON:-python3}
requirements=$("$python" - "$(dirname "$0")/../../pyproject.toml" <<'END'
import pathlib, sys, tomllib
needed = tomllib.loads(pathlib.Path(sys.argv[1]).read_text("utf-8"))["project"]["dependencies"]
print(*(one for one in needed if not one.startswith("torch")), sep="\n")
END
)
stamp=$(echo "$requirements" | cat "$0" - | cksum)
[ "$(cat "$folder/stamp" 2>/dev/null)" != "$stamp" ] || exit 0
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
echo "$requirements" > "$downloads/requirements.txt"
# pip takes no older C library's wheels for the one that it is told. Debian 12 has glibc 2.36.
platforms=$(seq -f '--platform=manylinux_2_%g_aarch64' 36 -1 17)
# shellcheck disable=SC2086  # one word for each platform
"$python" -m pip install --quiet --upgrade --target "$folder/packages" --only-binary :all: \
    --python-version "${version#python}" --platform manylinux2014_aarch64 $platforms \
    --requirement "$downloads/requirements.txt"
echo "$stamp" > "$folder/stamp"
