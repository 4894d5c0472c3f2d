"""Which token ids an embedding server refuses as another tokenizer's, and how it cuts long inputs."""

import random
from pathlib import Path
from types import SimpleNamespace

import pytest
from tokenizers import ByteLevelBPETokenizer

from dspark.models.engines.llama_cpp.word_piece import WordPieceTokenizer
from dspark_spark.http.embeddings.inputs import InputReader
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.schema import EmbeddingRequest
from tests.embeddings.models import SPECIAL, TOKENS, token_ids

SETTING = "check_embedding_ctx_length=False"
UNUSED_IDS = list(range(len(TOKENS), len(TOKENS) + 4))
PROSE = Path(random.__file__).read_text()[:6000]


def word_pieces():
    values = {"tokens": [*TOKENS, *(f"\u2581[unused{number}]" for number in range(len(UNUSED_IDS)))]}
    names = ("padding", "unknown", "bos", "seperator", "mask")
    values |= {f"{name}_token_id": token_id for name, token_id in zip(names, range(len(SPECIAL)), strict=True)}

    def read(key, default=None):
        return values.get(key.removeprefix("tokenizer.ggml."), default)

    return WordPieceTokenizer(SimpleNamespace(required=read, optional=read))


def byte_pairs(text):
    """Train a tokenizer without special tokens."""
    trained = ByteLevelBPETokenizer()
    trained.train_from_iterator([text], vocab_size=700, min_frequency=1, show_progress=False)
    return SimpleNamespace(
        vocab_size=trained.get_vocab_size(),
        max_token_bytes=64,
        encode=lambda text, add_special: trained.encode(text).ids,
        decode_bytes=lambda ids: trained.decode(list(ids)).encode(),
    )


def new_reader(tokenizer=None, max_context=6, auto_truncate=False):
    return InputReader(tokenizer or word_pieces(), 1 << 20, max_context, auto_truncate)


async def read(reader, given, **fields):
    return [ids.tolist() for ids in await reader.read(EmbeddingRequest(input=given, **fields))]


@pytest.mark.parametrize("make_tokenizer", [word_pieces, lambda: byte_pairs(PROSE)])
async def test_no_slice_of_the_models_own_ids_is_refused(make_tokenizer):
    tokenizer = make_tokenizer()
    noise = "".join(random.Random(0).choices("abcdeft ' \n01Zé中", k=1500))
    for text in (PROSE, noise, "[unused0] [unused1] [unused2]"):
        ids = tokenizer.encode(text, True)
        slices = [ids[start : start + size] for size in (1, 4, 9, 200) for start in range(0, len(ids), size)]
        assert await read(new_reader(tokenizer, 200), slices) == slices


@pytest.mark.parametrize(
    "ids",
    [
        UNUSED_IDS,
        UNUSED_IDS * 9,  # which is also too long
        [5, 10**6],
    ],
)
async def test_foreign_ids_are_refused_with_langchains_setting(ids):
    with pytest.raises(ApiError, match=SETTING):
        await read(new_reader(), ids)


async def test_words_that_the_tokenizer_would_spell_otherwise_are_refused():
    tokenizer = byte_pairs(PROSE)
    letter_by_letter = [tokenizer.encode(letter, False)[0] for letter in "the random generator"]
    with pytest.raises(ApiError, match=f"another tokenizer's.*{SETTING}"):
        await read(new_reader(tokenizer, 200), letter_by_letter)


async def test_only_doubtful_ids_get_a_warning_and_only_once(caplog):
    reader = new_reader()
    first, *words, last = token_ids(" a", " b")
    await read(reader, ["a b", [first, *words, last], [first, *UNUSED_IDS, last]])
    assert caplog.text == ""
    for _ in range(2):
        assert await read(reader, [words, [UNUSED_IDS[0], *words]]) == [words, [UNUSED_IDS[0], *words]]
    assert caplog.text.count(SETTING) == 1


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
    assert await read(new_reader(), list(range(5, 15)), truncate_prompt_tokens=3) == [[5, 6, 7]]


async def test_nothing_is_cut_unasked_or_to_nothing():
    with pytest.raises(ApiError, match=r"truncate_prompt_tokens.*--auto-truncate"):
        await read(new_reader(), "a b c d e", truncation_side="left")
    with pytest.raises(ApiError, match="at least 3"):
        await read(new_reader(), "a", truncate_prompt_tokens=2)
