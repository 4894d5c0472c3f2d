"""Helpers of the tests that install dspark outside the checkout."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
OURS = {"PYTHONPATH", "VIRTUAL_ENV", "DSPARK_NATIVE", "DSPARK_LLAMA_CPP"}
TIMEOUT_S = 1800
"""Enough to compile llama.cpp on a busy machine. It ends a server that should have refused to start."""
NETWORK_FILES = ("etc/hosts", "etc/resolv.conf", "etc/ssl/certs/ca-certificates.crt")
NETWORK_VARIABLES = re.compile(
    r"PIP_(CERT|INDEX_URL)|SSL_CERT_FILE|.*_(PROXY|CA_BUNDLE)|HF_(ENDPOINT|HUB_DISABLE_XET)", re.IGNORECASE
)
"""With these files and variables, a new system reaches the registries as this machine does."""


def call(*command: object, cwd: Path, status: int = 0) -> str:
    """What the command prints, errors too."""
    words = [str(word) for word in command]
    output = {"text": True, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    done = subprocess.run(words, cwd=cwd, env=clean(), timeout=TIMEOUT_S, **output)
    assert done.returncode == status, f"{shlex.join(words)}\n{done.stdout}"
    return done.stdout


def clean() -> Mapping[str, str]:
    """The variables of a user's shell."""
    return {name: value for name, value in os.environ.items() if name not in OURS}


def make_repository(folder: Path) -> Path:
    """Make a repository of the tracked files alone, so that nothing that was built in the checkout can help."""
    for name in call("git", "ls-files", cwd=ROOT).splitlines():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(ROOT / name, folder / name, follow_symlinks=False)
    call("git", "init", "--quiet", cwd=folder)
    commit_all(folder)
    return folder


def commit_all(repository: Path) -> None:
    call("git", "add", "--all", cwd=repository)
    call("git", "-c", "user.name=test", "-c", "user.email=test", "commit", "--quiet", "-m", "all", cwd=repository)


def make_debian(root, *packages):
    """Install a new Debian 12 in `root`, with conda-forge's Python, because Debian's is too old for dspark.

    DEBIAN_MIRROR names another mirror than debootstrap's default.
    """
    mirror = os.environ.get("DEBIAN_MIRROR", "").split()
    include = ",".join(["--include=ca-certificates", *packages])
    call("debootstrap", "--variant=minbase", include, "bookworm", root, *mirror, cwd=root.parent)
    python = "python=" + (ROOT / ".python-version").read_text().strip()
    prefixes = ["--prefix", root / "opt/python", "--relocate-prefix", "/opt/python"]
    call("micromamba", "create", "--yes", *prefixes, "--channel", "conda-forge", python, cwd=root.parent)
    (root / "usr/bin/python3").symlink_to("/opt/python/bin/python3")
    for name in NETWORK_FILES:
        shutil.copyfile(Path("/", name), root / name)
