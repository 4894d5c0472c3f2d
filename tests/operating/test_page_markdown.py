"""The page's Markdown without a browser: the tree that it makes, in Node, and the files that it needs."""

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from dspark_spark import ui
from dspark_spark.http.middleware import OPEN_PATHS
from tests.support.markdown_texts import BARE_CODE, DEEP, HOSTILE, TOUR, letters, random_text

FOLDER = Path(ui.__file__).parent
SCRIPT = """
import { readFileSync } from "node:fs";
const { parse } = await import(process.argv[1]);
const trees = JSON.parse(readFileSync(0, "utf8")).map(([text, drafted, step]) => {
  let [start, finished, open] = [0, [], []];
  for (let end = step; end < text.length + step; end += step) {
    const { blocks, done } = parse(text.slice(start, end), drafted.slice(start, end));
    finished.push(...blocks.slice(0, done.blocks));
    [start, open] = [start + done.characters, blocks.slice(done.blocks)];
  }
  return { tag: "div", own: { open: open.length }, children: [...finished, ...open] };
});
console.log(JSON.stringify(trees));
"""
TAGS = "p h1 h2 h3 h4 h5 h6 ul ol li blockquote hr table thead tbody tr th td strong em s u code span mark"
HARMLESS = {*TAGS.split(), "figure", "figcaption", "button", "pre"}
WHOLE = 10**6


def trees(*cases):
    """A case is a text, its flags, and the number of characters that come at a time."""
    if not shutil.which("node"):
        pytest.skip("node is not installed")
    command = ["node", "--input-type=module", "-e", SCRIPT, (FOLDER / "markdown.mjs").as_uri()]
    done = subprocess.run(command, input=json.dumps(cases), capture_output=True, encoding="utf-8", timeout=120)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def case(text, step=WHOLE):
    return text, "".join("01"[letter.isupper()] for letter in text), step


def texts(node, path=()):
    """Each text of a tree, with the tags above it."""
    for child in node["children"]:
        yield from [(child, path)] if isinstance(child, str) else texts(child, (*path, child["tag"]))


def elements(node):
    for child in node["children"]:
        if not isinstance(child, str):
            yield from (child, *elements(child))


def text_in(tree, tag=None):
    return "".join(text for text, path in texts(tree) if tag is None or tag in path)


def test_every_kind_of_block():
    (tree,) = trees(case(TOUR, 1))
    assert [block["tag"] for block in tree["children"]] == ["h2", "p", "table", "ol", "blockquote", "hr"]
    assert tree["own"]["open"] == 2, "the blocks above them are not parsed again"
    assert {tag: text_in(tree, tag) for tag in ("em", "s", "u", "th", "pre")} == {
        "em": "sorts",
        "s": "not this",
        "u": "the manual",
        "th": "NameTimeStable",
        "pre": "if a < b:\n    return a",
    }
    assert "the manual (https://example.org/a_b Sorting)." in text_in(tree)


def test_a_stream_ends_as_the_whole_text_would_with_every_letter_in_its_colour():
    sources = [random_text(seed) for seed in range(200)]
    made = trees(*(case(text, step) for step in (1, WHOLE) for text in sources))
    for text, streamed, whole in zip(sources, made[:200], made[200:], strict=True):
        assert streamed["children"] == whole["children"], text
        assert letters(text_in(whole)) == letters(text), text
        assert letters(text_in(whole, "mark")) == "".join(filter(str.isupper, letters(text))), text


def test_of_equal_words_only_the_draft_is_marked():
    forms = ["x{}", "**x {}**", "`x` `{}`", "```x\nx\n{}\n```", "|x|x|\n|-|-|\n|x|{}|", "- x\n  > {}", "[x]({})"]
    made = trees(*((form.format("x"), ("0" * form.index("{") + "1").ljust(len(form), "0"), WHOLE) for form in forms))
    for form, tree in zip(forms, made, strict=True):
        marks = ["mark" in path for text, path in texts(tree) for letter in text if letter == "x"]
        assert marks == [False] * form.count("x") + [True], form


def test_code_without_fences_keeps_its_indentation_and_its_operators():
    made = trees(case(BARE_CODE, 1), case("- `a\n  b`\n  c\n    d", 1))
    assert [text_in(tree) for tree in made] == [BARE_CODE, "a b\nc\n  d"]


def test_hostile_text_stays_text_and_none_is_dropped():
    hostile, *deep = made = trees(*map(case, (HOSTILE, *DEEP.values())))
    found = [one for tree in made for one in elements(tree)]
    assert {one["tag"] for one in found} <= HARMLESS
    assert {name for one in found for name in one["own"]} <= {"className", "ariaLabel", "value"}
    for kept in ("<script>", "javascript:", "<b> <script> &amp;", "surplus", *(f"/fetched/{n}" for n in range(1, 10))):
        assert kept in text_in(hostile)
    for tree in deep:
        assert "bottom" in text_in(tree)
        assert max(len(path) for _, path in texts(tree)) < 32


def test_what_the_page_imports_is_served_without_a_key_and_ships():
    imports = (re.findall(r'^import .* "\./(.*)";', path.read_text("utf-8"), re.M) for path in FOLDER.glob("*.*js"))
    names = {name for found in imports for name in found}
    assert len(names) >= 3
    assert {f"/ui/{name}" for name in names} <= ui.FILES.keys() <= OPEN_PATHS
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text("utf-8"))
    patterns = project["tool"]["setuptools"]["package-data"]["dspark_spark.ui"]
    needed = {FOLDER / name for name, _ in ui.FILES.values()} | {FOLDER / "markdown-it" / "LICENSE"}
    assert needed <= {path for pattern in patterns for path in FOLDER.glob(pattern)}


def test_the_parsers_note_names_its_version():
    note, script = (
        (FOLDER / "markdown-it" / name).read_text("utf-8") for name in ("README.md", "markdown-it.esm.min.mjs")
    )
    assert note.split()[1:3] == script.split()[1:3]
