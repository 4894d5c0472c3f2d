"""The logits of a worker's MTP head are those of its plain implementation, however its context has come about."""

import numpy as np
import pytest
import torch

from dspark.app.doctor.drafted_rounds import GREEDY, SPARSE
from dspark.drafters.kind import DraftChain
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, Shortlists
from dspark.random_models import tiny_hybrid
from dspark.sampling.philox import Keys
from dspark_workers.chain import ChainSampler, ProposalBuilder
from tests.dspark.drafters.mtp import plain_head
from tests.dspark.drafters.mtp.heads import MISTAKES, load, published, with_mistake
from tests.dspark.models.hybrid_files import write_gguf
from tests.lab.fake_cuda import FakeCuda

TEXT = [(37 * n * n + 11) % 288 for n in range(2000)]
TAPS = torch.randn(2000, 64, generator=torch.Generator().manual_seed(3)).to(torch.bfloat16)
BITS = TAPS.view(torch.int16).numpy().view(np.uint16)
CLOSE = 2e-4


def tell(drafter, slot, start, end, text=TEXT):
    drafter.add_taps(slot, start, BITS[start:end])
    drafter.add_tokens(slot, start, text[start:end])


def opened(drafter, slot, end, scope=None, text=TEXT):
    drafter.open(slot, slot if scope is None else scope)
    tell(drafter, slot, 0, end, text)
    return drafter


def outputs(drafter, chains):
    """Return the outputs of one round. `chains` holds each slot's anchor and drafts."""
    live, found = (
        [DraftChain(slot, 9, GREEDY, tokens[:1]) for slot, tokens in chains.items()],
        {slot: [] for slot in chains},
    )
    drafter.begin(live)
    while live:
        for chain, output in zip(live, drafter.next_logits(live), strict=True):
            found[chain.slot].append(output and output._replace(logits=output.logits.copy()))
            chain.tokens = chains[chain.slot][: len(chain.tokens) + 1]
        live = [chain for chain in live if len(found[chain.slot]) < len(chains[chain.slot])]
    return found


def error(drafter, target, ends, text=TEXT):
    """The largest of one round, over slots whose contexts end there. Its drafts are the text, which goes on so."""
    chains = {slot: text[end : end + 3 - slot % 2] for slot, end in ends.items()}
    errors = []
    for slot, found in outputs(drafter, chains).items():
        end = ends[slot]
        wanted = plain_head.chain_logits(*published(target), TAPS[:end].float(), text[:end], chains[slot])
        errors += [np.abs(one.logits - row[one.ids]).max() for one, row in zip(found, wanted, strict=True)]
    return max(errors)


def several_rounds(drafter, target):
    """Run rounds with accepted and rejected drafts, a chunked prefill, a repeated round, and skipped ones."""
    opened(opened(opened(drafter, 0, 1), 1, 20), 2, 7)
    assert drafter.catch_up()
    tell(drafter, 1, 20, 45)
    errors = [error(drafter, target, {0: 1, 1: 45, 2: 7}), error(drafter, target, {2: 7})]
    tell(drafter, 0, 1, 4), tell(drafter, 1, 45, 46), tell(drafter, 2, 7, 40)
    drafter.add_tokens(0, 2, TEXT[2:4])  # a commit tells the accepted drafts again
    return max(*errors, error(drafter, target, {2: 40, 0: 4, 1: 46}))


@pytest.fixture
def passes(monkeypatch):
    """Gives the list in which each pass of a drafter's network leaves its rows and those with logits."""

    def watched(drafter):
        network, seen = drafter._adapter._network, []
        forward = network.forward

        def counted(cache, segments, before, wanted):
            seen.append((len(before), len(wanted)))
            return forward(cache, segments, before, wanted)

        monkeypatch.setattr(network, "forward", counted)
        return seen

    return watched


@pytest.mark.parametrize("engine", ["auto", "torch"])
@pytest.mark.parametrize("fields", [{}, {"experts": True, "tie_word_embeddings": True}], ids=["dense", "experts"])
def test_logits_are_those_of_the_plain_head(fields, engine, tmp_path):
    target = tiny_hybrid.write(tmp_path, **fields)
    assert several_rounds(load(target, engine=engine, shortlist=40), target) < CLOSE


def test_eight_bits_are_near(dense):
    assert CLOSE < several_rounds(load(dense, dtype="packed"), dense) < 1  # of logits with a spread of 3


def test_on_a_gpu(dense):
    with FakeCuda():
        drafter = load(dense, device="cuda", shortlist=40)
        assert several_rounds(drafter, dense) < CLOSE


def test_from_a_gguf_and_from_its_companion(dense, tmp_path):
    whole = write_gguf(dense, tmp_path / "whole.gguf")
    assert several_rounds(load(whole), dense) < CLOSE
    bare = write_gguf(dense, tmp_path / "bare.gguf", keep=lambda name: "blk.4." not in name)
    write_gguf(dense, tmp_path / "mtp-any.gguf", keep=lambda name: "blk.4." in name or "blk." not in name)
    assert several_rounds(load(bare), dense) < CLOSE


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_planted_mistake_shows(mistake, dense, tmp_path, monkeypatch):
    assert several_rounds(load(with_mistake(mistake, dense, tmp_path / "wrong", monkeypatch)), dense) > 1


def test_a_round_computes_no_row_twice_and_no_logits_in_vain(dense, passes):
    seen = passes(drafter := opened(load(dense), 0, 30))
    while drafter.catch_up():
        pass
    outputs(drafter, {0: TEXT[30:33]})
    tell(drafter, 0, 30, 32)
    outputs(drafter, {0: [5, 6, 7]})
    assert seen == [(29, 0), (1, 1), (1, 1), (1, 1), (2, 1), (1, 1), (1, 1)]


@pytest.mark.parametrize("engine", ["auto", "torch"])
def test_the_next_turn_computes_what_is_new_within_its_scope(dense, passes, engine):
    seen = passes(drafter := opened(load(dense, slots=4, engine=engine), 0, 50, "one"))
    assert error(drafter, dense, {0: 50}) < CLOSE
    for slot, scope, text, rows in ((1, "one", TEXT, 10), (2, "other", TEXT, 60), (3, "one", [1, *TEXT[1:]], 60)):
        seen.clear()
        assert error(opened(drafter, slot, 60, scope, text), dense, {slot: 60}, text) < CLOSE
        assert seen[0] == (rows, 1)  # the rows of drafts do not count, though the text goes on as they did
    drafter.close(0), drafter.close(1), seen.clear()
    assert error(opened(drafter, 0, 55, "one"), dense, {0: 55}) < CLOSE
    assert seen[0] == (1, 1)


def test_a_context_without_rows_or_with_a_long_backlog_gets_no_drafts_yet(dense):
    drafter = opened(opened(load(dense, length=2000), 0, 1900), 2, 9)
    drafter.open(1, 1)
    found = outputs(drafter, {0: [5], 1: [5], 2: [5]})
    assert [found[slot][0] is None for slot in range(3)] == [True, True, False]
    while drafter.catch_up():
        pass
    assert len(drafter._requests[0].taps) == BITS[0].nbytes
    assert outputs(drafter, {0: [5]})[0] != [None]


def test_a_chain_ends_with_the_models_context(tmp_path):
    drafter = opened(load(tiny_hybrid.write(tmp_path, max_position_embeddings=32), length=32), 0, 31)
    assert [one is not None for one in outputs(drafter, {0: [5, 6, 7]})[0]] == [True, True, False]


def test_taps_that_do_not_fit_and_missing_tokens_are_refused(dense):
    drafter = opened(load(dense), 0, 5)
    with pytest.raises(ValueError, match="32 values, not 64"):
        drafter.add_taps(0, 5, BITS[:1, :32])
    with pytest.raises(ValueError, match="from 5 to 6 never came"):
        drafter.add_tokens(0, 7, [1])


@pytest.mark.parametrize("experts", [False, True])
def test_no_pass_with_experts_follows_a_draw(experts, tmp_path):
    drafter = opened(load(tiny_hybrid.write(tmp_path, experts=experts)), 0, 9)
    draft = ProposalBuilder(DraftChain(0, 3, SPARSE, [5]), 9, Keys(1, 0, 1))
    ChainSampler(drafter, 288).sample([draft])
    assert [len(row) > 1 for row in draft.proposal.rows] == [not experts, not experts, True]


def test_a_shortlist_has_the_requests_own_pages_and_no_others(dense):
    drafter = opened(opened(load(dense, shortlist=32), 0, 3, text=[1, 2, 100]), 1, 3, text=[1, 2, 3])
    found = outputs(drafter, {0: [5, 170], 1: [200, 170]})
    pages = {slot: [sorted(set(one.ids // 32)) for one in chain] for slot, chain in found.items()}
    assert pages == {0: [[0, 3, 8]] * 2, 1: [[0, 6, 8]] * 2}
    draft = ProposalBuilder(DraftChain(0, 3, SPARSE, [5]), 3, Keys(1, 0, 1))
    ChainSampler(drafter, 288).sample([draft])
    assert {page for row in draft.proposal.rows for page in row.ids // 32} == {0, 3, 8}


def test_only_a_large_vocabulary_is_cut_unasked():
    assert len(Shortlists(49_152, None).minimal.ids) == 49_152
    assert len(Shortlists(248_320, 0).minimal.ids) == 248_320
    lists = Shortlists(248_320, None)
    assert lists.minimal.runs == [range(32_768), range(246_784, 248_320)]
    assert lists.choose([100_000] * RECENT_TOKENS, lists.minimal).runs[1] == range(99_328, 100_352)
