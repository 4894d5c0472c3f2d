"""What a check is, and how the lines of `checks.py` become checks."""

import shlex
import sys
from collections.abc import Mapping, Sequence
from copy import replace
from dataclasses import dataclass
from pathlib import PurePosixPath

from tests.tooling.release import needs
from tests.tooling.release.needs import Need

PYTHON = shlex.quote(sys.executable)
MARKED_TESTS = "slow or install or expensive"
EVERY_TEST = "slow or not slow"


@dataclass(frozen=True)
class Check:
    """A shell command that runs in the checkout's root, and exits with 0 if the check has passed.

    The variable `OUT` names an empty folder for its reports.
    """

    name: str
    command: str
    minutes: float
    """About how long it takes on two idle cores."""
    needs: tuple[Need, ...] = ()
    runs_pytest: bool = False
    """pytest also exits with 0 when it skips tests, so its output is read too."""
    in_background: bool = False
    """It leaves the processor mostly idle, and runs beside the other checks."""
    resource: str | None = None
    """Two checks that name the same resource never run at the same time."""
    subject: str = "Other checks"
    """The heading of its table."""

    @property
    def timeout_s(self) -> float:
        """Leave time for a slower or busier machine, and for a first run's downloads."""
        return 60 * (4 * self.minutes + 15)

    def find_obstacles(self) -> list[str]:
        """Return what this machine lacks for the check."""
        return [obstacle for need in dict.fromkeys(self.needs) if (obstacle := need())]


@dataclass(frozen=True)
class Tests:
    """The marked tests of a file or folder, without those of the other `Tests` that lie inside it."""

    name: str
    path: str
    minutes: float
    needs: tuple[Need, ...] = ()
    markers: str = MARKED_TESTS
    keywords: str = ""
    """An expression for pytest's `-k`, which leaves out repeats. `make test-slow` and its like still run those."""
    is_isolated: bool = False
    """They start another project's program, which must not reach any network."""
    preparation: str = ""
    """A command that runs first, and has the network."""
    resource: str | None = None

    def make_check(self, all_paths: Sequence[str]) -> Check:
        """Return the check that runs these tests. `all_paths` are those of all `Tests`."""
        inner_paths = [path for path in all_paths if PurePosixPath(self.path) in PurePosixPath(path).parents]
        arguments = ["-ra", "--durations=5", "-m", self.markers, self.path]
        arguments += ["-k", self.keywords] if self.keywords else []
        arguments += [f"--ignore={path}" for path in inner_paths]
        command = f"{PYTHON} -m pytest {shlex.join(arguments)}"
        all_needs = self.needs
        if self.is_isolated:
            command = isolate(command)
            all_needs += (needs.network_namespaces,)
        if self.preparation:
            command = f"{self.preparation} && {command}"
        return Check(self.name, command, self.minutes, all_needs, runs_pytest=True, resource=self.resource)


def isolate(command: str) -> str:
    """Wrap `command` in a network namespace that has only loopback."""
    return f"{needs.UNSHARE_NETWORK} sh -c {shlex.quote(f'ip link set lo up && HF_HUB_OFFLINE=1 {command}')}"


def make_checks(lines_by_subject: Mapping[str, Sequence[Check | Tests]]) -> list[Check]:
    """Make a check of each line. Every marked test under the path of some `Tests` belongs to exactly one of them."""
    test_paths = [line.path for lines in lines_by_subject.values() for line in lines if isinstance(line, Tests)]
    checks = []
    for subject, lines in lines_by_subject.items():
        for line in lines:
            check = line.make_check(test_paths) if isinstance(line, Tests) else line
            checks.append(replace(check, subject=subject))
    return checks
