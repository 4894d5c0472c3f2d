#!/bin/sh
# Install conda-forge's Python for ARM and dspark's dependencies without torch into a folder, for qemu-aarch64.
# It needs micromamba, and neither needs root nor changes the system. Debian 12's own Python is too old for dspark.
# Usage: install_arm_python.sh [FOLDER]. It does nothing if that folder is up to date.
set -eu
folder=${1:-${XDG_CACHE_HOME:-$HOME/.cache}/dspark/arm-python}
python=${PYTHON:-python3}
checkout=$(dirname "$0")/../../..
version=$(cat "$checkout/.python-version")
requirements=$("$python" - "$checkout/pyproject.toml" <<'END'
import pathlib, sys, tomllib
needed = tomllib.loads(pathlib.Path(sys.argv[1]).read_text("utf-8"))["project"]["dependencies"]
print(*(one for one in needed if not one.startswith("torch")), sep="\n")
END
)
stamp=$(echo "$version $requirements" | cat "$0" - | cksum)
[ "$(cat "$folder/stamp" 2>/dev/null)" != "$stamp" ] || exit 0
command -v micromamba >/dev/null || {
    echo "The tests in an ARM emulator take their Python from conda-forge. Install micromamba, and try again." >&2
    exit 1
}
mkdir -p "$folder"
folder=$(cd "$folder" && pwd)
rm -rf "$folder/python" "$folder/packages"
micromamba create --quiet --yes --no-pyc --prefix "$folder/python" --platform linux-aarch64 --channel conda-forge \
    "python=$version" libstdcxx

echo "$requirements" > "$folder/requirements.txt"
# pip takes no older C library's wheels for the one that it is told. Debian 12 has glibc 2.36.
platforms=$(seq -f '--platform=manylinux_2_%g_aarch64' 36 -1 17)
# shellcheck disable=SC2086  # one word for each platform
"$python" -m pip install --quiet --no-compile --target "$folder/packages" --only-binary :all: \
    --python-version "$version" --platform manylinux2014_aarch64 $platforms \
    --requirement "$folder/requirements.txt"
echo "$stamp" > "$folder/stamp"
