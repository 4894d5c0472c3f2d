"""The runner of `make release-check`, on checks that are lines of shell in a repository of their own."""

import os
import re
import signal
import sys

import psutil
import pytest

from tests.support.installations import ROOT, call, commit_all
from tests.support.processes import wait_until
from tests.tooling.release import __main__ as command_line
from tests.tooling.release import checks, proof_report
from tests.tooling.release.checks import PYTHON, Check, find_obstacles
from tests.tooling.release.results import BEGIN_MARKER, END_MARKER, REPORT_PAGE


class Project:
    """A repository whose checks append their names to a file outside it."""

    def __init__(self, folder):
        self.root = folder / "repository"
        self.trace = folder / "trace"
        self.page = self.root / REPORT_PAGE
        self.checks = []
        self.page.parent.mkdir(parents=True)
        self.page.write_text(f"# Checks\n\n{BEGIN_MARKER}\n{END_MARKER}\n\nLimits\n")
        (self.root / ".gitignore").write_text("/runs/\n")
        call("git", "init", "--quiet", cwd=self.root)
        self.commit()

    def edit(self, path):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        with (self.root / path).open("a") as file:
            file.write("a change\n")

    def commit(self, path="code"):
        self.edit(path)
        commit_all(self.root)
        return call("git", "rev-parse", "HEAD", cwd=self.root)[:8]

    def add(self, name, command="true"):
        self.checks.append(Check(name, f"echo {name} >> {self.trace}; {command}", 1))

    def run(self, *arguments):
        """Return the exit code, and the names of the checks that were started."""
        self.trace.write_text("")
        return command_line.main(list(arguments), self.checks, self.root), self.trace.read_text().split()

    def read_verdicts(self):
        self.run("--write-report")
        return dict(re.findall(r"^\| `(\S+)` \| (.*?) \|", self.page.read_text(), re.M))


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(command_line, "POLL_S", 0.005)
    monkeypatch.setattr(checks, "find_obstacles", list)
    return Project(tmp_path)


def has_ended(pid_file):
    try:
        return psutil.Process(int(pid_file.read_text())).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_a_second_run_repeats_only_what_has_failed_and_hides_no_failure(project, tmp_path):
    project.add("flaky", f"test -e {tmp_path}/luck || exit 3")
    project.add("good", "echo its output")
    assert project.run() == (1, ["flaky", "good"])
    assert project.read_verdicts() == {"flaky": "failed: the exit code was 3", "good": "passed"}
    (log,) = project.root.glob("runs/release-check/*/good/*/log.txt")
    assert log.read_text().endswith("\nits output\n")
    assert project.run("good") == (0, [])

    (tmp_path / "luck").touch()
    assert project.run() == (0, ["flaky"])
    assert project.read_verdicts()["flaky"] == "passed; 1 of 1 earlier runs failed"
    (tmp_path / "luck").unlink()
    assert project.run("--again", "flaky") == (1, ["flaky"])


@pytest.mark.parametrize("path", ["code", "tests/test_new.py", "README.md"])
def test_a_result_is_void_on_any_other_commit(project, path):
    project.add("good")
    project.run()
    project.commit(path)
    assert project.read_verdicts() == {"good": "not run"}
    assert project.run() == (0, ["good"])


def test_no_check_runs_in_a_checkout_with_changes(project):
    project.add("good")
    project.run()
    project.edit("docs/new.md")
    with pytest.raises(SystemExit, match=r"docs/new\.md is not committed"):
        project.run()


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        ("touch new.py", "is not committed"),
        ("git -c user.name=a -c user.email=a commit --allow-empty -m later", "has left the commit"),
    ],
)
def test_a_check_has_no_result_if_the_checkout_changes_meanwhile(project, change, complaint):
    project.add("changing", change)
    with pytest.raises(SystemExit, match=complaint):
        project.run()
    assert list(project.root.rglob("result.json")) == []


def test_the_report_names_the_commit_and_all_checks_and_keeps_the_rest_of_its_page(project):
    project.add("good")
    project.add("other")
    commit = project.commit()
    project.run("good")
    project.run("--write-report", "good")
    page = project.page.read_text()
    assert f"At commit {commit}, 1 of 2 checks have passed." in page
    assert page.startswith("# Checks\n")
    assert page.endswith(f"| `other` | not run | |\n\n{END_MARKER}\n\nLimits\n")


def test_no_check_runs_on_the_packages_of_another_checkout(project, monkeypatch):
    project.add("good")
    project.commit("proto/dspark_proto/__init__.py")
    with pytest.raises(SystemExit, match="does not import dspark_proto from"):
        project.run()
    monkeypatch.setenv("PYTHONPATH", str(project.root / "proto"))
    assert project.run() == (0, ["good"])


@pytest.fixture
def installed_project(project, monkeypatch):
    """A project with the real Makefile, whose environment is up to date and does not have the default name."""
    (project.root / "Makefile").write_text((ROOT / "Makefile").read_text())
    for path in ("pyproject.toml", "setup.py", "deploy/setup.sh", "dspark/__init__.py", "dspark/native/rows.c"):
        project.edit(path)
    monkeypatch.setenv("PYTHONPATH", str(project.root))
    monkeypatch.setattr(sys, "prefix", str(project.root / "environment"))
    project.commit("environment/.ready")
    return project


def test_no_check_runs_on_kernels_that_are_older_than_their_sources(installed_project):
    installed_project.add("good")
    os.utime(installed_project.root / "environment/.ready", (1, 1))
    with pytest.raises(SystemExit, match="the C sources or the dependencies have changed"):
        installed_project.run()


@pytest.mark.parametrize("option", ["--ignore-errors", "--always-make"])
def test_the_options_of_an_outer_make_change_no_verdict(installed_project, monkeypatch, option):
    monkeypatch.setenv("MAKEFLAGS", option)
    installed_project.add("failing", "echo 'all: ; false' | make --file -")
    assert installed_project.run() == (1, ["failing"])


def test_the_environment_cannot_remove_the_asserts_of_a_check(project, monkeypatch):
    monkeypatch.setenv("PYTHONOPTIMIZE", "1")
    project.add("asserting", f"{PYTHON} -c 'assert False'")
    assert project.run() == (1, ["asserting"])


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interruption_ends_all_processes_of_the_check_and_loses_only_that_check(project, tmp_path, number):
    # A shell's background processes ignore SIGINT. The second one also leaves the process group, as servers do.
    start = f"sleep 600 & echo $! > {tmp_path}/child; setsid sleep 600 & echo $! > {tmp_path}/server"
    project.add("first")
    project.add("second", f"test -e {tmp_path}/server && exit; {start}; kill -{number:d} {os.getpid()}; wait")
    project.add("third")
    assert project.run() == (130, ["first", "second"])
    wait_until(lambda: has_ended(tmp_path / "child") and has_ended(tmp_path / "server"))
    assert project.run() == (0, ["second", "third"])


def test_a_check_that_hangs_fails(project, monkeypatch):
    monkeypatch.setattr(Check, "timeout_s", 0)
    project.add("hangs", "exec sleep 600")
    assert project.run()[0] == 1
    assert project.read_verdicts() == {"hangs": "failed: it did not end in time"}


def test_a_bare_machine_is_told_what_it_lacks_before_any_check(project, monkeypatch):
    project.add("good")
    monkeypatch.setattr(checks, "find_obstacles", find_obstacles)
    monkeypatch.setattr("shutil.which", lambda name: None)
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    with pytest.raises(SystemExit, match=r"`debootstrap`.*`micromamba`.*needs root"):
        project.run()


def test_the_gate_fits_its_budget_and_names_tests_that_exist():
    assert sum(check.minutes for check in checks.CHECKS) <= checks.BUDGET_MINUTES
    commands = " ".join(check.command for check in checks.CHECKS)
    for path, name in re.findall(r"(tests/[\w/.]+)(?:::(\w+))?", commands):
        assert (ROOT / path).exists()
        assert not name or f"def {name}(" in (ROOT / path).read_text("utf-8")


def test_the_report_has_a_place_for_the_table():
    page = (ROOT / REPORT_PAGE).read_text("utf-8")
    assert page.index(BEGIN_MARKER) < page.index(END_MARKER)


def test_the_report_of_a_proof_becomes_paragraphs_and_rows():
    report = "# Proof\n\nIt holds.\n\n## Tiers\n\n| tier | failed |\n| --- | --- |\n| 0 | 0 |\n| 1 | 2 |\n"
    rows = [{"tier": "0", "failed": "0"}, {"tier": "1", "failed": "2"}]
    assert proof_report.parse_report(report) == {"Proof": ["It holds."], "Tiers": rows}
