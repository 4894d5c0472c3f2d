"""The reference of commands is what their declarations say."""

import re
from pathlib import Path

import typer

from dspark.app import cli
from tests.app.offered import walk
from tests.lab import command_reference as reference

ROOT = Path(__file__).parents[2]
COMMANDS = typer.main.get_command(cli.app)
PAGE = reference.page(COMMANDS)
DEVELOPERS_PAGE = reference.developers_page(COMMANDS)


def test_the_page_is_up_to_date():
    assert (ROOT / "docs/reference/commands.md").read_text("utf-8") == PAGE, "run `make reference`"


def test_every_command_names_each_of_its_options_and_no_hidden_one():
    for path, command in walk(COMMANDS):
        if not hasattr(command, "commands"):
            _, from_heading = (PAGE + DEVELOPERS_PAGE).split(f"### dspark {' '.join(path)}\n")
            section = from_heading.split("\n#")[0]
            for option in command.params:
                if option.param_type_name == "option":
                    assert bool(re.search(rf"`{option.opts[0]}[ `]", section)) != option.hidden, (path, option.name)


def test_a_shared_option_stands_once_with_its_aliases_and_each_command_s_default():
    (row,) = [line for line in PAGE.splitlines() if "`--max-num-seqs`" in line and "both sides" not in line]
    assert row.startswith("| `--slots N` | up to 8 as memory allows, and 16 on a worker |")
    serve_section = PAGE.split("### dspark serve\n")[1].split("\n#")[0]
    assert "`--target` (default `HuggingFaceTB/SmolLM2-360M-Instruct`)" in serve_section


def test_every_variable_of_ours_is_listed():
    between_our_processes = {
        "DSPARK_ADDS_TORCH_TO",
        "DSPARK_END_EVENT",
        "DSPARK_SETTINGS_DESCRIPTOR",
        "DSPARK_FIRST_GPU",
        "DSPARK_INHERITED_PORT",
        "DSPARK_PARENT_LINK",
        "DSPARK_RANK",
        "DSPARK_REPLICA",
        "DSPARK_STORED_TARGET",
        "DSPARK_VLLM_DRAIN_MARKER",
        "DSPARK_VLLM_DRAIN_S",
        "DSPARK_VLLM_METRICS",
        "DSPARK_WORKER_TELLS_PARENT",
    }
    sources = [file for folder in ("dspark", "proto", "spark", "workers") for file in (ROOT / folder).rglob("*.py")]
    read = {name for file in sources for name in re.findall(r'"(DSPARK_[A-Z_]+)"', file.read_text("utf-8"))}
    assert read - between_our_processes == {name for name in reference.VARIABLES if name.startswith("DSPARK_")}


def test_links_use_the_anchors_that_github_makes():
    assert reference.github_anchor("The engine llama.cpp") == "the-engine-llamacpp"
    assert reference.github_anchor("A worker's `--draft_x`, too") == "a-workers---draft_x-too"
    for page in (PAGE, DEVELOPERS_PAGE):
        anchors = [reference.github_anchor(heading) for heading in re.findall(r"^#+ (.*)", page, re.M)]
        for link in re.findall(r"\]\(#(.*?)\)", page):
            assert anchors.count(link) == 1, link
