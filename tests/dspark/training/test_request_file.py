"""Reading a real log: what is held out, what a bad line costs, other routes, and answers that the log has appended."""

import json

import pytest

from dspark.errors import UserError
from dspark.training.api_requests import CHAT, MESSAGES, RESPONSES, find_request
from dspark.training.request_file import distinct_first_requests, read_records_as_in_0_8, read_request_file

QUESTION = {"role": "user", "content": "Hi"}
ANSWER = {"role": "assistant", "content": "Hello."}
TWINS = {
    "null fields": lambda text: ask(text, stop=None, tools=None, frequency_penalty=0),
    "parts": lambda text: ask([{"type": "text", "text": word} for word in text.split()]),
    "Responses": lambda text: {"model": "m", "input": text},
    "Anthropic": lambda text: {"url": MESSAGES, "body": ask(text, max_tokens=5)},
    "data set": lambda text: {"turns": [text, "Why?"]},
}


def ask(content, **fields):
    return {"model": "m", "messages": [{"role": "user", "content": content}], **fields}


def questions(count):
    return [ask(f"Question {number}") for number in range(count)]


def chat(texts, system="Be brief."):
    """Return a conversation as a server logs it: a request for each turn, with a system prompt that changes."""
    requests = []
    history = []
    for turn, text in enumerate(texts):
        history = [*history, {"role": "user", "content": text}]
        requests.append({"model": "m", "messages": [{"role": "system", "content": f"{system} {turn}"}, *history]})
        history = [*history, ANSWER]
    return requests


def write(folder, records, name="log.jsonl"):
    """Write each record as a line. Strings and bytes are written as they are."""
    lines = [record if isinstance(record, str | bytes) else json.dumps(record) for record in records]
    (folder / name).write_bytes(b"\n".join(line if isinstance(line, bytes) else line.encode() for line in lines))
    return folder / name


def read(folder, records, name="log.jsonl"):
    return read_request_file(write(folder, records, name), "--prompts")


def lines_of(entries):
    return sorted(entry.line for entry in entries)


def used_lines(file):
    return lines_of([*file.held_out, *file.others])


def groups_of(entries, lines_per_group):
    return {(entry.line - 1) // lines_per_group for entry in entries}


@pytest.mark.parametrize("count", [5, 50])
@pytest.mark.parametrize("twin", TWINS)
def test_a_question_is_held_out_in_all_its_spellings_and_measured_once(tmp_path, twin, count):
    texts = [f"Question {number}" for number in range(count)]
    file = read(tmp_path, [record for text in texts for record in (ask(text), TWINS[twin](text))])
    assert len(file.held_out) == max(2, count // 5)
    assert not groups_of(file.held_out, 2) & groups_of(file.others, 2)
    assert len(distinct_first_requests(file.held_out)) == len(file.held_out) // 2


def test_twins_stay_together_in_the_smallest_file(tmp_path):
    file = read(tmp_path, [ask("a"), ask("a", stop=None), ask("b"), ask("b", stop=None)])
    assert lines_of(file.held_out) in ([1, 2], [3, 4])


@pytest.mark.parametrize(("chat_count", "held_count"), [(5, 4), (30, 12), (250, 80)])
def test_conversations_are_held_out_whole(tmp_path, chat_count, held_count):
    records = [one for number in range(chat_count) for one in chat([f"Task {number}", "Why?", "How?", "Thanks."])]
    file = read(tmp_path, records)
    assert len(file.held_out) == held_count
    assert not groups_of(file.held_out, 4) & groups_of(file.others, 4)
    assert file.findings.describe_problems() == []
    assert read(tmp_path, records[::-1]).held_out == file.held_out


def test_tasks_that_follow_the_same_first_turn_are_conversations_of_their_own(tmp_path):
    records = [one for number in range(40) for one in chat(["Rules.", f"Task {number}", "Why?", "How?"])[1:]]
    file = read(tmp_path, records)
    assert len(file.held_out) == 12
    assert not groups_of(file.held_out, 3) & groups_of(file.others, 3)
    assert "12 of the held-out requests share their first turns" in file.findings.describe_problems()[0]


def test_the_system_prompt_divides_requests_that_all_ask_the_same(tmp_path):
    file = read(tmp_path, [chat(["Summarise it."], f"Document {number}")[0] for number in range(50)])
    assert len(distinct_first_requests(file.held_out)) == 5
    assert file.findings.describe_problems() == []


def test_a_follow_up_stays_with_its_system_prompt(tmp_path):
    records = [chat(["Summarise it."], f"Document {number}")[0] for number in range(50)]
    follow_ups = [{**one, "messages": [*one["messages"], ANSWER, QUESTION]} for one in records[:40]]
    file = read(tmp_path, [*records, *follow_ups])
    held_lines = lines_of(file.held_out)
    assert len(held_lines) >= 9
    assert [line + 50 for line in held_lines if line <= 40] == [line for line in held_lines if line > 50]
    assert file.findings.describe_problems() == []


@pytest.mark.parametrize(("turn_count", "held_lines"), [(2, [2]), (20, [17, 18, 19, 20])])
def test_of_a_single_conversation_the_last_turns_are_held_out(tmp_path, turn_count, held_lines):
    file = read(tmp_path, chat(["Go on."] * turn_count))
    assert lines_of(file.held_out) == held_lines
    assert "a single conversation" in file.findings.describe_problems()[0]


def test_one_text_with_many_options_is_usable_with_a_warning(tmp_path):
    file = read(tmp_path, [ask("Hi", stop=str(number)) for number in range(20)])
    assert len(file.held_out) == 2
    assert "the same text as others" in file.findings.describe_problems()[0]


@pytest.mark.parametrize("name", ["log.jsonl", "requests.log"])
@pytest.mark.parametrize(
    "bad", ["starting proxy", 'ent": "x"}]}', '{"prompt": "日本'.encode()[:-1], b'"caf\xe9"', b"\0"]
)
def test_bad_lines_count_once_each_wherever_they_stand(tmp_path, bad, name):
    first, *others = questions(5)
    indented = [" " + json.dumps(record) for record in others]
    file = read(tmp_path, [bad, first, bad, bad, '"A string"', *indented, bad], name)
    assert used_lines(file) == [2, 5, 6, 7, 8, 9]
    assert [line for line, _ in file.findings.problems] == [1, 3, 4, 10]
    assert file.record_count == 10


def test_any_number_of_lines_may_be_bad(tmp_path):
    file = read(tmp_path, [*['{"messages": [{"role": "user", "content": "cut'] * 3000, *questions(2)])
    assert used_lines(file) == [3001, 3002]
    assert file.findings.describe_counts() == "; 3,000 unreadable"


def test_a_number_of_thousands_of_digits_costs_at_most_its_record(tmp_path):
    number = "9" * 5000
    file = read(tmp_path, [f'{{"prompt": "a", "id": {number}}}', f'{{"input": "b", "seed": {number}}}', ask("c")])
    assert used_lines(file) == [1, 3]
    assert file.findings.describe_problems()[0].startswith("line 2: seed")


def test_no_line_of_a_broken_indented_record_becomes_a_prompt(tmp_path):
    text = "\n".join(json.dumps(ask(f"Question {number}", stop=["END"]), indent=2) for number in range(4))
    for broken in (text[30:], text.replace("Question 2", "Question\n2")):
        with pytest.raises(UserError, match=r"line \d+: no valid JSON"):
            read(tmp_path, [broken])
    assert len(used_lines(read(tmp_path, [text]))) == 4


def test_a_prompt_for_another_route_is_read_as_in_earlier_releases_and_named(tmp_path):
    file = read(tmp_path, [{"url": "/v1/images/generations", "prompt": "a cat"}])
    assert used_lines(file) == [1]
    assert "line 1: it is a request to /v1/images/generations" in file.findings.describe_problems()[0]


def test_json_lines_in_utf_16_are_refused_with_the_remedy(tmp_path):
    with pytest.raises(UserError, match="UTF-16: save it as UTF-8"):
        read(tmp_path, ['{"prompt": "a"}\r\n{"prompt": "b"}\r\n'.encode("utf-16")])


@pytest.mark.parametrize(
    "records",
    [
        ["What is JSON?", "Is this JSON?", "And this?", *questions(2)],
        [f"10:00:00 INFO {json.dumps(record)}" for record in questions(3)],
        ["Is this JSON?", ask("a")],
    ],
    ids=["mostly text", "prefixed", "one record"],
)
def test_plain_text_that_holds_records_is_read_with_a_warning(tmp_path, records):
    file = read(tmp_path, records, "requests.log")
    assert len(used_lines(file)) == len(records)
    assert "seem to hold JSON records" in file.findings.describe_problems()[0]


def test_a_run_of_0_8_still_reads_a_log_with_a_banner_as_text(tmp_path):
    lines = ["starting proxy", *map(json.dumps, questions(3))]
    assert list(read_records_as_in_0_8(write(tmp_path, lines, "requests.log"), "--prompts")) == [*enumerate(lines, 1)]


@pytest.mark.parametrize(
    ("record", "named"),
    [
        ({"url": "/v1/embeddings", "model": "e", "input": "a"}, "/v1/embeddings"),
        ({"path": "/v1/embeddings", "request": {"model": "e", "input": "a"}}, "/v1/embeddings"),
        ({"endpoint": "POST /v1/messages/count_tokens", "body": ask("a")}, "count_tokens"),
        ({"model": "e", "input": "a", "encoding_format": "float"}, "encoding_format"),
        ({"model": "s", "input": "a", "voice": "alloy"}, "voice"),
        ({"model": "text-embedding-3-small", "input": "a"}, "text-embedding-3-small"),
        ({"model": "omni-moderation-latest", "input": "a"}, "moderation"),
    ],
)
def test_requests_to_other_routes_are_named_and_left_out(tmp_path, record, named):
    file = read(tmp_path, [record])
    assert used_lines(file) == []
    assert named in file.findings.describe_problems()[0]


@pytest.mark.parametrize(
    ("record", "path"),
    [
        ({"model": "embedded", "input": "a"}, RESPONSES),
        ({"url": RESPONSES, "model": "my-embedding-tutor", "input": "a"}, RESPONSES),
        (ask("a", path="/v1/messages?beta=true"), MESSAGES),
        (ask("a", url="https://example.org/thread/1"), CHAT),
    ],
)
def test_chat_requests_are_not_taken_for_others(record, path):
    assert find_request(record, 1).path == path


def last_role(record):
    _, conversation = find_request(record, 1).parse()
    assert conversation.continues == (conversation.messages[-1]["role"] == "assistant")
    return conversation.messages[-1]["role"]


@pytest.mark.parametrize("system", [{}, {"system": "Be brief."}])
def test_a_last_answer_is_kept_only_where_the_server_is_known_to_continue_it(system):
    body = {"model": "m", "max_tokens": 50, "messages": [QUESTION, ANSWER], **system}
    assert last_role(body) == last_role({"url": CHAT, "body": body}) == "user"
    assert last_role({"custom_id": "1", "params": body}) == last_role({"url": MESSAGES, "body": body}) == "assistant"
    assert last_role({**body, "continue_final_message": True}) == "assistant"
    call = {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "f", "input": {}}]}
    assert last_role({"url": MESSAGES, "body": {**body, "messages": [QUESTION, call]}}) == "user"


def test_the_answer_of_a_response_is_dropped_with_its_reasoning_and_calls():
    call = {"type": "function_call", "call_id": "a", "name": "f", "arguments": "{}"}
    result = {"type": "function_call_output", "call_id": "a", "output": "b"}
    reasoning = {"type": "reasoning", "content": [{"type": "reasoning_text", "text": "Hm."}]}
    assert last_role({"input": [QUESTION, reasoning, ANSWER, call]}) == "user"
    assert last_role({"input": [QUESTION, call, result, ANSWER]}) == "tool"
