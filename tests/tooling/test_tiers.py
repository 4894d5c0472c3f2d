"""Markers decide which tests CI runs, and CI runs a direct test of each guarantee that `tests/README.md` lists."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.processes import ROOT

pytestmark = pytest.mark.system

CI_SELECTION = "not slow and not install and not expensive"
CASES = """
import pytest

def test_cheap(): pass

@pytest.mark.expensive
def test_whole(): pass

@pytest.mark.expensive_except({patterns})
@pytest.mark.parametrize("case", ["a-1", "a-2", "b-1", "c"])
def test_cases(case): pass
"""


def run_pytest(folder, *arguments):
    """Run pytest in `folder` with the plugin of the tiers alone, and return its output."""
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-rA", "-p", "tests.support.tiers", *arguments]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True).stdout


def list_passed_tests(output):
    return re.findall(r"^PASSED \S+::test_(.*)", output, re.M)


def test_ci_runs_only_the_excepted_cases_and_the_release_check_the_others(tmp_path):
    (tmp_path / "test_a.py").write_text(CASES.format(patterns="'a-*', 'c'"))
    in_ci = list_passed_tests(run_pytest(tmp_path, "-m", CI_SELECTION))
    assert in_ci == ["cheap", "cases[a-1]", "cases[a-2]", "cases[c]"]
    assert list_passed_tests(run_pytest(tmp_path, "-m", "expensive")) == ["whole", "cases[b-1]"]


def test_ci_fails_if_an_excepted_case_was_renamed(tmp_path):
    (tmp_path / "test_a.py").write_text(CASES.format(patterns="'a-*', 'd'"))
    assert "test_cases has no case `d`" in run_pytest(tmp_path, "-m", CI_SELECTION)


def test_make_test_imports_no_file_that_has_only_system_tests(tmp_path):
    (tmp_path / "test_whole.py").write_text(
        "import pytest\npytestmark = [\n    pytest.mark.system,\n]\nraise SystemExit"
    )
    (tmp_path / "test_mixed.py").write_text(
        "import pytest\n"
        "def test_quick(): pass\n"
        "class TestProcesses:\n"
        "    pytestmark = pytest.mark.system\n"
        "    def test_system(self): pass"
    )
    output = run_pytest(tmp_path, "-m", f"not system and {CI_SELECTION}")
    assert list_passed_tests(output) == ["quick"]


def read_tests_of_guarantees():
    section = (ROOT / "tests" / "README.md").read_text("utf-8").partition("## What CI guarantees")[2]
    rows = re.findall(r"^\|.*\| `tests/(\S+\.py)`: (.*) \|$", section.partition("\n## ")[0], re.M)
    return [f"tests/{file}::{name}" for file, names in rows for name in re.findall(r"`(\w+)`", names)]


def test_ci_selects_the_test_of_each_guarantee():
    tests = read_tests_of_guarantees()
    assert tests
    command = [sys.executable, "-m", "pytest", "--collect-only", "--verbosity=-1", "-m", CI_SELECTION, *tests]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout
    selected_tests = {line.partition("[")[0] for line in output.splitlines()}
    assert [test for test in tests if test not in selected_tests] == [], output
