"""The format of a custom tool is enforced, validated or refused."""

import pytest

from tests.spark.http.answers import IGNORED, QUESTIONS, allows, call, last_prompt, rounds

EDITS = r"""start: "*** Edits" LF edit+ "*** Done" LF?
edit: "File: " /.+/ LF (("+" | "-") /.*/ LF)+
%import common.LF"""
NESTED = 'start: "(" start ")" | "x"'
ROUTES = ["chat/completions", "responses"]


def ask(endpoint, route, syntax, definition, text="", **fields):
    grammar = {"syntax": syntax, "definition": definition}
    if route == "responses":
        tool = {"type": "custom", "name": "edit", "format": {"type": "grammar", **grammar}}
    else:
        tool = {"type": "custom", "custom": {"name": "edit", "format": {"type": "grammar", "grammar": grammar}}}
    endpoint.engine.max_context = 4000
    endpoint.engine.script = rounds(call("edit", input=text))
    return endpoint.post(f"/v1/{route}", QUESTIONS[route] | {"tools": [tool]} | fields)


@pytest.mark.parametrize("route", ROUTES)
def test_a_grammar_without_recursion_is_enforced_while_generating(endpoint, route):
    valid = '*** Edits\nFile: a "b".py\n-\tc\\d\n+é\n*** Done'
    answer = ask(endpoint, route, "lark", EDITS, valid)
    assert (answer.status_code, answer.headers.get(IGNORED)) == (200, None)
    texts = (valid, valid + "\n", valid + "!", valid.replace("\n+", "\n"), "")
    assert [allows(endpoint, call("edit", input=text)) for text in texts] == [True, True, False, False, False]
    assert ("%import common.LF" in last_prompt(endpoint), "pattern" in last_prompt(endpoint)) == (True, False)


@pytest.mark.parametrize("route", ROUTES)
def test_a_recursive_grammar_validates_the_finished_call(endpoint, route):
    assert ask(endpoint, route, "lark", NESTED, "((x))").status_code == 200
    assert ask(endpoint, route, "lark", NESTED, "((x)").json()["error"]["code"] == "schema_violation"
    streamed = ask(endpoint, route, "lark", NESTED, "(x))", stream=True).text
    assert ("does not allow its input" in streamed, "(x))" in streamed) == (True, False)


@pytest.mark.parametrize(
    ("syntax", "definition"),
    [("lark", "start: missing"), ("lark", "start: /[/"), ("lark", ""), ("regex", "["), ("gbnf", "a"), ("lark", None)],
)
def test_a_format_that_cannot_be_read_is_refused_before_generating(endpoint, syntax, definition):
    earlier_count = len(endpoint.engine.requests)
    answer = ask(endpoint, "responses", syntax, definition)
    assert (answer.status_code, answer.json()["error"]["param"]) == (400, "tools[0].format")
    assert len(endpoint.engine.requests) == earlier_count
