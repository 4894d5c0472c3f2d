"""The n-gram model that guesses a draft model's tokens, and the corpus that dspark ships for it."""

import shutil

import numpy as np
import pytest

from dspark.drafters import draft_model
from dspark.drafters.blocks import phrases
from dspark.drafters.small_model.ngram_guesses import MAX_COUNTED_MATCHES, NgramGuesser
from dspark.models.files.weight_files import PHRASES
from dspark.targets import token_table
from dspark.targets.source import open_target


def corpus_of(*texts):
    return np.array([token for text in texts for token in (*text, phrases.BREAK)], np.int32)


def guess(text, *corpus_texts):
    return NgramGuesser(lambda: corpus_of(*corpus_texts)).guess_continuation(text)


def test_a_guess_follows_the_most_frequent_continuation_for_up_to_three_tokens():
    assert guess([9, 1], [1, 7], *[[1, 2, 3, 4, 5]] * 20) == [2, 3, 4]


def test_a_longer_context_outweighs_a_more_frequent_short_one():
    corpus = [[40_000, 49_151, 2]] * 5 + [[7, 49_151, 3]] * 50
    assert guess([40_000, 49_151], *corpus) == [2]
    assert guess([8, 49_151], *corpus) == [3]


def test_a_guess_ends_where_it_becomes_unlikely_or_its_text_ends():
    assert guess([1], *([1, 2, token] for token in range(10, 40))) == [2]
    assert guess([1], *[[1, 2], [3, 4]] * 20) == [2]


def test_frequent_contexts_are_sampled_over_all_their_matches():
    assert guess([1], *[[1, 2]] * 2 * MAX_COUNTED_MATCHES, *[[1, 3]] * 8 * MAX_COUNTED_MATCHES) == [3]


def test_prompt_lookup_wins_by_the_length_of_its_match():
    corpus = [[3, 9]] * 20
    assert guess([1, 2, 3, 4, 7, 3], *corpus)[:1] == [9]
    assert guess([1, 2, 3, 4, 1, 2, 3], *corpus)[:1] == [4]


@pytest.mark.parametrize("text", [[], [4], [5, 6]])
def test_nothing_is_guessed_without_a_match(text):
    assert guess(text) == guess(text, [1, 2, 3]) == []


def test_the_phrases_are_in_the_vocabulary_that_gets_them():
    source = open_target("embedded")
    assert token_table.of_draft_model(source).digest == draft_model.PHRASES_TOKENIZER_HASH
    tokenizer = source.tokenizer()
    guesser = NgramGuesser(lambda: draft_model._read_corpus(tokenizer.vocab_size))
    assert tokenizer.decode(guesser.guess_continuation(tokenizer.encode("Once upon"))).startswith(" a time")


@pytest.mark.parametrize("is_damaged", [False, True])
def test_missing_or_damaged_phrases_cost_only_speed(is_damaged, tmp_path, monkeypatch, caplog):
    if is_damaged:
        shutil.copy(__file__, tmp_path / PHRASES)
    monkeypatch.setattr(draft_model, "PHRASES_FOLDER", tmp_path)
    guesser = NgramGuesser(lambda: draft_model._read_corpus(100))
    for _ in range(2):
        assert guesser.guess_continuation([1, 2, 3, 4, 1, 2, 3])[:1] == [4]
    assert caplog.text.count(f"{PHRASES} cannot be read") == int(is_damaged)
