"""The tree that the page makes of Markdown and LaTeX, in Node."""

import random

from tests.e2e.page.node import run_script
from tests.support.markdown_texts import BARE_CODE, DEEP, HOSTILE, TOUR, letters, random_text

SCRIPT = """
import { parse } from "./markdown.mjs";
const trees = cases.map(([text, drafted, step]) => {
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
    return run_script(SCRIPT, cases)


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
    assert {name for one in found for name in one["own"]} <= {"className", "ariaLabel", "value", "dir"}
    for kept in (
        "<script>",
        "javascript:",
        "&lt;b&gt; &#60;script&#62; &amp;amp;",
        "surplus",
        *(f"/fetched/{n}" for n in range(1, 10)),
    ):
        assert kept in text_in(hostile)
    for tree in deep:
        assert "bottom" in text_in(tree)
        assert max(len(path) for _, path in texts(tree)) < 32


def formulas_in(tree):
    return [one["job"]["latex"].strip() for one in elements(tree) if "job" in one]


def test_formulas_keep_every_character():
    matrix = "\\begin{pmatrix}\n1 & 2 \\\\[2pt]\n- 3 & 4\n\\end{pmatrix}"
    expected = {
        r"So \(S = \{1, 2\}\) and $3\,000$.": [r"S = \{1, 2\}", r"3\,000"],
        r"**$a *b* c$**, $ x $, the $n$th, ($2x + 1$) and $5$": ["a *b* c", "x", "n", "2x + 1", "5"],
        r"It costs $5, so $x = \$5$.": [r"x = \$5"],
        "$ax + by + c$ on $ AB $": ["ax + by + c", "AB"],
        "Thus $$\na\n=\nb\n+ c\n$$\n- item": ["a\n=\nb\n+ c"],
        "1. Step\n   \\[\n   a\n   - b\n   \\]\n2. Next": ["a\n- b"],
        "> $$\n> a\n> - b\n> $$": ["a\n- b"],
        "| $a_1$ |\n|-|\n| 其中$b$是 |": ["a_1", "b"],
        "Thus\n\n$$\na\n\n- b\n\n\n= c\n\nd\ne\n$$\n\nend": ["a\n\n- b\n\n\n= c\n\nd\ne"],
        "1. Step\n   \\[\n   a\n\n   b\n   \\]": ["a\n\nb"],
        "It is $$ here\n\nand = $$ there": [],
        matrix: [matrix],
        f"\\[\n{matrix}\n\\]": [matrix],
        "`$a$` and `\\(b\\)`\n```\n$$c$$\n```": [],
    }
    made = trees(*(case(text, 1) for text in expected))
    assert dict(zip(expected, map(formulas_in, made), strict=True)) == expected


def test_prices_variables_and_unfinished_formulas_stay_as_written():
    sources = [
        "From $5 to $10, or $20,000-$30,000.",
        "$5 + $3 = $8",
        "5$ or 6$, and 5 $ + 6 $ = 11 $",
        "$ 5 - $ 10",
        "It is $5 (in US$).",
        "Cheap ($), fair ($$) or dear ($$$), from $$ to $$.",
        "$HOME/$USER and ${a}_${b} and $(a)$(b)",
        r"About 3\,000, since \(S = \{1, \\",
    ]
    assert [text_in(tree) for tree in trees(*map(case, sources))] == sources
    (prices,) = trees(case("- Luigi: $$\n- Wok: $$"))
    assert len(prices["children"][0]["children"]) == 2


def test_a_stream_with_formulas_ends_as_the_whole_text_would_and_loses_no_letter():
    draw = random.Random(0)
    pieces = ["$", "$$", "\\[", "\\]", "\\(", "\\)", "a", "B", " ", "\n", "\n", "\n- ", "\n> ", "\n=\n", "\n```\n"]
    pieces += ["\n$$\n", "\n\n"]
    sources = ["".join(draw.choices(pieces, k=30)) for _ in range(200)]
    made = trees(*(case(text, step) for step in (1, WHOLE) for text in sources))
    for text, streamed, whole in zip(sources, made[:200], made[200:], strict=True):
        assert streamed["children"] == whole["children"], text
        assert sorted(letters(text_in(whole) + "".join(formulas_in(whole)))) == sorted(letters(text)), text
