"""The terminal and the page show the same for each example of `tests/support/markdown_examples.toml`."""

import random
import tomllib
from itertools import groupby
from pathlib import Path

import pytest
from rich.console import Console

from dspark.app.chat.markdown import MarkdownLayout
from tests.e2e.page.node import run_script

EXAMPLES = tomllib.loads((Path(__file__).parents[2] / "support" / "markdown_examples.toml").read_text("utf-8"))
SCRIPT = """
import { parse } from "./markdown.mjs";
console.log(JSON.stringify(cases.map((text) => parse(text, "0".repeat(text.length)).blocks)));
"""
TERMINAL_STYLES = {"bold": "b", "italic": "i", "strike": "s", "underline": "u"}
PAGE_STYLES = {"strong": "b", "em": "i", "s": "s", "u": "u"}


def with_tags(pieces):
    """Join pieces of text, each with the set of its tags, in the notation of the examples."""
    joined = ""
    for tags, group in groupby(pieces, lambda piece: sorted(piece[1])):
        text = "".join(text for text, _ in group)
        joined += "".join(f"<{tag}>" for tag in tags) + text + "".join(f"</{tag}>" for tag in reversed(tags))
    return joined


class Terminal:
    def lay_out(self, text):
        return MarkdownLayout(text, bytes(len(text)), Console(), 300).lines

    def show(self, texts):
        def pieces(line):
            for text, style, _ in line:
                yield text, {tag for name, tag in TERMINAL_STYLES.items() if getattr(style, name, None)}

        return ["\n".join(with_tags(pieces(line)) for line in self.lay_out(text)) for text in texts]

    def show_tables(self, texts):
        tables = (["".join(part.text for part in line) for line in self.lay_out(text)] for text in texts)
        return [[[cell.strip() for cell in row.split("│")[1:-1]] for row in rows if "│" in row] for rows in tables]


class Page:
    def pieces(self, nodes, tags=frozenset()):
        for node in nodes:
            if isinstance(node, str):
                yield node, tags
            elif "job" in node:
                yield node["job"]["source"], {*tags, "formula"}
            else:
                style = PAGE_STYLES.get(node["tag"])
                yield from self.pieces(node["children"], {*tags, style} if style else tags)

    def show(self, texts):
        return [with_tags(self.pieces(blocks)) for blocks in run_script(SCRIPT, texts)]

    def show_tables(self, texts):
        def cells(row):
            return ["".join(text for text, _ in self.pieces([cell])) for cell in row["children"]]

        tables = (blocks[0] for blocks in run_script(SCRIPT, texts))
        return [[cells(row) for part in table["children"] for row in part["children"]] for table in tables]


both_renderers = pytest.mark.parametrize("renderer", [Terminal(), Page()], ids=["terminal", "page"])


@both_renderers
def test_paths_patterns_and_code_are_shown_as_written(renderer):
    texts = [text for kind in EXAMPLES["as_written"].values() for text in kind]
    assert [shown for text, shown in zip(texts, renderer.show(texts), strict=True) if shown != text] == []


@both_renderers
def test_markup_gets_its_style(renderer):
    expected = dict(pair for kind in EXAMPLES["styled"].values() for pair in kind)
    assert dict(zip(expected, renderer.show(list(expected)), strict=True)) == expected


def test_only_the_page_typesets_a_formula():
    formulas = EXAMPLES["formulas"]
    assert Page().show(formulas) == [f"<formula>{formula}</formula>" for formula in formulas]
    assert Terminal().show(formulas) == formulas


@both_renderers
def test_a_row_is_split_only_at_its_borders(renderer):
    tables = []
    for row in EXAMPLES["rows"]:
        line = f"| {' | '.join(row['cells'])} |"
        tables.append(f"{line}\n{'|---' * len(row['cells'])}|\n{line}")
    assert renderer.show_tables(tables) == [[row.get("shown", row["cells"])] * 2 for row in EXAMPLES["rows"]]


def test_both_agree_on_random_signs():
    """Formulas are left out, because only the page typesets them."""
    draw = random.Random(0)
    signs = [
        *"****__\\\\   ()./:\"',^+%#-<>!=2Aa长éπ字。「」",
        "**",
        "**",
        "~~",
        "args",
        "kwargs",
        " int",
        "C:",
        "a[",
        "](a.b)",
    ]
    texts = ["x " + "".join(draw.choices(signs, k=14)).replace("\\(", "(") + " x" for _ in range(1500)]
    shown = zip(texts, Terminal().show(texts), Page().show(texts), strict=True)
    assert [(text, terminal, page) for text, terminal, page in shown if terminal != page] == []
