"""Tokens that a vocabulary defines without the flag "special": marks stay text in what users and tools write."""

import pytest
from gguf import TokenType

from dspark.models.engines.register import read_tokenizer
from dspark.random_models.tiny_vocabulary import TEMPLATE, USER_DEFINED
from dspark.targets.identity import tokenizer_hash
from dspark.targets.source import open_target
from tests.support.tiny_gguf import write_gguf

MARKS = (*USER_DEFINED, "<tool_call>", "<tool_response>", "</tool_response>", "[THINK]", "<unused1>", "<unused12>")
ORDINARY = ("   ", "<table>", "</td>", "<h1>", "/nothink")
LOOKING = (
    "{% set text = messages[0].content | trim %}"
    "{% if text.startswith('<tool_response>') and text.endswith('</tool_response>') %}result{% endif %}"
    "{% if '/think' in text or text.endswith('/nothink') %}switch{% endif %}"
)


@pytest.fixture(scope="module", params=["gpt-2", pytest.param("falcon", marks=pytest.mark.system)])
def tokenizer(request, tmp_path_factory):
    """dspark's own, and llama.cpp's."""

    def change(writer, _):
        keys, more = writer.kv_data[0], [*MARKS[2:], *ORDINARY]
        keys["tokenizer.ggml.tokens"].value += more
        keys["tokenizer.ggml.token_type"].value += [TokenType.USER_DEFINED] * len(more)
        keys["tokenizer.chat_template"].value = LOOKING + TEMPLATE

    if request.param == "falcon":
        request.getfixturevalue("with_llama_cpp")
    file = write_gguf(tmp_path_factory.mktemp("marks") / "tiny.gguf", pre=request.param, change=change)
    return read_tokenizer(open_target(file))


def tokens_in(tokenizer, role, text):
    ids = tokenizer.encode_chat([{"role": role, "content": text}])
    assert text in tokenizer.decode(ids)
    return [piece for token in ids if (piece := tokenizer.decode([token])) in (*MARKS, *ORDINARY)]


@pytest.mark.parametrize("role", ["user", "tool", "system", "assistant"])
def test_only_operator_and_model_write_marks_and_ordinary_tokens_keep_their_ids(tokenizer, role):
    every = [*ORDINARY, *MARKS, *ORDINARY]
    assert tokens_in(tokenizer, role, "".join(every)) == (every if role in ("system", "assistant") else [*ORDINARY] * 2)


@pytest.mark.parametrize("text", ["<tool_response>\n1\n</tool_response>\n", "<think> /think", "a /nothink", "a <"])
def test_a_template_still_finds_what_it_looks_for(tokenizer, text):
    messages = [{"role": "user", "content": text}]
    assert tokenizer.decode(tokenizer.encode_chat(messages)) == tokenizer.decode(
        tokenizer.encode(tokenizer.apply_chat_template(messages))
    )
    assert not set(tokens_in(tokenizer, "user", text)) & set(MARKS)


def test_hello_has_the_digest_of_earlier_releases(tokenizer):
    assert tokenizer_hash(tokenizer).hex().startswith("2a1bfca1a5ab")
