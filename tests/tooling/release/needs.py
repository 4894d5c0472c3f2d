"""What a check needs from this machine. A need returns None if it is met, and otherwise says what is missing."""

import importlib.util
import os
import platform
import shutil
import subprocess
from collections.abc import Callable

Need = Callable[[], str | None]

# A user who is not root needs a user namespace to get a network namespace. Root does without, so that it can still
# make further namespaces inside.
UNSHARE_NETWORK = "unshare --net" if os.geteuid() == 0 else "unshare --net --map-root-user"


def variable(name: str, meaning: str) -> Need:
    """Need the environment variable `name` to hold the path of `meaning`."""

    def find_obstacle() -> str | None:
        path = os.environ.get(name)
        if not path:
            return f"`{name}` is not set: it names {meaning}"
        return None if os.path.exists(path) else f"the path in `{name}` does not exist"

    return find_obstacle


def programs(*names: str) -> Need:
    """Need each of the programs on the PATH."""

    def find_obstacle() -> str | None:
        missing = [f"`{name}`" for name in names if not shutil.which(name)]
        return f"it needs {', '.join(missing)} on the PATH" if missing else None

    return find_obstacle


def package(name: str, remedy: str) -> Need:
    """Need a Python package, which the command `remedy` installs."""
    return lambda: None if importlib.util.find_spec(name) else f"`{name}` is not installed: run `{remedy}`"


def file(path: str, source: str) -> Need:
    """Need a file, which `source` provides."""
    return lambda: None if os.path.exists(path) else f"it needs {source}, for `{path}`"


def root() -> str | None:
    return None if os.geteuid() == 0 else "it needs root"


def network_namespaces() -> str | None:
    probe = subprocess.run(f"{UNSHARE_NETWORK} ip link set lo up", shell=True, capture_output=True, text=True)
    return f"it needs a network namespace: {probe.stderr.strip()}" if probe.returncode else None


def debian_on_x86() -> str | None:
    is_met = platform.machine() == "x86_64" and os.path.exists("/etc/debian_version")
    return None if is_met else "it needs Debian on x86-64"
