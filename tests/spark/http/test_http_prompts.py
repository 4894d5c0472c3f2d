"""Texts that no context can hold are refused before any work goes into them."""

from typing import Any

import pytest

MOST = 200 * 4
"""Bytes: the toy's context, times what one of its tokens may stand for."""


def bodies(text: str) -> dict[str, tuple[str, dict[str, object], str]]:
    half = len(text) // 2
    turns = [{"role": "user", "content": text[:half]}, {"role": "assistant", "content": text[half:]}]
    parts = [{"role": "user", "content": [{"type": "text", "text": text}]}]
    return {
        "prompt": ("/v1/completions", {"prompt": text}, "prompt"),
        "one of several prompts": ("/v1/completions", {"prompt": ["hi", text]}, "prompt[1]"),
        "messages": ("/v1/chat/completions", {"messages": turns}, "messages"),
        "text parts": ("/v1/chat/completions", {"messages": parts}, "messages"),
        "tokenize": ("/tokenize", {"prompt": text}, "prompt"),
        "tokenize messages": ("/tokenize", {"messages": turns}, "messages"),
    }


@pytest.mark.parametrize("door", bodies(""))
def test_a_text_beyond_any_context_is_refused_unread(endpoint: Any, monkeypatch: pytest.MonkeyPatch, door: str) -> None:
    read: list[int] = []
    encode = endpoint.tokenizer.encode

    def watched(text: str, add_special: bool) -> list[int]:
        read.append(len(text.encode()))
        return encode(text, add_special)

    monkeypatch.setattr(endpoint.tokenizer, "encode", watched)
    path, body, param = bodies("é" * (MOST // 2) + "x")[door]
    answer = endpoint.post(path, body)
    error = answer.json()["error"]
    assert (answer.status_code, error["code"], error["param"]) == (400, "context_length_exceeded", param)
    assert f"{MOST + 1} bytes" in error["message"]
    assert max(read, default=0) < MOST
    path, body, _ = bodies("é" * (MOST // 2))[door]
    answer = endpoint.post(path, body)
    assert max(read) >= MOST
    assert "bytes" not in answer.text


@pytest.mark.parametrize(("path", "field"), [("/detokenize", "tokens"), ("/v1/completions", "allowed_token_ids")])
def test_lists_of_ids_have_a_bound(endpoint: Any, path: str, field: str) -> None:
    endpoint.engine.script = [b"ok", (257,)]
    answers = [endpoint.post(path, {"prompt": "hi", field: [5] * count}) for count in (2**18, 2**18 + 1)]
    assert [answer.status_code for answer in answers] == [200, 400]
    assert answers[1].json()["error"]["param"] == field
