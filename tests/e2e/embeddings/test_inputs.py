"""Which token ids an embedding server refuses as another tokenizer's, and how it cuts long inputs."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dspark.models.files import encoder_tokenizers
from dspark_spark.http.embeddings.inputs import InputReader
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.schema import EmbeddingRequest
from tests.e2e.embeddings.models import SPECIAL, TOKENS, token_ids

SETTING = "check_embedding_ctx_length=False"


def word_pieces():
    values = {"model": encoder_tokenizers.WORD_PIECE, "tokens": TOKENS}
    names = ("padding", "unknown", "bos", "seperator", "mask")
    values |= {f"{name}_token_id": token_id for name, token_id in zip(names, range(len(SPECIAL)), strict=True)}

    def read(key, default=None):
        return values.get(key.removeprefix("tokenizer.ggml."), default)

    return encoder_tokenizers.from_gguf(SimpleNamespace(required=read, optional=read))


def new_reader(max_context=6, auto_truncate=False):
    return InputReader(word_pieces(), 1 << 20, max_context, auto_truncate)


async def read(reader, given, **fields):
    return [ids.tolist() for ids in await reader.read(EmbeddingRequest(input=given, **fields), Mock())]


FIRST, *WORDS, LAST = token_ids(" a", " b")


@pytest.mark.parametrize("ids", [WORDS, [FIRST, *WORDS], [*WORDS, LAST], WORDS * 9, [FIRST, 10**6, LAST]])
async def test_ids_that_may_be_foreign_are_refused_with_langchains_setting(ids):
    with pytest.raises(ApiError, match=SETTING):
        await read(new_reader(), ids)


async def test_ids_pass_with_the_special_tokens_or_on_the_clients_word():
    assert await read(new_reader(), [FIRST, *WORDS, LAST]) == [[FIRST, *WORDS, LAST]]
    for fields in ({}, {"truncate_prompt_tokens": -1}):
        assert await read(new_reader(), [WORDS, "a b"], add_special_tokens=False, **fields) == [WORDS, WORDS]


@pytest.mark.parametrize(
    ("fields", "auto_truncate", "kept"),
    [
        ({"truncate_prompt_tokens": 4}, False, "ab"),
        ({"truncate_prompt_tokens": 4, "truncation_side": "left"}, False, "fg"),
        ({"truncate_prompt_tokens": -1, "truncation_side": "right"}, False, "abcd"),
        ({"truncate_prompt_tokens": 512}, False, "abcd"),
        ({}, True, "abcd"),
        ({"truncation_side": "left"}, True, "defg"),
        ({"truncate_prompt_tokens": 3}, True, "a"),
    ],
)
async def test_a_cut_keeps_one_side_and_the_special_tokens(fields, auto_truncate, kept):
    expected = token_ids(*(f" {letter}" for letter in kept))
    gap = " " * 5000
    texts = ["a b c d e f g", f"{gap}a b c d {'x ' * 5000} d e f g{gap}"]
    ids = token_ids(*(f" {letter}" for letter in "abcdefg"))
    answer = await read(new_reader(auto_truncate=auto_truncate), [*texts, ids, "a"], **fields)
    assert answer == [expected, expected, expected, token_ids(" a")]


async def test_a_cut_adds_no_special_tokens_to_ids():
    assert await read(new_reader(), list(range(5, 15)), truncate_prompt_tokens=3, add_special_tokens=False) == [
        [5, 6, 7]
    ]


async def test_nothing_is_cut_unasked_or_to_nothing():
    with pytest.raises(ApiError, match=r"truncate_prompt_tokens.*--auto-truncate"):
        await read(new_reader(), "a b c d e", truncation_side="left")
    with pytest.raises(ApiError, match="at least 3"):
        await read(new_reader(), "a", truncate_prompt_tokens=2)
