"""The guide to two machines, pasted into two network namespaces, or run on loopback where none are allowed.

The embedded model stands in for the guide's download, `cp` for `scp`, and this environment for the set-up.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from dspark.app.local_worker import free_port
from tests.conftest import TinyPair
from tests.launcher.hosts import Host
from tests.processes import Child

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "docs" / "guides" / "two-machines.md"
TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"
UNHURRIED = {
    "dspark worker": "--threads 1 --max-context 512",
    "dspark spark": "--threads 1 --max-context 512 --fixed-depth --draft-deadline-ms 600000 --port 8000",
    "dspark chat": "--max-tokens 24 --url http://127.0.0.1:8000",
    "dspark check": "--timeout 60",
}
"""Added to the guide's commands: no deadline and no measured time may decide whether the worker's drafts are taken."""


def steps() -> dict[str, tuple[str, str]]:
    """Each line of the `sh` blocks by its program, with the machine that the text before it names."""
    found = {}
    for machine, block in re.findall(
        r"(?i)\*\*on (?:the )?(\w+)[^*]*\*\*:?\s+```sh\n([^`]*)```", PAGE.read_text("utf-8")
    ):
        for line in block.splitlines():
            found[" ".join(line.split()[: 1 + line.startswith("dspark")])] = machine, line
    return found


@dataclass
class Machines:
    """prefixes: what runs a program on each machine. changes: of the guide's words."""

    home: Path
    prefixes: dict[str, list[str]]
    changes: dict[str, str]
    stack: ExitStack

    def here(self, text: str) -> str:
        for old, new in self.changes.items():
            text = text.replace(old, new)
        return text

    def start(self, program: str, target: str = TARGET) -> Child:
        machine, line = steps()[program]
        line = self.here(f"{line.replace(TARGET, target)} {UNHURRIED.get(program, '')}")
        line = re.sub("^dspark", f"exec {sys.executable} -m dspark.cli", line)
        (home := self.home / machine).mkdir(exist_ok=True)
        command = [*self.prefixes[machine], "env", f"HOME={home}", f"PYTHONPATH={ROOT}", "sh", "-c", line]
        child = Child(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
        self.stack.enter_context(child.process)
        self.stack.callback(child.process.kill)
        return child

    def serve(self, program: str) -> Child:
        child = self.start(program)
        reader = threading.Thread(target=child.read, daemon=True)
        reader.start()
        self.stack.callback(reader.join)
        self.stack.callback(child.process.kill)
        return child

    def run(self, program: str, target: str = TARGET, status: int = 0) -> str:
        process = self.start(program, target).process
        output, _ = process.communicate(timeout=120)
        assert process.returncode == status, output
        return output


def joined_namespaces(home: Path, stack: ExitStack) -> dict[str, list[str]] | None:
    if all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        with suppress(pytest.skip.Exception):
            verifier = Host("verifier", home)
            stack.callback(verifier.close)
            worker = Host("worker", home)
            stack.callback(worker.close)
            verifier.sh(f"ip link add lan up type veth peer name lan netns {worker.holder.pid}")
            verifier.sh("ip addr add 10.0.0.6/24 dev lan")
            worker.sh("ip addr add 10.0.0.7/24 dev lan; ip link set lan up")
            return {"verifier": verifier.prefix, "worker": worker.prefix}
    return None


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[Machines]:
    if not shutil.which("openssl"):
        pytest.skip("needs openssl")
    (tmp_path / "worker").mkdir()
    changes = {TARGET: "embedded", "scp -p ~/link.secret 10.0.0.7:": f"cp -p ~/link.secret {tmp_path}/worker"}
    with ExitStack() as stack:
        if not (prefixes := joined_namespaces(tmp_path, stack)):
            prefixes = {"verifier": [], "worker": []}
            changes |= {"8000": str(free_port()), "10.0.0.7:7777": f"127.0.0.1:{free_port()}"}
        yield Machines(tmp_path, prefixes, changes, stack)


def test_the_guide_has_no_step_that_is_not_run() -> None:
    lines = "".join(re.findall(r"```sh\n(.*?)```", PAGE.read_text("utf-8"), re.S)).splitlines()
    assert [line for _, line in steps().values()] == lines
    assert list(steps())[2:] == [
        "(umask",
        "scp",
        "dspark worker",
        "dspark spark",
        "dspark chat",
        "dspark status",
        "dspark check",
    ]
    # The set-up is the one that `make serve` does.
    make = ["make", "--dry-run", "--always-make", ".venv/.servable"]
    assert lines[0] in subprocess.check_output(make, text=True, cwd=ROOT).replace('"', "")
    assert lines[1] == ". .venv/bin/activate"


def test_the_guide_leads_to_drafts_and_quotes_its_mistakes(machines: Machines, packed_pair: TinyPair) -> None:
    worker_says, verifier_says, status, targets, unreachable, secrets = (
        block.splitlines() for block in re.findall(r"```text\n(.*?)```", PAGE.read_text("utf-8"), re.S)
    )
    machines.run("(umask")
    machines.run("scp")
    assert unreachable[0] in machines.run("dspark check", status=1)

    worker = machines.serve("dspark worker")
    worker.wait_for(f"({re.escape(machines.here(worker_says[0]))})")
    verifier = machines.serve("dspark spark")
    for line in verifier_says:
        verifier.wait_for(f"({re.escape(machines.here(line))})")
    # With --fixed-depth the verifier makes no copies, so these drafts are the worker's.
    assert re.search(r"\b[1-9]\d* of \d+ draft tokens accepted", machines.run("dspark chat"))
    assert machines.here(status[-1]).split()[:2] in [
        line.split()[:2] for line in machines.run("dspark status").splitlines()
    ]
    assert machines.run("dspark check").splitlines()[0].endswith(": ok")

    other = machines.run("dspark check", f"{packed_pair.target} --drafter {packed_pair.drafter}", status=1)
    assert targets[0].replace(TARGET, packed_pair.target.name) in other
    machines.run("(umask")  # a second secret, which is not copied
    assert secrets[0] in machines.run("dspark check", status=1)
