"""`--prompts`: the forms in which people save conversations, and errors that name the line."""

import json

import pytest

from dspark.errors import UserError
from dspark.training.prompt_file import Prompt, PromptFile, read_prompts

pytestmark = pytest.mark.system

EXPECTED = [Prompt("Be brief.", ("Grüß\u2028dich\nda", "More")), Prompt("", ("Two",))]
SAID = [
    [("system", "Be brief."), ("user", "Grüß\u2028dich\nda"), ("assistant", "Hi"), ("user", "More")],
    [("user", "Two")],
]
MESSAGES = [[{"role": role, "content": text} for role, text in said] for said in SAID]
NAMES = {"system": "system", "user": "human", "assistant": "gpt"}
SHAREGPT = [{"id": 1, "conversations": [{"from": NAMES[role], "value": text} for role, text in said]} for said in SAID]
SAVED = {
    "plain": lambda text: text,
    "windows": lambda text: "\ufeff" + text.replace("\n", "\r\n") + "\r\n",
    "blank lines": lambda text: "\n \n" + text.replace("\n", " \n\n") + "\n\n",
}


def lines(records):
    return "\n".join(json.dumps(record, ensure_ascii=False) for record in records)


def saved(tmp_path, content, name="prompts"):
    (tmp_path / name).write_bytes(content if isinstance(content, bytes) else content.encode())
    return tmp_path / name


@pytest.mark.parametrize("way", SAVED)
@pytest.mark.parametrize(
    "text",
    [
        lines(MESSAGES),
        lines({"messages": messages} for messages in MESSAGES),
        lines(SHAREGPT),
        json.dumps(SHAREGPT),
        json.dumps(SHAREGPT, indent=2),
        json.dumps(MESSAGES, indent=1),
    ],
    ids=range(6),
)
def test_conversations(tmp_path, text, way):
    assert read_prompts(saved(tmp_path, SAVED[way](text))) == EXPECTED


@pytest.mark.parametrize("way", SAVED)
def test_lines_of_text(tmp_path, way):
    texts = ["[urgent] Help", "# What is C#?", '{"a": 1} is what?']
    assert read_prompts(saved(tmp_path, SAVED[way]("\n".join(texts)))) == [Prompt("", (text,)) for text in texts]


@pytest.mark.parametrize(
    ("record", "turns"),
    [
        ("a", ("a",)),
        ({"prompt": "a \ud83d"}, ("a ?",)),
        ({"instruction": "a", "input": "b", "output": "c"}, ("a\n\nb",)),
        ([{"role": "user", "content": [{"type": "image_url"}, {"type": "text", "text": "a"}]}], ("a",)),
        (
            [{"from": "gpt", "value": "x"}, {"from": "Human", "value": "a"}, {"from": "human", "value": "b"}],
            ("a\n\nb",),
        ),
        ([MESSAGES[1][0], {"role": "assistant"}, {"role": "tool", "content": "x"}, MESSAGES[1][0]], ("Two",)),
        ({"conversations": []}, ()),
    ],
)
def test_records(tmp_path, record, turns):
    assert read_prompts(saved(tmp_path, json.dumps(record), "p.jsonl")) == [Prompt("", turns)]


@pytest.mark.parametrize(
    ("content", "named"),
    [
        ('{"prompt": "a"}\n\n{"prompt": "b"\n{"prompt": "c"}', "line 3: no valid JSON"),
        ('{"prompt": "a"}\r\n{"prompt": "b', "line 2: no valid JSON"),
        ('[\n{"prompt": "a"}\n{"prompt": "b"}]', "line 3: no valid JSON"),
        ('[\n{"prompt": "a"},\n', "line 3: no valid JSON"),
        ('[\n{"prompt": "a"},\n{"query": "b"}]', r"line 3: it has the fields \['query'\]"),
        ('{"prompt": "a"}\n[{"role": "narrator", "content": "a"}]', "line 2: the role 'narrator'"),
        ('{"messages": [{"role": "user", "text": "a"}]}', 'line 1: .* no "content"'),
        ('{"messages": [{"role": "user", "content": 5}]}', "line 1: 5 is no text"),
        ('{"messages": [7]}', "line 1: 7 is no message"),
        ('{"prompt": "a"}\n7', "line 2: 7 is no conversation"),
        pytest.param("[" * 100_000, "line 1: no valid JSON", id="deep"),
        (b"a\ncaf\xe9", "line 2: .* save the text file as UTF-8"),
        ("a".encode("utf-16"), "UTF-16"),
        ("ab".encode("utf-16-le"), "UTF-16"),
        ("ab".encode("utf-16-be"), "UTF-16"),
        (b"a\r\n\0b", "line 2: the file has a NUL byte"),
        (b"a\nb\n\0\0\0\0", "line 3: the file has a NUL byte"),
        ('{"prompt": "a"}\n{"id": 2, "prompt": null}', 'line 2: "prompt" is null'),
    ],
)
def test_errors_name_the_line(tmp_path, content, named):
    with pytest.raises(UserError, match=f"--prompts .*prompts: .*{named}"):
        read_prompts(saved(tmp_path, content))


@pytest.mark.parametrize(("name", "named"), [("none.txt", "No such file"), ("p.csv", r"\.csv is not read")])
def test_files_that_cannot_be_read(tmp_path, name, named):
    with pytest.raises(UserError, match=named):
        read_prompts(tmp_path / name)


def test_what_is_left_out_is_counted(tmp_path, written):
    file = saved(tmp_path, lines([{"prompt": text} for text in ("a", "x" * 98, "b", "a", " ", "y" * 10**5)]))
    assert PromptFile(file, written.tokenizer, 100, seed=1).summary == (
        "2 of 6 prompts are used; 2 longer than 100 tokens (--max-prompt; first in line 2); "
        "1 without a user's text; 1 repeated"
    )
    for content in ("", "[]", '["a", "a"]'):
        with pytest.raises(UserError, match="at least two"):
            PromptFile(saved(tmp_path, content, "p.json"), written.tokenizer, 100, seed=1)
