"""A checkout has the laboratory's commands, and an installation says where they are."""

import subprocess
import sys

import pytest
import typer.main

from dspark.app import cli, laboratory

WITHOUT_LABORATORY = """
import sys
from dspark import cli
from dspark.app import laboratory
laboratory._ENTRY_POINT_GROUP = "none"
sys.modules["tests"] = sys.modules["greenlet"] = None
cli.main()
"""


def run_without_laboratory(command):
    words = [sys.executable, "-P", "-c", WITHOUT_LABORATORY, *command.split()]
    return subprocess.run(words, capture_output=True, text=True, timeout=120)


def test_the_product_knows_the_name_of_every_command_of_the_laboratory():
    root = typer.main.get_command(cli.app)
    found = {(name,): command for name, command in root.commands.items() if command.callback}
    found |= {("bench", name): command for name, command in root.commands["bench"].commands.items()}
    declared = {path for path, command in found.items() if command.callback.__module__.startswith("tests.")}
    assert declared == {(name,) for name in laboratory.COMMANDS} | {("bench", name) for name in laboratory.BENCHMARKS}


@pytest.mark.system
@pytest.mark.parametrize(
    "command",
    ["prove --quick", "sim --help", "bench jobs", "bench plan --simulated", "bench spec --joined --link-ms 1"],
)
def test_an_installation_says_in_one_line_that_a_command_needs_a_checkout(command):
    result = run_without_laboratory(command)
    (line,) = result.stderr.splitlines()
    assert result.returncode == 2
    assert "needs a checkout" in line


@pytest.mark.system
@pytest.mark.parametrize(("group", "kept", "moved"), [("", "soak", "prove"), ("bench", "offline", "jobs")])
def test_an_installation_lists_only_the_commands_that_it_has(group, kept, moved):
    listed = run_without_laboratory(f"{group} --help-all").stdout
    assert f"\n  {kept} " in listed
    assert f"\n  {moved} " not in listed
