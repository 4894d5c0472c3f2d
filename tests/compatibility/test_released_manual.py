"""The examples of the latest release's manual, run against today's code. It needs that release's commit.

CI runs the examples of today's manual, so a command that it runs is left out here.
"""

import subprocess

import pytest
import typer

from dspark.app.cli import app
from tests.compatibility.promise import PROMISED_RELEASE, is_removed
from tests.e2e.manual import runs
from tests.e2e.manual.blocks import commands_in
from tests.e2e.manual.conftest import pair_of_the_manual, terminal  # noqa: F401 (fixtures)
from tests.e2e.manual.examples import check_command_parses, check_image_examples, check_python_guide
from tests.support.processes import ROOT

pytestmark = pytest.mark.slow


def run_git(*arguments):
    return subprocess.run(["git", *arguments], cwd=ROOT, capture_output=True, encoding="utf-8").stdout


def read_page(path):
    return run_git("show", f"{PROMISED_RELEASE}:{path}")


def list_released_commands():
    """Return the commands of the user's pages, without those whose removal has an upgrade step."""
    paths = run_git("ls-tree", "-r", "--name-only", PROMISED_RELEASE, "README.md", "docs").splitlines()
    commands = {command for path in paths if path.endswith(".md") for command in commands_in(read_page(path))}
    return {command for command in commands if not is_removed(command)}


RUN_BY_CI = set(runs.commands_for(runs.RUN)) - set(runs.expensive_commands())


def test_the_released_manual_is_at_hand():
    assert "make serve" in list_released_commands(), f"this clone needs the commit {PROMISED_RELEASE}"


@pytest.mark.parametrize("released_command", sorted(list_released_commands() - RUN_BY_CI))
def test_a_released_command_works(released_command, terminal, monkeypatch):  # noqa: F811
    pattern = runs.pattern_of(released_command)
    if pattern in runs.RUN:
        runs.RUN[pattern](terminal, released_command)
    else:  # it needs a GPU, a download or the like, or today's manual has nothing of its kind
        monkeypatch.chdir(ROOT)
        check_command_parses(released_command, typer.main.get_command(app))


def test_the_released_guide_to_python_works(packed_pair, tiny_worker, monkeypatch):
    check_python_guide(read_page("docs/guides/python.md"), packed_pair, tiny_worker, monkeypatch)


def test_the_released_guide_to_images_works(terminal):  # noqa: F811
    check_image_examples(read_page("docs/guides/images.md"), terminal)
