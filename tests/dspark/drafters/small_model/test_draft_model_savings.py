"""A draft model's shortlist and its guesses save work, but neither leaks between requests nor reveals a draw."""

import shutil

import numpy as np
import pytest
from safetensors.torch import load_file, save_file

from dspark.drafters import draft_model
from dspark.drafters.blocks import phrases
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.small_model.lookup import guess_continuation
from dspark.drafters.small_model.shortlist import FALLBACK_PAGES, FALLBACK_TOKENS, Shortlists
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.sampling.philox import Keys
from dspark.targets import token_table
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_proto import Lane
from dspark_workers import draft_savings, server
from dspark_workers.chain import ChainSampler, ProposalBuilder
from tests.dspark.drafters.translation.vocabularies import copy_with_another_token
from tests.support.settings import worker_settings

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
GREEDY = DraftPolicy(0, 1, Lane.GREEDY)
SAMPLED = DraftPolicy(1.0, 2, Lane.RATIO)
SEEDED = DraftPolicy(0.01, 64, Lane.MATCH)
TEXTS = ([1, 2, 40, 5], [1, 2, 3, 70])
"""The text of each slot with its anchor. Pages have 32 tokens, so only the first has page 1, and the second page 2."""


@pytest.fixture(scope="module")
def sibling(packed_pair, tmp_path_factory):
    """The target in bf16, with unlikely control tokens, since those end a translated chain."""
    folder = shutil.copytree(packed_pair.target, tmp_path_factory.mktemp("sibling") / "model")
    weights = {name: weight.bfloat16() for name, weight in load_file(packed_pair.target / "model.safetensors").items()}
    weights["lm_head.weight"][256:] = 0
    save_file(weights, folder / "model.safetensors")
    return folder


@pytest.fixture(params=["sibling", "translated"])
def model(request, sibling, tmp_path):
    return sibling if request.param == "sibling" else copy_with_another_token(sibling, tmp_path / "other")


def load(model, pair, shortlist, stop_below=0.0):
    loading = LoadSettings("cpu", "packed", 2, 128, 1, stop_below=stop_below, shortlist=shortlist)
    drafter = draft_model.load(model, open_target(str(pair.target)), loading)
    for slot, text in enumerate(TEXTS):
        drafter.open(slot, slot)
        drafter.add_tokens(slot, 0, text[:-1])
    return drafter


def by_token(output):
    """Return the finite logits of an output."""
    ids = range(len(output.logits)) if output.ids is None else output.ids.tolist()
    return {token: logit for token, logit in zip(ids, output.logits.tolist(), strict=True) if np.isfinite(logit)}


def first_logits(drafter, *slots):
    chains = [DraftChain(slot, 4, GREEDY, TEXTS[slot][-1:]) for slot in slots]
    drafter.begin(chains)
    return [by_token(output) for output in drafter.next_logits(chains)]


def run_round(drafter, policy, seed=0):
    """Return a round's proposal, and the number of tokens in each of its passes."""
    passes = []
    forward = drafter._contexts._model.forward

    def counted(cache, segments, **options):
        passes.append(len(segments[0].tokens))
        return forward(cache, segments, **options)

    draft = ProposalBuilder(DraftChain(0, 4, policy, TEXTS[0][-1:]), 3, Keys(seed, 0, 0))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(drafter._contexts._model, "forward", counted)
        ChainSampler(drafter, 288).sample([draft])
    assert draft.error is None
    return draft.proposal, passes


def always_guess(monkeypatch, tokens):
    for module in ("small_model", "translation"):
        monkeypatch.setattr(f"dspark.drafters.{module}.drafter.guess_continuation", lambda text: tokens)


def test_restricted_logits_have_the_bits_of_the_whole_row(packed_pair):
    target, _ = load_for_serving(open_target(str(packed_pair.target)), device="cpu", dtype="packed")
    cache = target.new_cache(1, 16)
    segments = [Segment(0, 0, [1, 100, 287])]
    whole = target.forward(cache, segments).logits.copy()
    ids = np.r_[32:96, 160:192, 256:283]
    target.restrict_logits(ids)
    assert np.array_equal(target.forward(cache, segments).logits, whole[:, ids])
    for wrong in (ids + 1, ids + 32, ids - 64):
        with pytest.raises(ValueError, match="aligned runs"):
            target.restrict_logits(wrong)


def test_a_request_drafts_from_its_own_pages_in_any_batch(model, packed_pair):
    together = first_logits(load(model, packed_pair, 32), 0, 1)
    assert [{token // 32 for token in logits} - {8} for logits in together] == [{0, 1}, {0, 2}]
    assert together == [first_logits(load(model, packed_pair, 32), slot)[0] for slot in (0, 1)]


@pytest.mark.parametrize("in_tree", [False, True])
def test_working_ahead_keeps_its_shortlist_after_another_requests_round(model, packed_pair, in_tree):
    def guess_after(*rounds):
        drafter = load(model, packed_pair, 32)
        for slot in rounds:
            first_logits(drafter, slot)
        chains = [DraftChain(0, 4, GREEDY, [5, 71])]
        outputs = {} if in_tree else dict(enumerate(drafter.next_logits(chains)))
        while not outputs:
            outputs = dict(drafter.branch_logits(chains))
        return by_token(outputs[0])

    assert guess_after(0, 1) == guess_after(0)


def test_a_right_guess_saves_passes_and_no_guess_changes_the_drafts(model, packed_pair, monkeypatch):
    always_guess(monkeypatch, [])
    plain, plain_passes = run_round(load(model, packed_pair, 32), GREEDY)
    for guess, saves_passes in ((plain.tokens[:2], True), ([200, 201], False)):
        always_guess(monkeypatch, guess)
        proposal, passes = run_round(load(model, packed_pair, 32), GREEDY)
        assert (proposal.tokens, proposal.confidences) == (plain.tokens, plain.confidences)
        assert (len(passes) < len(plain_passes)) == saves_passes


def test_drawing_the_guessed_token_saves_no_pass(packed_pair, monkeypatch):
    drafter = load(packed_pair.target, packed_pair, 32)
    guess = run_round(drafter, GREEDY)[0].tokens[:1]
    always_guess(monkeypatch, guess)
    rounds = [run_round(drafter, SAMPLED, seed) for seed in range(16)]
    assert {proposal.tokens[:1] == guess for proposal, _ in rounds} == {False, True}
    assert {tuple(passes) for _, passes in rounds} == {(2, 1, 1, 1)}


@pytest.mark.parametrize(
    ("text", "guess"),
    [([7], []), ([1, 2, 3], []), ([1, 2, 1, 3, 4, 1], [3]), ([1, 2, 3, 4, 5, 2, 6, 1, 2], [3, 4])],
)
def test_a_guess_follows_the_longest_and_then_the_latest_match(text, guess):
    assert guess_continuation(text) == guess


def ship_corpus(monkeypatch, model, text):
    """Pretend that dspark ships a corpus that repeats `text` in the model's vocabulary. Return a list of its reads."""
    reads = []

    def read_corpus(vocab_size):
        reads.append(vocab_size)
        return np.array([*text, phrases.BREAK] * 20, np.int32)

    digest = token_table.of_draft_model(open_target(str(model))).digest
    monkeypatch.setattr(draft_model, "PHRASES_TOKENIZER_HASH", digest)
    monkeypatch.setattr(draft_model, "_read_corpus", read_corpus)
    return reads


@pytest.mark.parametrize("policy", [GREEDY, SEEDED])
def test_a_corpus_that_has_the_drafts_saves_passes_and_changes_none(model, packed_pair, monkeypatch, policy):
    plain, plain_passes = run_round(load(model, packed_pair, None), policy)
    reads = ship_corpus(monkeypatch, model, TEXTS[0] + plain.tokens)
    drafter = load(model, packed_pair, None)
    assert not reads
    proposal, passes = run_round(drafter, policy)
    assert (proposal.tokens, proposal.confidences) == (plain.tokens, plain.confidences)
    assert len(passes) < len(plain_passes)
    assert len(reads) == 1


def test_the_ratio_mode_runs_the_same_passes_with_a_corpus(sibling, packed_pair, monkeypatch):
    plain, plain_passes = run_round(load(sibling, packed_pair, None), SAMPLED)
    ship_corpus(monkeypatch, sibling, TEXTS[0] + plain.tokens)
    proposal, passes = run_round(load(sibling, packed_pair, None), SAMPLED)
    assert (proposal.tokens, passes) == (plain.tokens, plain_passes)


def test_only_rounds_with_cheaper_drafts_get_the_lower_default_of_stop_below(sibling, packed_pair, monkeypatch):
    def stop_below_in_round(drafter, policy, slots=(0,), works_ahead=False):
        drafter.begin([DraftChain(slot, 4, policy, TEXTS[slot][-1:], works_ahead) for slot in slots])
        return drafter.stop_below

    assert stop_below_in_round(load(sibling, packed_pair, None, stop_below=None), GREEDY) == draft_model.STOP_BELOW
    ship_corpus(monkeypatch, sibling, [])
    assert stop_below_in_round(load(sibling, packed_pair, None, stop_below=0.6), GREEDY) == 0.6
    drafter = load(sibling, packed_pair, None, stop_below=None)
    for other_round in (
        {"policy": SAMPLED},
        {"policy": GREEDY, "slots": (0, 1)},
        {"policy": GREEDY, "works_ahead": True},
    ):
        assert stop_below_in_round(drafter, GREEDY) == draft_model.NGRAM_STOP_BELOW
        assert stop_below_in_round(drafter, **other_round) == draft_model.STOP_BELOW


def test_a_text_that_keeps_leaving_the_shortlist_gets_the_whole_vocabulary():
    lists = Shortlists(151_936, draft_model.SHORTLIST, falls_back=True)
    foreign = [100_000 + 1024 * page for page in range(FALLBACK_PAGES)]
    assert len(lists.choose(foreign, lists.minimal).ids) == 151_936
    for text in (foreign[1:] * 8, foreign + [1] * FALLBACK_TOKENS):
        ids = lists.choose(text, lists.minimal).ids
        assert np.isin(text, ids).all()
        assert len(ids) < 151_936 / 2


def test_only_a_draft_model_that_a_small_target_waits_for_gets_five_bits(sibling, packed_pair, tmp_path, monkeypatch):
    def weight_bytes(drafter=sibling, **options):
        settings = worker_settings("tcp://127.0.0.1:0", str(packed_pair.target), drafter, dtype="packed", **options)
        return server.build(settings)._sampler.drafter._contexts._model.read_weights()

    in_eight_bits = weight_bytes()
    assert weight_bytes(parent_pid=1) < 0.75 * in_eight_bits
    for options in ({"work_ahead": "on"}, {"draft_turns": ()}, {"drafter": packed_pair.target}):
        assert weight_bytes(parent_pid=1, **options) == in_eight_bits
    assert weight_bytes(copy_with_another_token(sibling, tmp_path / "other"), parent_pid=1) == in_eight_bits
    monkeypatch.setattr(draft_savings, "MAX_SIZE_RATIO", 0.1)
    assert weight_bytes(parent_pid=1) == in_eight_bits


def test_a_shortlist_that_saves_too_little_is_used_only_on_request(sibling, packed_pair, monkeypatch):
    def has_shortlist(**options):
        settings = worker_settings("tcp://127.0.0.1:0", str(packed_pair.target), sibling, **options)
        return server.build(settings)._sampler.drafter._shortlists is not None

    for module in (draft_model, draft_savings):
        monkeypatch.setattr(module, "SHORTLIST", 32)
    assert has_shortlist()
    monkeypatch.setattr(draft_savings, "MIN_SKIPPED_SHARE", 1.0)
    assert not has_shortlist()
    assert has_shortlist(draft_shortlist=64)
