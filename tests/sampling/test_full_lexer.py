"""All texts of a cached grammar share one lexer, and none of them may fail because that has filled up."""

import numpy as np
import pytest
from llguidance import LLParserLimits

from dspark.sampling import grammar_trial
from dspark.sampling.grammar import GrammarError, GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from tests.sampling.notation_vocabulary import END, PIECES, Vocabulary

MAX_LEXER_STATES = 1000
MAX_LENGTH = 5000
SPEC = GrammarSpec("regex", f".{{0,{MAX_LENGTH}}}")


@pytest.fixture
def compiler(monkeypatch):
    monkeypatch.setattr(grammar_trial, "_LIMITS", LLParserLimits(max_lexer_states=MAX_LEXER_STATES))
    return GrammarCompiler(Vocabulary(), len(PIECES))


def masks_of(grammar, token_count):
    """Return the mask after each token of a text of letters."""
    masks = []
    for _ in range(token_count):
        grammar = grammar.after(ord("a"))
        masks.append(grammar.allowed())
    return masks


def test_a_text_whose_masks_fill_the_lexer_goes_on_with_the_same_masks(compiler):
    first, *later = masks_of(compiler.compile(SPEC), MAX_LEXER_STATES // 2)
    assert first[END]
    assert all(np.array_equal(mask, first) for mask in later)


def test_a_text_that_no_lexer_holds_costs_only_its_own_request(compiler):
    other_request = compiler.compile(SPEC).after(ord("a"))
    other_request.allowed()
    with pytest.raises(GrammarError, match="too many states"):
        masks_of(compiler.compile(SPEC), MAX_LENGTH)
    assert masks_of(other_request, 5)[-1][END]
    assert masks_of(compiler.compile(SPEC), 5)[-1][END]


def test_texts_that_fill_the_lexer_only_together_all_go_on(compiler):
    spec = GrammarSpec("regex", "a{0,600}|b{0,600}|c{0,600}")
    states = dict.fromkeys(b"abc", compiler.compile(spec))
    for _ in range(600):
        states = {letter: state.after(letter) for letter, state in states.items()}
    assert [np.flatnonzero(state.allowed()).tolist() for state in states.values()] == [[END]] * 3
