"""A text that exceeds a limit of llguidance fails alone, and no text fails for what others have used up."""

import numpy as np
import pytest
from llguidance import LLParserLimits

from dspark.sampling import grammar_trial, guidance
from dspark.sampling.grammar import GrammarError, GrammarSpec
from dspark.sampling.guidance import GrammarCompiler
from tests.dspark.sampling.notation_vocabulary import END, PIECES, Vocabulary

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


COSTLY_BRANCH = GrammarSpec("regex", r"clock: [a-z]{9}|n(\S{1,30} ?){1,200}")


@pytest.fixture
def short_of_fuel(monkeypatch):
    """A compiler under whose limits only the texts of `COSTLY_BRANCH` that begin with "n" fail."""
    monkeypatch.setattr(grammar_trial, "_LIMITS", LLParserLimits(step_lexer_fuel=5000))
    return GrammarCompiler(Vocabulary(), len(PIECES))


def write(grammar, text):
    for byte in text:
        grammar = grammar.after(byte)
    return grammar.allowed()


def test_a_request_that_runs_out_of_fuel_leaves_the_matchers_of_others_untouched(short_of_fuel):
    failing, running = (short_of_fuel.compile(COSTLY_BRANCH) for _ in range(2))
    with pytest.raises(GrammarError, match="cannot go on"):
        write(failing, b"n" + b"a" * 200)
    later = short_of_fuel.compile(COSTLY_BRANCH)
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(guidance.GrammarDefinition, "build_matcher")
        assert write(running, b"clock: afternoon")[END]
        assert write(later, b"clock: afternoon")[END]


def test_a_text_goes_on_after_its_rejected_drafts_have_run_out_of_fuel(short_of_fuel):
    start = short_of_fuel.compile(GrammarSpec("regex", f"-({COSTLY_BRANCH.source})")).after(ord("-"))
    with pytest.raises(GrammarError, match="cannot go on"):
        write(start, b"n" + b"a" * 200)
    assert write(start, b"clock: afternoon")[END]


def test_no_request_can_write_to_the_masks_that_requests_share(compiler):
    first = compiler.compile(SPEC)
    assert not first.allowed().flags.writeable
    assert not first.after(END).allowed().flags.writeable
