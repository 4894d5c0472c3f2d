"""The documents as text: their paths and links lead somewhere, and none of their commands escapes the tests."""

import re
from pathlib import Path

import pytest
import typer

from dspark.app.cli import app
from tests.e2e.manual.blocks import DOCUMENTS, FURTHER_DOCUMENTS, commands_in, printed
from tests.e2e.manual.examples import check_command_parses
from tests.e2e.manual.runs import NOT_RUN, RUN, commands_for, expensive_commands, pattern_of
from tests.support.processes import ROOT


def test_commands_are_found_in_every_kind_of_block() -> None:
    text = """
```console
$ dspark plan \\
    --depth 3  # a comment
dspark's answer
```
1. A step:

   ```text
   make ci
   dspark serve --speculative-config '{
     "model": "x"}'
   ```
```
dspark: an error
```
```bash
unheard-of
```
"""
    serve = """dspark serve --speculative-config '{\n "model": "x"}'"""
    assert list(commands_in(text)) == ["dspark plan --depth 3", "make ci", serve, "unheard-of"]


def test_every_command_is_run_or_listed_with_a_reason() -> None:
    assert {command: page for command, page in printed().items() if not pattern_of(command)} == {}, "see runs.py"


def test_no_check_and_no_reason_is_left_over() -> None:
    assert (NOT_RUN | RUN).keys() - set(map(pattern_of, printed())) == set()
    named = re.findall(r"tests/\S+\.py", " ".join(NOT_RUN.values()))
    assert [file for file in named if not (ROOT / file).is_file()] == []


@pytest.fixture(scope="module")
def dspark():
    return typer.main.get_command(app)


@pytest.mark.parametrize("command", [*commands_for(NOT_RUN), *expensive_commands()])
def test_a_command_that_ci_does_not_run_parses(command, dspark, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    check_command_parses(command, dspark)


def anchors_of(page: Path) -> list[str]:
    """Return the anchors of the page's headings, as GitHub makes them, and of the glossary's terms."""
    text = page.read_text("utf-8")
    headings = [re.sub(r"[^\w -]", "", name).lower().replace(" ", "-") for name in re.findall(r"^#+ (.*)", text, re.M)]
    return headings + re.findall(r'<a id="([\w-]+)">', text)


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda path: str(path.relative_to(ROOT)))
def test_source_paths_and_linked_headings_exist(document: Path) -> None:
    text = document.read_text("utf-8")
    paths = re.findall(r"`((?:dspark\w*|proto|workers|spark|tests|deploy|docs)/[\w./*-]*)`", text)
    assert [path for path in paths if not any(ROOT.glob(path))] == []
    for page, anchor in re.findall(r"\]\(([\w./-]*)#([^)]+)\)", text):
        assert anchor in anchors_of(document.parent / (page or document.name))


def test_the_index_links_to_every_page() -> None:
    index = ROOT / "docs" / "index.md"
    links = re.findall(r"\]\((.+?)\)", index.read_text("utf-8"))
    linked_pages = {(index.parent / link).resolve() for link in links}
    assert {*DOCUMENTS, *FURTHER_DOCUMENTS} - linked_pages == {index}
    assert "(docs/index.md)" in (ROOT / "README.md").read_text("utf-8")


def test_pages_that_the_source_names_exist() -> None:
    """Error messages and docstrings send readers to pages and headings, which a move of a section would break."""
    sources = [path for folder in ("dspark", "proto", "spark", "workers") for path in (ROOT / folder).rglob("*.py")]
    text = "\n".join(source.read_text("utf-8") for source in sources)
    references = re.findall(r"(docs/\w+/[\w-]+\.md)(?:#([\w-]+))?", text)
    assert references
    for page, anchor in references:
        assert (ROOT / page).is_file()
        assert not anchor or anchor in anchors_of(ROOT / page)


def test_no_example_teaches_the_form_of_chat_for_old_scripts() -> None:
    assert [command for command in printed() if re.search(r"dspark chat .*--prompt", command)] == []
