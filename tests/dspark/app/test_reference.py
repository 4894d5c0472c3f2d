"""The reference of commands is what their declarations say."""

import re
from pathlib import Path

import typer

from dspark.app import cli
from dspark.app.options import help_pages
from tests.dspark.app.offered import walk
from tests.lab import command_reference as reference

ROOT = Path(__file__).parents[3]
COMMANDS = typer.main.get_command(cli.app)
PAGE = reference.page(COMMANDS)


def test_the_page_is_up_to_date():
    assert (ROOT / "docs/reference/commands.md").read_text("utf-8") == PAGE, "run `make reference`"


def section(page, heading):
    return page.partition(f"### {heading}\n")[2].split("\n#")[0]


def options_named_for(command_name):
    """Return the options that a reader finds for a command: in its section, and in the groups that this names."""
    own_options, _, shared_options = section(PAGE, command_name).partition("\nShared options: ")
    named = set(re.findall(r"\[`(--[\w-]+)`\]", shared_options)) | set(re.findall(r"^- `(--[\w-]+)", own_options, re.M))
    for group, left_out in re.findall(r"\[([^`\]]+)\]\(#[\w-]+\)(?: \(without (.*?)\))?", shared_options):
        in_group = re.findall(r"^- `(--[\w-]+)", section(PAGE, group), re.M)
        named |= {flag for flag in in_group if f"`{flag}`" not in left_out}
    return named


def test_every_command_names_each_of_its_options_and_no_other():
    for path, command in walk(COMMANDS):
        if not hasattr(command, "commands") and not help_pages.is_for_developers(path):
            shown = {one.opts[0] for one in command.params if one.param_type_name == "option" and not one.hidden}
            assert options_named_for(f"dspark {' '.join(path)}") == shown, path


def test_a_shared_option_stands_once_with_its_aliases_and_each_command_s_default():
    (line,) = [line for line in PAGE.splitlines() if "`--max-num-seqs`" in line]
    assert line.startswith("- `--slots N` (1 to 256; default up to 8 as memory allows, up to 256 on the engine cuda, ")
    assert PAGE.count("`--speculative-draft-model-path`") == 1
    assert "[`--target`](#model-and-machine) (default `HuggingFaceTB/SmolLM2-360M" in section(PAGE, "dspark serve")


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
        "DSPARK_VLLM_METRICS",
        "DSPARK_WORKER_TELLS_PARENT",
    }
    sources = [file for folder in ("dspark", "proto", "spark", "workers") for file in (ROOT / folder).rglob("*.py")]
    read = {name for file in sources for name in re.findall(r'"(DSPARK_[A-Z_]+)"', file.read_text("utf-8"))}
    assert read - between_our_processes == {name for name in reference.VARIABLES if name.startswith("DSPARK_")}


def test_links_use_the_anchors_that_github_makes():
    assert reference.github_anchor("The engine llama.cpp") == "the-engine-llamacpp"
    assert reference.github_anchor("A worker's `--draft_x`, too") == "a-workers---draft_x-too"
    anchors = [reference.github_anchor(heading) for heading in re.findall(r"^#+ (.*)", PAGE, re.M)]
    for link in re.findall(r"\]\(#(.*?)\)", PAGE):
        assert anchors.count(link) == 1, link
