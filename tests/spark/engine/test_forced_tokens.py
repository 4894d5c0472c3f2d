"""A thought ends at its budget or at EOS, and the text is the same, wherever in a round of drafts that is."""

from copy import replace

import pytest

from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.chat.reasoning import MarkerReasoningParser, MarkerState, Phase, RequestReasoning
from dspark_spark.chat.reasoning_budget import make_reasoning_budget, make_reopening_ban
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.http import journal
from tests.support.rig import build_rig
from tests.support.token_automaton import TokenAutomaton

pytestmark = pytest.mark.on_packed
PROMPT, CLOSE = [5, 6, 7], "\n</think>"
SAMPLING = [{}, {"temperature": 1.0, "seed": 7, "lane": "match"}, {"logprobs": 1, "frequency_penalty": 0.5}]


@pytest.fixture(scope="module")
def in_thought(parts):
    return RequestReasoning(MarkerReasoningParser(parts.tokenizer), MarkerState(Phase.REASONING))


@pytest.mark.parametrize("sampling", SAMPLING, ids=["greedy", "seeded", "edited"])
def test_the_text_is_the_same_with_and_without_drafts(parts, in_thought, sampling):
    """The prediction is the text without a budget, so its drafts are accepted up to the budget and beyond."""
    rig, close = build_rig(parts, copies=PromptLookupSettings()), parts.tokenizer.encode(CLOSE)
    free = rig.answer(PROMPT, speculate=False, **sampling).ids
    cut_within_a_run = 0
    for budget in (0, 6, 7, 9):
        asked = sampling | {"token_forcer": make_reasoning_budget(in_thought, budget, False)}
        plain = rig.answer(PROMPT, speculate=False, **asked)
        assert plain.ids[: budget + len(close)] == free[:budget] + close
        readers = [rig.answer(PROMPT, prediction=tuple(guess), **asked) for guess in ((), free, plain.ids)]
        for reader in readers:
            assert (reader.ids, scored(reader)) == (plain.ids, plain.ids if "logprobs" in sampling else [])
        origins = [flag for delta in readers[1].deltas for flag in delta.from_draft]
        if budget > 0 and origins[budget - 1 : budget + 1] == [True, False]:
            cut_within_a_run += 1
    assert cut_within_a_run >= 2
    rig.check_idle()


def scored(reader):
    return [entry.token_id for delta in reader.deltas for entry in delta.logprobs]


def test_no_ban_keeps_a_thought_open(rig, in_thought):
    dictation, close = make_reasoning_budget(in_thought, 2, False), rig.parts.tokenizer.encode(CLOSE)
    reader = rig.answer(
        PROMPT, temperature=1.0, allowed_token_ids=(9,), token_forcer=dictation, max_tokens=4 + len(close)
    )
    assert reader.ids == [9, 9, *close, 9, 9]


@pytest.mark.parametrize("sampling", SAMPLING[:2], ids=["greedy", "seeded"])
def test_a_model_that_wants_to_reason_again_answers_instead(parts, in_thought, sampling):
    rig = build_rig(parts, copies=PromptLookupSettings())
    wanted = parts.tokenizer.encode(f"ab{CLOSE}<think>cd")
    # The grammar and the bias make a model that writes `wanted` if it can, and otherwise token 9.
    states = [{token: index + 1, 9: len(wanted)} for index, token in enumerate(wanted)]
    model = {"grammar": TokenAutomaton([*states, {9: len(wanted)}], 288), "logit_bias": {9: -100.0}}
    budget = make_reasoning_budget(in_thought, 2, False)
    asked = sampling | model | {"token_forcer": budget, "max_tokens": len(wanted)}
    assert rig.answer(PROMPT, **asked).ids == wanted
    ban = make_reopening_ban(budget, len(wanted), None)
    for drafts in ({"speculate": False}, {"prediction": tuple(wanted)}):
        assert rig.answer(PROMPT, token_ban=ban, **asked, **drafts).ids == [*wanted[:-3], 9, 9, 9]


@pytest.mark.parametrize("sampling", SAMPLING, ids=["greedy", "seeded", "edited"])
def test_eos_closes_the_thought_with_and_without_drafts(parts, in_thought, sampling):
    """A token of the free text plays EOS, so that nothing edits the logits before it."""
    rig, close = build_rig(parts, copies=PromptLookupSettings()), parts.tokenizer.encode(CLOSE)
    free = rig.answer(PROMPT, speculate=False, **sampling).ids
    for eos in dict.fromkeys(free[:10]):
        parser = MarkerReasoningParser(parts.tokenizer)
        parser.eos_ids = [eos]
        asked = sampling | {"token_forcer": make_reasoning_budget(replace(in_thought, parser=parser), None, False)}
        plain = rig.answer(PROMPT, speculate=False, **asked).ids
        answer_start = free.index(eos) + len(close)
        assert plain[:answer_start] == free[: free.index(eos)] + close
        assert plain[answer_start] != eos
        for guess in ((), free, plain):
            assert rig.answer(PROMPT, prediction=tuple(guess), **asked).ids == plain
    rig.check_idle()


@pytest.mark.parametrize("sampling", SAMPLING[:2], ids=["greedy", "seeded"])
def test_a_model_that_only_wants_to_stop_still_answers(parts, in_thought, sampling):
    rig, eos = build_rig(parts, copies=PromptLookupSettings()), parts.tokenizer.eos_ids[0]
    [letter] = parts.tokenizer.encode("a")
    asked = sampling | {"logit_bias": {eos: 100.0, letter: 50.0}, "ignore_eos": False}
    asked["token_forcer"] = make_reasoning_budget(in_thought, None, False)
    wanted = [*parts.tokenizer.encode(CLOSE), letter, eos]
    for drafts in ({"speculate": False}, {"prediction": (eos,) * 20}, {"prediction": (*wanted[:-2], eos, eos)}):
        assert rig.answer(PROMPT, **asked, **drafts).ids == wanted


def test_a_stream_that_moves_while_its_thought_is_closed_gets_the_same_text(parts, in_thought):
    """The grammar and the bias make a model that writes a letter, and from then on prefers EOS."""
    rig, eos = build_rig(parts), parts.tokenizer.eos_ids[0]
    letter, line_break, *rest_of_close = parts.tokenizer.encode(f"a{CLOSE}")
    states = [{letter: 1}, {eos: 1, line_break: 2}, dict.fromkeys((letter, *rest_of_close), 2) | {eos: 2}]
    asked = {"grammar": TokenAutomaton(states, 288), "logit_bias": {eos: 100.0, letter: 50.0}, "ignore_eos": False}
    asked["token_forcer"] = make_reasoning_budget(in_thought, None, False)
    whole = rig.answer(PROMPT, speculate=False, **asked)
    assert whole.ids == [letter, line_break, *rest_of_close, letter, eos]
    for count in range(1, len(whole.deltas)):
        received = journal.ResumeJournal(is_resumed=True)
        received.received += b"\n".join(
            [b"origin", *(journal.encode_delta(0, one) for one in whole.deltas[:count]), b""]
        )
        request = GenerateRequest("moved", tuple(PROMPT), SamplingParams())
        [moved] = journal.resume_requests([request], received.take_entries(choice_count=1))
        resumed = {"resumed_ids": moved.resumed_ids, "resumed_replacements": moved.resumed_replacements}
        assert [*moved.resumed_ids, *rig.answer(PROMPT, **asked, **resumed).ids] == whole.ids
