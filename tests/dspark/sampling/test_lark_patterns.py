"""A Lark grammar's pattern allows the texts that llguidance allows for the grammar itself."""

import itertools
import json
import re

import pytest

from dspark.sampling.grammar import GrammarSpec
from dspark.sampling.grammar_check import accepts
from dspark.sampling.schemas.lark_patterns import to_pattern

TEXTS = ["".join(letters) for size in range(4) for letters in itertools.product('aAb1."\n', repeat=size)]


@pytest.mark.parametrize(
    "grammar",
    [
        'start: "a" | "b." "1"?',
        'start: (x | ".")+ ["\\""] // a comment\nx: "a"i -> alias\n  | "b"',
        'start: "a"~2..3 | "b"{2} | "."{,2} "1"',
        '?start: ITEM LF? # a comment\nITEM: "a".."c" INT*\n%import common.LF\n%import common.INT',
        'start: "a" /[^a"]|b\\./ | /a/i "\\n" |',
    ],
)
def test_a_pattern_says_what_its_grammar_says(grammar):
    pattern = re.compile(to_pattern(grammar))
    allowed = [text for text in TEXTS if pattern.fullmatch(text)]
    assert len(allowed) > 2
    assert allowed == [text for text in TEXTS if accepts(GrammarSpec("lark", grammar), 0, [text.encode()])]


@pytest.mark.parametrize("regex", [r"\w+", r"\W", r"[\w-]", r"[^\w]", r"\d", r"\D", r"\\w"])
def test_classes_cover_unicode_in_the_enforced_pattern_too(regex):
    grammar = f"start: /{regex}/"
    schema = json.dumps({"type": "string", "pattern": f"^{to_pattern(grammar)}$"})
    for text in ("a", "é", "中文", "-", "1", "\u0661", "\\w"):
        is_allowed = accepts(
            GrammarSpec("lark", f"start: %json {schema}"), 0, [json.dumps(text, ensure_ascii=False).encode()]
        )
        assert is_allowed == accepts(GrammarSpec("lark", grammar), 0, [text.encode()]), text


@pytest.mark.parametrize(
    "grammar",
    [
        'start: "(" start ")" | "a"',
        'start: "a" "b"\n%ignore " "',
        "start: x\nx[lazy]: /.*a/",
        'start: ("a"',
        'start: "a"+?',
        "start: missing",
        "start: " + "(" * 5000,
        "start: r0\n" + "".join(f"r{n}: r{n + 1} r{n + 1}\n" for n in range(40)) + 'r40: "a"',
    ],
    ids=lambda grammar: grammar[:20],
)
def test_other_grammars_have_no_pattern(grammar):
    assert to_pattern(grammar) is None
