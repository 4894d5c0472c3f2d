"""The runner of `make release-check`, on checks that are lines of shell in a repository of their own."""

import json
import os
import re
import shlex
import signal
import sys
import tomllib
from pathlib import Path

import psutil
import pytest

from tests.support.installations import ROOT, call, commit_all
from tests.support.processes import wait_until
from tests.tooling.release import __main__ as command_line
from tests.tooling.release import checks, needs, product, proof_report, pytest_output, runner, table
from tests.tooling.release.check import EVERY_TEST, MARKED_TESTS, PYTHON, Check, make_checks
from tests.tooling.release.results import RESULTS_DATA, RESULTS_PAGE, Checkout, Status

PAGE = f"# Status\n\n{table.BEGIN_MARKER}\n{table.END_MARKER}\n\nLimits\n"


class Project:
    """A repository whose checks append their names to a file outside it."""

    def __init__(self, folder, capsys):
        self.root = folder / "repository"
        self.trace = folder / "trace"
        self.checks = []
        self.capsys = capsys
        (self.root / RESULTS_PAGE).parent.mkdir(parents=True)
        (self.root / RESULTS_PAGE).write_text(PAGE)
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

    @property
    def digest(self):
        return Checkout.read(self.root).product_digest

    def write_page(self, *arguments):
        """Publish the results, and return the published rows as the lines of a table."""
        self.run("--write-status", *arguments)
        rows = json.loads((self.root / RESULTS_DATA).read_text())
        return "".join(table.format_row(name, table.Row(**cells)) for name, cells in rows.items())

    def add(self, name, command="true", **fields):
        self.checks.append(Check(name, f"echo {name} >> {self.trace}; {command}", 1, **fields))

    def run(self, *arguments):
        """Return the exit code, and the names of the checks that were started."""
        self.trace.write_text("")
        return command_line.main(list(arguments), self.checks, self.root), self.trace.read_text().split()

    def read_row(self, name):
        """Return the result, the commit and the note of a check in the table."""
        self.capsys.readouterr()
        self.run("--table", name)
        _, _, result, commit, _, _, note, _ = self.capsys.readouterr().out.splitlines()[-1].split("|")
        return result.strip(), commit.strip(), note.strip()


@pytest.fixture
def project(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(runner, "POLL_S", 0.005)
    return Project(tmp_path, capsys)


def has_ended(pid_file):
    try:
        return psutil.Process(int(pid_file.read_text())).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def test_a_second_run_repeats_only_what_could_not_run(project, monkeypatch):
    project.add("good", "echo its output")
    project.add("bad", "exit 3")
    project.add("peer", needs=(needs.variable("A_PEER", "a program"),))
    commit = project.commit()
    assert project.run() == (1, ["good", "bad"])
    assert project.read_row("good") == ("passed", commit, "")
    assert project.read_row("bad") == ("failed", commit, "the exit code was 3")
    assert project.read_row("peer") == ("not run", "", "`A_PEER` is not set: it names a program")
    (log,) = project.root.glob("runs/release-check/good/*/log.txt")
    assert log.read_text().endswith("\nits output\n")
    assert project.run("good", "peer") == (1, [])

    monkeypatch.setenv("A_PEER", str(project.root))
    assert project.run() == (1, ["peer"])
    assert project.run("--again", "p*", "good") == (0, ["peer", "good"])
    with pytest.raises(SystemExit, match="No check is named typo"):
        project.run("good", "typo")


def test_a_result_of_another_product_is_shown_and_never_counted(project):
    project.add("good")
    project.add("fixed", "test -e fix")
    old_commit = project.commit()
    project.run()
    (project.root / "fix").touch()
    new_commit = project.commit()
    assert project.run("--keep-older") == (0, ["fixed"])
    assert project.read_row("good") == ("passed on other code", old_commit, "")

    project.run("--write-status", "fixed")
    page = (project.root / RESULTS_PAGE).read_text()
    assert f"at commit {new_commit}, whose product has the digest {project.digest}: 1 passed" in page
    assert ": 1 passed, 0 failed, 0 partly run, 0 not run, 1 passed on other code." in page
    assert page.startswith("# Status\n")
    assert page.endswith(f"on other code.\n\n{table.END_MARKER}\n\nLimits\n")
    project.run("--write-status")
    assert (project.root / RESULTS_PAGE).read_text() == page
    assert project.run() == (0, ["good"])


def test_the_page_keeps_the_results_of_another_machine_without_counting_them(project, tmp_path):
    project.add("good")
    project.add("bad", "exit 3")
    project.add("fixed", "test -e fix")
    project.add("peer", needs=(needs.variable("A_PEER", "a program"),))
    old_commit = project.commit()
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.run(*other_machine, "--write-status")
    (project.root / "fix").touch()
    new_commit = project.commit()

    project.run("fixed")
    project.run("--write-status")
    page = (project.root / RESULTS_PAGE).read_text()
    assert "1 passed, 0 failed, 0 partly run, 1 not run, 1 passed on other code, 1 failed on other code." in page
    assert "| the exit code was 3 |" in page
    assert "`good`" not in page
    rows = project.write_page()
    assert f"| `good` | passed on other code | {old_commit} |" in rows
    assert f"| `fixed` | passed | {new_commit} |" in rows
    assert (project.root / RESULTS_PAGE).read_text() == page
    assert project.run("good") == (0, ["good"])


def test_a_result_does_not_count_if_the_tree_was_dirty_before_or_after_the_check(project):
    project.add("edits", "touch new.py")
    project.add("removes", "rm new.py")
    commit = project.commit()
    assert project.run() == (1, ["edits", "removes"])
    assert project.read_row("edits") == ("passed on other code", f"{commit} with changes", "")
    assert project.run("--keep-older") == (1, ["edits", "removes"])
    project.run("edits")
    assert project.run("edits") == (1, ["edits"]), "a dirty tree may have changed since its last result"


def test_a_result_stays_valid_while_only_tests_and_documents_change(project):
    project.add("good")
    commit = project.commit()
    project.run()
    for path in ["tests/test_new.py", "docs/guides/a guide.md", "README.md"]:
        project.edit(path)
    assert project.run() == (0, [])
    project.commit("CHANGELOG.md")
    assert project.run() == (0, [])
    assert project.read_row("good") == ("passed", commit, "")


@pytest.mark.parametrize(
    "change",
    [
        "mkdir tests_of_users && touch tests_of_users/new.py",
        "mkdir -p new/tests && touch new/tests/README.md",
        "chmod +x code",
        "git mv code other-name",
        "git mv code tests/code",
    ],
)
def test_any_other_change_makes_another_product(project, change):
    digest = project.digest
    call("sh", "-c", change, cwd=project.root)
    assert project.digest is None
    commit_all(project.root)
    assert project.digest not in (None, digest)


def test_whatever_a_wheel_holds_is_part_of_the_product():
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]
    folders = settings["package-dir"]
    assert all(product.is_product_file(f"{folder}/module.py") for folder in folders.values())
    for package, patterns in settings["package-data"].items():
        top, _, inner = package.partition(".")
        folder = ROOT / folders.get(package, f"{folders[top]}/{inner}")
        paths = [file.relative_to(ROOT).as_posix() for pattern in patterns for file in folder.glob(pattern)]
        assert paths
        assert [path for path in paths if not product.is_product_file(path)] == []


def test_a_result_counts_and_is_marked_if_only_tests_were_uncommitted(project):
    project.add("edits", "touch tests/test_new.py")
    project.add("later")
    commit = project.commit()
    assert project.run() == (0, ["edits", "later"])
    assert project.read_row("edits") == project.read_row("later") == ("passed", f"{commit} with changes", "")


def test_a_failure_is_due_again_after_a_fix_to_its_test_and_stays_on_record(project, monkeypatch):
    project.add("faulty", "test -e tests/fix", needs=(needs.variable("A_PEER", "a program"),))
    faulty_commit = project.commit()
    monkeypatch.setenv("A_PEER", str(project.root))
    assert project.run() == (1, ["faulty"])
    assert project.run() == (1, [])

    fixed_commit = project.commit("tests/fix")
    monkeypatch.delenv("A_PEER")
    assert project.run() == (1, [])
    assert project.read_row("faulty")[:2] == ("failed", faulty_commit)

    monkeypatch.setenv("A_PEER", str(project.root))
    assert project.run() == (0, ["faulty"])
    warning = f"it failed in 1 of 2 runs on this product, at {faulty_commit}"
    assert project.read_row("faulty") == ("passed", fixed_commit, warning)


def test_a_shallow_clone_judges_the_published_rows_without_their_commits(project, tmp_path):
    project.add("good")
    commit = project.commit()
    project.run()
    project.write_page()
    project.commit("README.md")
    call("git", "clone", "--quiet", "--depth=1", project.root.as_uri(), str(tmp_path / "shallow"), cwd=tmp_path)
    project.root = tmp_path / "shallow"
    row_end = f" | {commit} | {project.digest} |"
    assert f"| `good` | passed{row_end}" in project.write_page()
    project.edit("code")
    assert f"| `good` | passed on other code{row_end}" in project.write_page()
    call("git", "checkout", "code", cwd=project.root)
    assert f"| `good` | passed{row_end}" in project.write_page()


def test_this_clone_hides_nothing_that_another_has_published_about_the_product(project, tmp_path):
    project.add("good")
    project.add("flaky", f"test -e {tmp_path}/luck")
    project.run("good")
    commit = project.commit()
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.write_page(*other_machine)
    (tmp_path / "luck").touch()
    project.run("flaky")
    page = project.write_page()
    assert f"| `good` | passed | {commit} |" in page
    assert f"| `flaky` | passed | {commit} |" in page
    assert "| it failed in another clone on this product |" in page
    assert "| `flaky` | passed |" in (project.root / RESULTS_PAGE).read_text()
    assert project.write_page() == page


def test_a_pass_of_an_earlier_commit_does_not_replace_a_published_failure(project, tmp_path):
    project.add("strict", "test ! -e tests/stricter || test -e tests/fix")
    project.run()
    failed_commit = project.commit("tests/stricter")
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.write_page(*other_machine)
    assert f"| `strict` | failed | {failed_commit} |" in project.write_page()

    fixed_commit = project.commit("tests/fix")
    project.run("--again")
    assert f"| `strict` | passed | {fixed_commit} |" in project.write_page()


def test_a_pass_does_not_replace_a_published_failure_of_a_commit_that_this_clone_lacks(project, tmp_path):
    project.add("strict", "test ! -e tests/stricter || test -e tests/fix")
    project.run()
    failed_commit = project.commit("tests/stricter")
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.write_page(*other_machine)
    data_file = project.root / RESULTS_DATA
    data_file.write_text(data_file.read_text().replace(failed_commit, "00000000"))
    assert "| `strict` | failed | 00000000 |" in project.write_page()

    project.commit("tests/fix")
    project.run("--again")
    assert "| `strict` | passed |" in project.write_page()


def test_a_published_failure_with_changes_stays_while_they_are_uncommitted(project, tmp_path):
    project.add("strict", "test ! -e tests/stricter || test -e tests/fix")
    project.run()
    project.edit("tests/stricter")
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.write_page(*other_machine)
    assert "| `strict` | failed |" in project.write_page()

    project.commit("tests/fix")
    project.run("--again")
    project.commit("docs/later")
    assert "| `strict` | passed |" in project.write_page()


@pytest.mark.parametrize("verdict", [Status.PASSED, Status.PARTLY_RUN])
def test_a_local_warning_of_failures_survives_a_later_published_row(project, verdict):
    earlier = Checkout.read(project.root)
    project.commit("tests/later")
    later = Checkout.read(project.root)
    local = table.Row(Status.PASSED, str(earlier), earlier.product_digest, note=f"{table.FAILURE_WARNING} 3 of 4 runs")
    published = table.Row(verdict, str(later), later.product_digest)
    merged = table.merge_rows(local, published, later, project.root)
    assert merged.verdict == verdict
    assert merged.shows_failure
    assert table.merge_rows(local, merged, later, project.root) == merged


@pytest.mark.parametrize("verdict", [Status.FAILED, Status.PARTLY_RUN])
@pytest.mark.parametrize("local_verdict", [Status.PASSED, Status.FAILED, Status.PARTLY_RUN])
@pytest.mark.parametrize("committed_path", ["tests/stricter", "dspark/fix.py"])
@pytest.mark.parametrize("edited_path", ["docs/edit.md", "dspark/edit.py"])
def test_no_earlier_row_replaces_a_failure_or_a_skip(project, verdict, local_verdict, committed_path, edited_path):
    earlier = Checkout.read(project.root)
    project.commit(committed_path)
    later = Checkout.read(project.root)
    project.edit(edited_path)
    checkout = Checkout.read(project.root)

    def make_row(status, ran_on):
        suffix = "" if checkout.has_product(ran_on.product_digest) else table.ON_OTHER_CODE
        return table.Row(status + suffix, str(ran_on), ran_on.product_digest)

    published = make_row(verdict, later)
    merged = table.merge_rows(make_row(local_verdict, earlier), published, checkout, project.root)
    assert merged.verdict == published.verdict
    assert merged.commit == published.commit


def test_two_trees_with_changes_to_one_commit_do_not_count_as_equal(project):
    project.edit("tests/uncommitted")
    checkout = Checkout.read(project.root)
    local = table.Row(Status.PASSED, str(checkout), checkout.product_digest)
    published = table.Row(Status.PARTLY_RUN, str(checkout), checkout.product_digest)
    assert table.merge_rows(local, published, checkout, project.root) == published


def test_a_later_published_pass_does_not_hide_a_local_failure(project, tmp_path):
    project.add("flaky", "test -e tests/luck")
    project.run()
    project.commit("tests/luck")
    other_machine = ("--results", str(tmp_path / "other"))
    project.run(*other_machine)
    project.write_page(*other_machine)
    assert "| `flaky` | failed |" in project.write_page()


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
    installed_project.add("outdating", "touch -t 200001010000 environment/.ready")
    installed_project.add("later")
    assert installed_project.run() == (1, ["outdating"])
    assert installed_project.read_row("later")[0] == "not run"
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


def test_an_expected_failure_is_no_pass():
    assert pytest_output.judge("1 passed, 1 xfailed in 0.1s", 0) == (Status.PARTLY_RUN, "1 passed, 1 xfailed")


def test_a_result_with_changes_keeps_them(project):
    project.add("editing", "echo during the run >> tests/test")
    project.commit("tests/test")
    project.edit("tests/new")
    project.run()
    (folder,) = project.root.glob("runs/release-check/editing/*")
    assert (folder / "changes-at-start.txt").read_text() == "?? tests/new\n"
    assert "+during the run" in (folder / "changes-at-end.txt").read_text()


def test_a_pass_does_not_hide_a_failure_on_the_same_commit(project, tmp_path):
    project.add("flaky", f"test -e {tmp_path}/luck")
    project.run()
    (tmp_path / "luck").touch()
    assert project.run("--again") == (0, ["flaky"])
    assert project.read_row("flaky")[2].startswith("it failed in 1 of 2 runs on this product")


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
    assert project.read_row("hangs")[::2] == ("failed", "it did not end in time")


def test_a_background_check_runs_beside_the_others(project, tmp_path):
    """Each end of a named pipe waits for the other."""
    os.mkfifo(tmp_path / "pipe")
    project.add("writes", f"echo > {tmp_path}/pipe")
    project.add("soak", f"cat {tmp_path}/pipe", in_background=True)
    assert project.run()[0] == 0


def read_overlaps(project):
    """Return, for the start of each check, the names of all checks that were then running."""
    running = set()
    overlaps = []
    for name, event in re.findall(r"^\[\d+/\d+\] (\S+) (started|PASSED)", project.capsys.readouterr().out, re.M):
        if event == "started":
            running.add(name)
            overlaps.append(set(running))
        else:
            running.remove(name)
    return overlaps


@pytest.mark.parametrize(("arguments", "jobs"), [([], 1), (["--jobs", "3"], 3)])
def test_jobs_limit_the_checks_of_the_foreground(project, arguments, jobs):
    for name in "abcd":
        project.add(name)
    project.add("soak", in_background=True)
    assert project.run(*arguments)[0] == 0
    overlaps = read_overlaps(project)
    assert overlaps[jobs] == {"soak", *"abcd"[:jobs]}
    assert max(len(running - {"soak"}) for running in overlaps) == jobs


def test_checks_of_one_resource_start_early_and_never_overlap(project, tmp_path):
    """The pipe keeps `wheels` running until `plain` has started, which is behind `windows` in the queue."""
    os.mkfifo(tmp_path / "pipe")
    project.add("plain", f"echo > {tmp_path}/pipe")
    project.add("wheels", f"cat {tmp_path}/pipe", resource="dist")
    project.add("windows", resource="dist")
    project.add("large", resource="memory")
    assert project.run("--jobs", "4")[0] == 0
    *first_starts, last_start = read_overlaps(project)
    assert first_starts == [{"wheels"}, {"wheels", "large"}, {"wheels", "large", "plain"}]
    assert "windows" in last_start
    assert "wheels" not in last_start


def test_zero_jobs_are_refused(project):
    with pytest.raises(SystemExit):
        project.run("--jobs", "0")
    assert "--jobs must be at least 1" in project.capsys.readouterr().err


def test_whatever_builds_or_installs_holds_one_resource():
    installing = [check for check in checks.CHECKS if "make " in check.command or check.name.startswith("installed-")]
    assert {check.resource for check in installing} == {checks.INSTALLATION}


def test_each_subject_has_a_table(project):
    project.checks = make_checks(
        {"Proofs": [Check("prove", "true", 1), Check("simulate", "true", 1)], "Wheels": [Check("build", "true", 1)]}
    )
    project.run("simulate", "build", "prove")
    project.capsys.readouterr()
    project.run("--table")
    outline = re.findall(r"^(?:### |\| `?)(\w+)", project.capsys.readouterr().out, re.M)
    assert outline == ["Proofs", "Check", "prove", "simulate", "Wheels", "Check", "build"]


@pytest.mark.parametrize(
    ("name", "lacks"),
    [
        ("slow-ssh", ["needs root", "`sshd`"]),
        ("slow-schedulers", ["`slurmctld`", "`munged`", "`ray`"]),
        ("slow-kubernetes", ["`kube-apiserver`", "`etcd`", "`LWS_CRD`"]),
        ("installed-debian", ["needs root", "`debootstrap`"]),
        ("emulated-processors", ["`qemu-aarch64`", "`aarch64-linux-gnu-gcc`"]),
        ("embeddings-accuracy", ["`DSPARK_TEST_EMBEDDING_GGUF`", "`llama_cpp`"]),
    ],
)
def test_the_list_says_what_a_bare_machine_lacks(name, lacks, tmp_path, capsys):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(tmp_path))
        patch.delenv("LWS_CRD", raising=False)
        patch.delenv("DSPARK_TEST_EMBEDDING_GGUF", raising=False)
        patch.setattr(os, "geteuid", lambda: 1000)
        patch.setattr("importlib.util.find_spec", lambda name: None)
        command_line.main(["--list", name])
    obstacles = capsys.readouterr().out.partition("cannot run:")[2]
    assert [lack for lack in lacks if lack not in obstacles] == []


@pytest.mark.parametrize(
    ("output", "exit_code", "status", "note"),
    [
        ("3 passed, 7 deselected in 61.20s (0:01:01)", 0, Status.PASSED, "3 passed"),
        ("SKIPPED [2] a.py:3: no: GPU\n2 skipped in 0.01s", 0, Status.NOT_RUN, "2 skipped: no: GPU (2)"),
        ("== 1 passed in 1.00s ==\n2 passed, 1 skipped in 1.00s", 0, Status.PARTLY_RUN, "3 passed, 1 skipped"),
        ("1 failed, 2 passed, 2 errors in 1.00s", 0, Status.FAILED, "1 failed, 2 passed, 2 error"),
        ("3 passed in 1.00s", 2, Status.FAILED, "3 passed"),
        ("7 deselected in 1.00s", 0, Status.FAILED, "no test ran, and the exit code was 0"),
    ],
)
def test_only_tests_that_ran_count_as_passed(output, exit_code, status, note):
    assert pytest_output.judge(output, exit_code) == (status, note)


def test_the_skips_of_a_real_pytest_are_reported(project, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    (project.root / ".gitignore").write_text("/runs/\n.pytest_cache/\n__pycache__/\n")
    tests = "def test_runs(): pass\ndef test_skips(): pytest.skip('needs a GPU')\n"
    (project.root / "test_a.py").write_text(f"import pytest\npytestmark = pytest.mark.slow\n{tests}")
    project.checks = make_checks({"Tests": [checks.Tests("all", ".", 1)]})
    commit = project.commit()
    assert project.run()[0] == 1
    assert project.read_row("all") == ("partly run", commit, "1 passed, 1 skipped: needs a GPU (1)")


def test_the_manual_has_a_place_for_the_table():
    page = (ROOT / RESULTS_PAGE).read_text("utf-8")
    assert page.index(table.BEGIN_MARKER) < page.index(table.END_MARKER)
    assert "prove" in table.read_published_rows(ROOT / RESULTS_DATA, Checkout("", False, None))


def test_the_report_of_a_proof_becomes_paragraphs_and_rows():
    report = "# Proof\n\nIt holds.\n\n## Tiers\n\n| tier | failed |\n| --- | --- |\n| 0 | 0 |\n| 1 | 2 |\n"
    rows = [{"tier": "0", "failed": "0"}, {"tier": "1", "failed": "2"}]
    assert proof_report.parse_report(report) == {"Proof": ["It holds."], "Tiers": rows}


def test_keywords_narrow_the_tests_of_a_check():
    (check,) = make_checks({"Tests": [checks.Tests("few", "tests", 1, keywords="not seeds or [0-")]})
    assert shlex.split(check.command)[-2:] == ["-k", "not seeds or [0-"]


def test_every_test_file_belongs_to_exactly_one_check():
    assert len({check.name for check in checks.CHECKS}) == len(checks.CHECKS)
    parts = [line for lines in checks.LINES_BY_SUBJECT.values() for line in lines if isinstance(line, checks.Tests)]
    assert [part.path for part in parts if not (ROOT / part.path).exists()] == []
    assert {part.markers for part in parts} == {MARKED_TESTS, EVERY_TEST}
    plain_parts = [checks.Tests(part.name, part.path, 1) for part in parts]
    files = []
    for part, check in zip(parts, make_checks({"Tests": plain_parts}), strict=True):
        words = shlex.split(check.command)
        ignored = [Path(word.removeprefix("--ignore=")) for word in words if word.startswith("--ignore=")]
        found = [ROOT / part.path] if part.path.endswith(".py") else (ROOT / part.path).rglob("test_*.py")
        files += [file for file in found if not {*file.parents, file} & {ROOT / path for path in ignored}]
    assert sorted(files) == sorted((ROOT / "tests").rglob("test_*.py"))
