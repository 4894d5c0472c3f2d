"""`--prompts`: the forms in which people save conversations, and errors that name the line."""

import json

import pytest

from dspark.errors import UserError
from dspark.training.conversations import ConversationPrompt
from dspark.training.prompt_file import read_prompt_file
from dspark.training.request_file import read_request_file
from dspark.training.served_answers import ServedChats

pytestmark = pytest.mark.system

EXPECTED = [ConversationPrompt("Be brief.", ("Grüß\u2028dich\nda", "More")), ConversationPrompt("", ("Two",))]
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


def read_prompts(path):
    file = read_request_file(path, "--prompts")
    return sorted([*file.held_out, *file.others], key=lambda entry: (entry.line, len(entry.turns) < 2))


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
    assert read_prompts(saved(tmp_path, SAVED[way]("\n".join(texts)))) == [
        ConversationPrompt("", (text,)) for text in texts
    ]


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
        ({"question_id": 1, "turns": ["a", "b"]}, ("a", "b")),
        ({"prompt": "a", "input": "b", "model": "c"}, ("a",)),
    ],
)
def test_records(tmp_path, record, turns):
    assert read_prompts(saved(tmp_path, json.dumps(record), "p.jsonl")) == [ConversationPrompt("", turns)]


@pytest.mark.parametrize("way", SAVED)
@pytest.mark.parametrize(
    ("bad", "named"),
    [
        ('{"prompt": "b"', "no valid JSON"),
        ('{"prompt": "b', "no valid JSON"),
        ('{"messages": [', "no valid JSON"),
        ("INFO: the log was rotated", "no valid JSON"),
        ("[2026-01-04 10:00:00] restarted", "no valid JSON"),
        ("2026-01-04 10:00:00 restarted", "no valid JSON"),
        ('["b", "d', "no valid JSON"),
        ("{", "no valid JSON"),
        ("[", "no valid JSON"),
        ("\0\0\0", "no text in UTF-8"),
        pytest.param("9" * 5000, "is no conversation", id="long number"),
        ('{"query": "b"}', "it has the fields ['query']"),
        ('[{"role": "narrator", "content": "a"}]', "the role 'narrator'"),
        ('{"messages": [{"role": "user", "text": "a"}]}', 'a message of the user has no "content"'),
        ('{"messages": [{"role": "user", "content": 5}]}', "5 is no text"),
        ('{"messages": [7]}', "7 is no message"),
        ('{"model": "m", "messages": 7}', "messages: give"),
        ('{"input": [{"type": "item_reference"}]}', "input[0].type"),
        ('{"url": "/v1/embeddings", "body": {"input": "a"}}', "it is a request to /v1/embeddings"),
        ('{"conversations": []}', "the user says nothing"),
        ("7", "7 is no conversation"),
        pytest.param("[" * 100_000, "no valid JSON", id="deep"),
        ('{"id": 2, "prompt": null}', '"prompt" is null'),
    ],
)
def test_a_bad_line_is_named_and_costs_only_itself(tmp_path, bad, named, way):
    text = SAVED[way](f'{{"prompt": "a"}}\n{bad}\n{{"prompt": "c"}}')
    file = read_request_file(saved(tmp_path, text), "--prompts")
    assert {entry.turns for entry in (*file.held_out, *file.others)} == {("a",), ("c",)}
    (problem,) = file.findings.describe_problems()
    assert problem.startswith(f"line {5 if way == 'blank lines' else 2}: ")
    assert named in problem


def test_many_bad_lines_are_summed_up(tmp_path):
    file = read_request_file(saved(tmp_path, '{"query": 1}\n' * 50), "--prompts")
    assert file.findings.describe_problems()[10:] == ["and 40 more, from line 11 to line 50"]


@pytest.mark.parametrize(
    ("content", "named"),
    [
        ('[\n{"prompt": "a"}\n{"prompt": "b"}]', "line 3: no valid JSON"),
        ('[\n{"prompt": "a"},\n', "line 3: no valid JSON"),
        (b'[\n{"prompt": "caf\xe9"}]', "line 2: .* no text in UTF-8"),
        (b"a\ncaf\xe9", "line 2: .* save the text file as UTF-8"),
        ("a".encode("utf-16"), "UTF-16"),
        ("ab".encode("utf-16-le"), "UTF-16"),
        ("ab".encode("utf-16-be"), "UTF-16"),
        (b"a\r\n\0b", "line 2: the file has a NUL byte"),
        (b"a\nb\n\0\0\0\0", "line 3: the file has a NUL byte"),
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
    chats = ServedChats(written.tokenizer, written.source.config)
    assert read_prompt_file(file, chats, 100, seed=1).report == [
        "2 of 6 prompts are used; 1 repeated; 1 without a user's text; 1 longer than the target's context; "
        "1 longer than 100 tokens (--max-prompt; first in line 2)",
        "line 5: the user says nothing",
        "line 6: it is longer than the target's context",
        "too few prompts are used for the file's usual held-out ones, so this run holds out others, "
        "which `dspark bench spec --requests` does not know",
    ]
    for content in ("", "[]", '["a", "a"]'):
        with pytest.raises(UserError, match="at least two"):
            read_prompt_file(saved(tmp_path, content, "p.json"), chats, 100, seed=1)
    with pytest.raises(UserError, match=r"at least two.*\nline 1: no valid JSON"):
        read_prompt_file(saved(tmp_path, '{"prompt": "a'), chats, 100, seed=1)


def test_the_held_out_prompts_depend_on_nothing_but_what_the_file_asks(tmp_path, written):
    chats = ServedChats(written.tokenizer, written.source.config)
    questions = [f"question {number}" for number in range(45)]
    plain = saved(tmp_path, "\n".join(questions), "plain.txt")
    held_out = {entry.turns[0] for entry in read_request_file(plain, "--prompts").held_out}
    assert len(held_out) == 5
    # Each question opens two conversations here, and they come in another order.
    records = [{"turns": [question, more]} for more in ("Why?", "How?") for question in reversed(questions)]
    for path, seed in ((plain, 1), (plain, 2), (saved(tmp_path, lines(records), "turns.jsonl"), 3)):
        file = read_prompt_file(path, chats, 100, seed)
        asked = {True: set(), False: set()}
        for number in range(file.distinct):
            asked[file.is_held_out(number)].add(next(file.script(number, None)).messages[0]["content"])
        assert asked == {True: held_out, False: set(questions) - held_out}
