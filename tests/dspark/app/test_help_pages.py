"""The short help of `serve`, and the order of the commands. `test_options.py` checks that `--help-all` is complete."""

import re
import shlex

import pytest
import typer
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.options.help_pages import SHORT_PAGES, TOPICS

ROOT = typer.main.get_command(cli.app)


def output_of(*words):
    result = CliRunner().invoke(cli.app, words, catch_exceptions=False)
    assert result.exit_code == 0
    return result.output


@pytest.mark.parametrize("name", SHORT_PAGES)
def test_a_short_page_has_the_everyday_options_and_names_the_full_page(name):
    page = output_of(name, "--help")
    options = page.partition("Everyday options:")[2]
    assert re.findall(r"^  (?:-\w, )?(--[\w-]+)", options, re.M) == [*SHORT_PAGES[name].everyday_options, "--help-all"]
    assert len(page.splitlines()) < 100, "two screens"


@pytest.mark.parametrize("name", SHORT_PAGES)
def test_the_printed_examples_parse(name):
    examples = re.findall(rf"^    dspark {name}(.*)", output_of(name, "--help"), re.M)
    assert len(examples) == len(SHORT_PAGES[name].examples)
    for example in examples:
        ROOT.commands[name].make_context(name, shlex.split(example), typer.Context(ROOT))


@pytest.mark.parametrize("path", [("worker",), ("conformance",), ("conformance", "facts")])
def test_without_a_short_page_help_shows_everything(path):
    assert output_of(*path, "--help") == output_of(*path, "--help-all")


def commands_listed_by(*words):
    return set(re.findall(r"^  ([a-z][\w-]*)  ", output_of(*words), re.M))


def test_only_help_all_lists_the_commands_that_test_dspark():
    assert commands_listed_by("--help-all") == set(ROOT.commands)
    hidden = set(ROOT.commands) - commands_listed_by("--help")
    assert hidden == {"prove", "soak", "conformance", "fuzz", "sim", "chaos"}
    assert commands_listed_by("bench", "--help-all") == set(ROOT.commands["bench"].commands)
    assert commands_listed_by("bench", "--help") == {"report", "spec"}


def test_help_all_wins_over_other_options():
    assert output_of("serve", "org/name", "-c", "8K", "-h", "--help-all") == output_of("serve", "--help-all")


def test_every_command_has_exactly_one_topic():
    assert sorted(name for names in TOPICS.values() for name in names) == sorted(ROOT.commands)
