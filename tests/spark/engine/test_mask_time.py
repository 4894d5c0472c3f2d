"""A request's costly masks leave the engine's thread, and change nothing in its text."""

import os
import sys
import threading
from types import SimpleNamespace

import pytest

from dspark.sampling import guidance, mask_time
from dspark.sampling.grammar import GrammarSpec
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.pacing.early_stop import cut_at_forbidden_draft
from dspark_spark.engine.sequence import new_sequence

LETTERS = GrammarSpec("regex", "([a-z]{3}--){9}")


@pytest.fixture(scope="module")
def compiler(parts):
    return guidance.GrammarCompiler(parts.tokenizer, parts.model.config.vocab_size)


@pytest.fixture
def masks(monkeypatch):
    """Make a mask take `cost` on the test's clock. Outside the engine's thread it also waits for `gate`."""
    seen = SimpleNamespace(cost=0.0, now=0.0, inline=0, aside=0, gate=threading.Event())
    engine, mask_at = threading.current_thread(), guidance._Cursor.mask_at

    def counted(cursor, path):
        if threading.current_thread() is engine:
            seen.inline += 1
        else:
            assert seen.gate.wait(60)
            seen.aside += 1
        seen.now += seen.cost
        return mask_at(cursor, path)

    monkeypatch.setattr(guidance._Cursor, "mask_at", counted)
    monkeypatch.setattr(mask_time, "time", SimpleNamespace(thread_time=lambda: seen.now))
    yield seen
    seen.gate.set()


@pytest.mark.parametrize("more", [{}, {"logprobs": 0}, {"temperature": 1.0, "seed": 3, "lane": "match"}], ids=str)
def test_others_go_on_while_masks_are_computed(rig, compiler, masks, more):
    more = more | {"max_tokens": 9}
    expected = rig.answer([1, 2], grammar=compiler.compile(LETTERS), speculate=False, **more).ids
    assert masks.aside == 0
    masks.cost, masks.inline = 1.0, 0
    grammar, plain = compiler.compile(LETTERS), rig.ask([3, 4], max_tokens=16)
    costly = [rig.ask([1, 2], grammar=grammar, **more) for _ in range(3)]
    rig.finish(plain)
    assert (masks.inline, [reader.finish for reader in costly]) == (1, [None] * 3)
    masks.gate.set()
    rig.finish(*costly)
    assert masks.aside > 0
    assert [reader.ids for reader in costly] == [expected] * 3
    rig.check_idle()


def test_a_request_recovers_and_never_costs_another_its_drafts(compiler, masks):
    one, other = compiler.compile(LETTERS), compiler.compile(LETTERS)
    token, masks.cost = int(one.allowed().argmax()), 0.1
    one.after(token).allowed()
    assert (one.costly, other.costly) == (True, False)
    masks.cost = 0.0
    for _ in range(30):
        one.after(token).allowed()
    assert not one.costly


def test_drafts_are_cut_where_masks_become_costly(parts, compiler, masks):
    params, tokens = (
        SamplingParams(grammar=compiler.compile(GrammarSpec("regex", "[a-z]*"))),
        parts.tokenizer.encode("abcd"),
    )
    sequence = new_sequence(GenerateRequest("r", (1,), params), parts.tokenizer, parts.model.config.vocab_size, 99)
    masks.cost = mask_time.BURST_ALLOWANCE_S * 0.7
    assert [cut_at_forbidden_draft(sequence, Proposal(tokens, [])).tokens for _ in range(2)] == [tokens[:2], []]
    assert masks.inline == 2


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a niceness for each thread")
def test_only_the_background_thread_has_a_low_priority():
    own_niceness = os.nice(0)
    assert mask_time.MaskTime().compute_in_background(lambda: os.nice(0)).result() == max(10, own_niceness)
    assert os.nice(0) == own_niceness
