"""The commands that the documents print, in whatever kind of fenced block."""

import re
import shlex
import textwrap
from functools import cache

from tests.support.processes import ROOT

DOCUMENTS = [
    *(ROOT / name for name in ("README.md", "CONTRIBUTING.md", "SECURITY.md", "tests/README.md", "tests/TOOLS.md")),
    *sorted((ROOT / "tests/reports").glob("*.md")),
    *sorted((ROOT / "docs").rglob("*.md")),
]
FURTHER_DOCUMENTS = [ROOT / "CHANGELOG.md", ROOT / "proto" / "SPEC.md"]
SHELLS = {"sh", "bash", "zsh", "shell", "console"}
OURS = r"(\.venv/bin/)?(dspark|make|python3?|pip|pytest)( |$)"
OTHERS = r"(\$|aiperf|cd|cp|curl|docker|git|kubectl|llama-server|mv|openssl|scp|ssh|st|sudo|vllm|\S+\.sh) "
"""A block of another fence holds commands if a line begins with one of these programs."""


def is_whole(command):
    try:
        words = shlex.split(command)
    except ValueError:  # within quotes, or after a backslash
        return False
    return words.count("do") == words.count("done")


def commands_of(block):
    """Return the commands in a code block.

    If the block has `$` prompts, its other lines are output. A block without any of our programs is one script.
    """
    found = []
    begun = ""
    has_prompts = re.search(r"^\$ ", block, re.M)
    for line in block.splitlines():
        if begun or line.startswith("$ ") or not has_prompts:
            begun += re.sub(r"(^|\s+)# .*", "", line.removeprefix("$ "))
            if is_whole(begun):
                found.append(re.sub(" +", " ", begun).strip())
                begun = ""
            else:
                begun = begun.removesuffix("\\") if begun.endswith("\\") else f"{begun}\n"
    assert not begun, f"it does not end: {begun}"
    found = list(filter(None, found))
    return found if any(re.match(OURS, command) for command in found) else ["\n".join(found)]


def commands_in(text):
    for fence, indented in re.findall(r"^ *```(\w*)\n(.*?)^ *```", text, re.S | re.M):
        block = textwrap.dedent(indented)
        if fence in SHELLS or re.search(f"^({OURS}|{OTHERS})", block, re.M):
            yield from commands_of(block)


@cache
def printed():
    """Return each command once, with the name of a page that prints it."""
    pages = (*DOCUMENTS, *FURTHER_DOCUMENTS)
    return {command: page.name for page in pages for command in commands_in(page.read_text("utf-8"))}
