"""Runs `make test-rdma`. One boot runs all parts, and FOLDER is that of install.sh.

python -m tests.platforms.rdma FOLDER [PART...]
"""

import compileall
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.conftest import write_pair
from tests.platforms.rdma import guest
from tests.support.processes import ROOT

_TRANSPORT = [f"tests/proto/test_wire_{name}.py" for name in ("transports", "ucx", "ucx_staging")]
_OWN = ("rounds", "serving", "faults", "proxy", "conformance")
PARTS = {name: ["-s", "-vv", f"tests/platforms/rdma/part_{name}.py"] for name in _OWN}
PARTS["transport"] = ["-k", "ucx and not without_devices", *_TRANSPORT]  # CI runs the case of a machine without RDMA
PYTEST = [sys.executable, "-m", "pytest", "-p", "asyncio", "-p", "tests.platforms.rdma.cable"]
PYTEST += ["--tb=short", "--no-header", "--no-summary", "--color=no"]
NO_PLUGINS = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
PART_S = 3600
"""On the guest's clock."""


def job(folder, pair, parts):
    settings = NO_PLUGINS | {
        # What the guide says.
        "LD_LIBRARY_PATH": folder / "ucx/lib",
        "RAPIDS_LIBUCX_PREFER_SYSTEM_LIBRARY": "true",
        "UCX_TLS": "rc,ud,self",
        "UCX_NET_DEVICES": "rxe1:1",
        "PAIR": pair,
        "PYTHONUNBUFFERED": "1",
        "TESTS_REQUIRE": "ucxx",
    }
    lines = [shlex.join(["export", f"{name}={value}"]) for name, value in settings.items()]
    lines += [
        f"cd {shlex.quote(str(ROOT))}",
        shlex.join([sys.executable, "-m", "tests.platforms.rdma.cable"]) + " || exit",
    ]
    for name in parts:
        lines += [f"echo '## {name}'", f"timeout {PART_S} {shlex.join(PYTEST + PARTS[name])} || failed=1"]
    return "\n".join([*lines, "exit ${failed:-0}"])


def precompile(parts):
    """The guest would take 30 times as long."""
    for name in guest.SOURCES:
        compileall.compile_dir(ROOT / name, quiet=1)
    files = [word for name in parts for word in PARTS[name] if word.endswith(".py")]
    environment = os.environ | NO_PLUGINS | {"PYTHONDONTWRITEBYTECODE": ""}
    subprocess.run([*PYTEST, "--collect-only", *files], env=environment, stdout=subprocess.DEVNULL, cwd=ROOT)


def main(folder, *parts):
    if unknown := set(parts) - set(PARTS):
        return f"There is no part {', '.join(sorted(unknown))}: choose among {', '.join(PARTS)}."
    folder, parts = Path(folder).resolve(), parts or PARTS
    precompile(parts)
    with tempfile.TemporaryDirectory() as pair:
        if "serving" in parts or "proxy" in parts:
            write_pair(Path(pair), head_dim=32, max_position_embeddings=2048)
        return guest.boot(folder, job(folder, pair, parts), [Path(pair)])


sys.exit(main(*sys.argv[1:]))
