"""The checks of the release gate. CONTRIBUTING.md lists the long checks of single parts, which are not among them."""

import os
import shlex
import shutil
import sys
from dataclasses import dataclass
from pathlib import Path

BUDGET_MINUTES = 120
PYTHON = shlex.quote(sys.executable)
DSPARK = f"{PYTHON} -m dspark.cli"
NEEDED_PROGRAMS = ("debootstrap", "micromamba")
"""The clean Debian needs them. `.ci/run` installs everything else."""


@dataclass(frozen=True)
class Check:
    """A shell command that runs in the checkout's root, and exits with 0 if the check has passed.

    The variable `OUT` names an empty folder for its reports.
    """

    name: str
    command: str
    minutes: float
    """About how long it takes on two idle cores."""

    @property
    def timeout_s(self) -> float:
        """Leave time for a slower or busier machine, and for a first run's downloads."""
        return 60 * (2 * self.minutes + 15)


def make_pytest_command(path: str, options: str = "") -> str:
    """Return a command for those tests under `path` that CI leaves out. A skipped test fails it, as in CI."""
    markers = "slow or install or expensive"
    pytest = f"TESTS_REQUIRE=all PYTHONDONTWRITEBYTECODE= {PYTHON} -m pytest"
    return f"{pytest} -ra --durations=5 -m '{markers}' {path} {options}".strip()


def make_chaos_command(options: str) -> str:
    """Return a command for `dspark chaos`. It gets only loopback, since it uses OpenAI's client and mDNS."""
    command = f'ip link set lo up && HF_HUB_OFFLINE=1 {DSPARK} chaos {options} --report "$OUT"'
    return f"unshare --net sh -c {shlex.quote(command)}"


def find_obstacles() -> list[str]:
    """Return what this machine lacks for the gate."""
    obstacles = [f"`{program}` is not on the PATH" for program in NEEDED_PROGRAMS if not shutil.which(program)]
    if os.geteuid() != 0:
        obstacles.append("it needs root, for network namespaces and the clean Debian")
    return obstacles


INSTALLATIONS = "tests/platforms/installation"
MANUAL_TESTS = "tests/compatibility/test_released_manual.py"
LATEST_RELEASE = (Path(__file__).parents[2] / "compatibility" / "releases.txt").read_text("utf-8").split()[-1]
FEWER_PEERS = f"not released_processes or -tiny] or [{LATEST_RELEASE}-"
"""Every release serves with one drafter, and the latest with all."""

CHECKS = [
    # It comes first, because it installs the optional packages that later checks need.
    Check("ci", ".ci/run", 55),
    Check("quick-proof", f'{DSPARK} prove --quick --report "$OUT"', 4),
    Check("simulator", f"{DSPARK} sim --rounds 50000 --seed 1", 2),
    Check("chaos-links", make_chaos_command("--scenario mixed --minutes 3"), 4),
    Check(
        "chaos-ranks",
        make_chaos_command("--scenario compute --pair tiny --concurrency 4 --fault-every 5 --minutes 2"),
        3,
    ),
    Check("conformance", f'{DSPARK} conformance run --self --report "$OUT"', 1),
    Check("released-manual", make_pytest_command(MANUAL_TESTS, "-n 2"), 8),
    Check(
        "released-data-and-peers",
        make_pytest_command("tests/compatibility", f"--ignore={MANUAL_TESTS} -k '{FEWER_PEERS}' -n 2"),
        12,
    ),
    Check("readme-in-debian", make_pytest_command(f"{INSTALLATIONS}/test_clean_debian.py"), 8),
    Check(
        "wheel-and-git-url",
        make_pytest_command(f"{INSTALLATIONS}/test_installed.py::test_an_installation_does_its_job"),
        8,
    ),
]
