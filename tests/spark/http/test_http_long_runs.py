"""A text with huge words or gaps is cut cheaply, and keeps the tokens that the whole text has."""

import random
from types import SimpleNamespace

import pytest
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers

from dspark_spark.requests.prompts import tokenize_kept_part

HUGE = 80_000
TEXTS = {
    "a word": "ab12" * (HUGE // 4),
    "hex": random.Random(0).randbytes(HUGE // 2).hex(),
    "Cyrillic": "\N{CYRILLIC SMALL LETTER ZHE}" * HUGE,
    "spaces": " \n\t" * (HUGE // 3),
    "control characters within a word": "a" + "\0" * HUGE + "b",
    "control characters around a space": "a" + "\0" * HUGE + " \0" + "b",
    "many long words": ("ab" * 5000 + " ") * (HUGE // 10_000),
    "words and gaps": ("a" * 20_000 + " " * 20_000 + "b ") * (HUGE // 40_000),
}


@pytest.mark.parametrize("keeps_end", [False, True])
@pytest.mark.parametrize("middle", TEXTS.values(), ids=TEXTS)
def test_only_a_part_is_tokenized_and_the_tokens_are_the_same(middle, keeps_end):
    word_pieces = Tokenizer(models.WordPiece({"[UNK]": 0, "a": 1, "b": 2, "##a": 3, "##b": 4}, unk_token="[UNK]"))
    word_pieces.normalizer = normalizers.BertNormalizer()
    word_pieces.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    lengths = []

    def encode(text, add_special):
        lengths.append(len(text))
        return word_pieces.encode(text).ids

    text = f"b ab {middle} ba a"
    ids = tokenize_kept_part(SimpleNamespace(encode=encode), text, 64, keeps_end=keeps_end)
    assert ids == word_pieces.encode(text).ids
    assert max(lengths) < HUGE / 4
