"""A small model drafts over the real wire: without taps, with a cache of prefixes, and ahead of the verifier."""

from copy import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.drafters.kind import DraftChain, DraftPolicy
from dspark.drafters.small_model import drafter as small_drafter
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from dspark.sampling.philox import Keys
from dspark.startup.speculative import PromptLookupSettings
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_proto import Lane
from dspark_workers.chain import ChainSampler, ProposalBuilder
from dspark_workers.idle_work import is_remote_host
from tests.support.drafts import passes, tamper, work_ahead
from tests.support.rig import LENGTH, build_pool_rig, build_rig, plain_settings, with_draft_model

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="needs the compiled pass")

PROMPT = [3, 14, 15, 92, 65, 35]
LONG = [(7 * n + n // 5) % 250 for n in range(150)]
LANES = {
    "greedy": {},
    "match": {"temperature": 0.8, "seed": 5, "lane": "match"},
    "ratio": {"temperature": 0.8, "seed": 5},
}


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    """A target with sharp rows, and a sibling that is the target with some noise."""
    root = tmp_path_factory.mktemp("siblings")
    target, sibling = (write_target(root / name, scale=0.04, head_dim=32) for name in ("target", "sibling"))
    weights, noise = load_file(target / "model.safetensors"), torch.Generator().manual_seed(1)
    weights["lm_head.weight"] *= 6
    save_file(weights, root / "sharp")
    noisy = {name: w + 0.1 * w.std() * torch.randn(w.shape, generator=noise) for name, w in weights.items()}
    save_file(noisy, root / "noisy")
    (root / "sharp").replace(target / "model.safetensors")
    (root / "noisy").replace(sibling / "model.safetensors")
    return target, sibling


@pytest.fixture(scope="module")
def make(parts, folders):
    model, _ = load_for_serving(open_target(str(folders[0])), device="cpu", dtype="packed", threads=1)
    return lambda **how: with_draft_model(replace(parts, model=model), *folders, **how)


@pytest.mark.parametrize("stop_below", [0.0, 0.4])
@pytest.mark.parametrize("lane", ["greedy", "match"])
def test_the_text_is_that_of_the_target_alone(make, lane, stop_below):
    rig = build_rig(make(stop_below=stop_below))
    alone = rig.answer(PROMPT, speculate=False, max_tokens=60, **LANES[lane])
    drafted = rig.answer(PROMPT, max_tokens=60, **LANES[lane])
    stats = drafted.last.stats
    assert drafted.ids == alone.ids
    assert 15 < stats.accepted < stats.verified == stats.drafted
    assert (min(stats.per_step_verified[:-2]) < 6) == bool(stop_below)  # fillers are neither verified nor counted
    assert rig.total("spec_decode_num_draft_tokens_total") == stats.drafted == rig.wire.worker.counters.drafted_tokens
    assert rig.link.workers[0].wire_version == "2.1"
    rig.check_idle()


@pytest.mark.parametrize("support", [None, 0])
def test_sampled_rows_pass_the_audit(make, support):
    parts = make(stop_below=0.3)
    parts = replace(parts, drafter=replace(parts.drafter, draft_support=support))
    rig = build_rig(parts, worker=parts.worker(dense_rows=True, step_deadline_ms=600_000), dense_rows=True)
    stats = rig.answer(PROMPT, max_tokens=60, **LANES["ratio"]).last.stats
    assert rig.labelled("draft_audits_total") == {"passed": stats.verified}
    assert stats.accepted > 15


def second_rounds(parts, monkeypatch, text, lane, *, guesses=0, even=True):
    """Collect the drafts and pass segments of a second round for twenty seeds, after identical first rounds."""
    worker, rounds = parts.worker(), []
    drafter, seen = worker._sampler.drafter, passes(worker, monkeypatch)
    drafter.has_constant_pass_time, sampler = even, ChainSampler(drafter, len(drafter.draft_ids))

    def drafted(tokens, keys, ahead=None):
        draft = ProposalBuilder(
            DraftChain(0, 6, DraftPolicy(0.8, 32, lane), tokens[-1:], works_ahead=True), len(tokens) - 1, keys
        )
        seen.clear()
        if ahead:
            ahead.hand_over(tuple(tokens[len(text) - 1 :]), draft)
        drafter.add_tokens(0, 0, tokens[:-1])
        sampler.sample([draft])
        return draft

    for seed in range(20):
        drafter.open(0, seed)
        first = drafted(text, Keys(0, 0, round=100))
        first.keys = Keys(seed, 0, round=100)  # the guesses derive the second round's keys from these
        ahead = work_ahead(sampler, first, guesses) if guesses else None
        alternatives = first.history[0].alternatives
        correction = max(alternatives, key=alternatives.get)
        draft = drafted([*text, correction], Keys(seed, 0, round=101), ahead)
        rounds.append((tuple(draft.proposal.tokens[: draft.drawn]), str(seen)))
    return rounds


TEXTS = [[*PROMPT, last] for last in range(6)]


@pytest.mark.expensive_except("0.4-2")
@pytest.mark.parametrize("guesses", [0, 2, 30])
@pytest.mark.parametrize("stop_below", [0.0, 0.4])
def test_a_sampled_round_has_the_same_passes_for_every_seed(make, monkeypatch, stop_below, guesses):
    """Else the draws would decide whether the reply is late, and with that whether they are verified."""
    parts, lengths, drawn_before_a_pass = make(stop_below=stop_below), set(), 0
    for text in TEXTS:
        drafts, work = zip(*second_rounds(parts, monkeypatch, text, Lane.RATIO, guesses=guesses), strict=True)
        assert len(set(work)) == 1
        assert len({len(tokens) for tokens in drafts}) == 1
        lengths.add(len(drafts[0]))
        if len({tokens[:-1] for tokens in drafts}) > 1:
            drawn_before_a_pass += 1
    assert drawn_before_a_pass > 2
    assert (len(lengths) > 1) == bool(stop_below)  # the text still decides


def test_a_chain_of_the_match_lane_still_ends_by_what_it_drew(make, monkeypatch):
    parts = make(stop_below=0.4)
    rounds = (second_rounds(parts, monkeypatch, text, Lane.MATCH) for text in TEXTS)
    assert any(len({len(drafts) for drafts, _ in seeds}) > 1 for seeds in rounds)


@pytest.mark.parametrize("stop_below", [0.0, 0.2])
def test_no_pass_that_would_tell_of_its_token_follows_a_draw(make, monkeypatch, stop_below):
    parts, lasts = make(stop_below=stop_below), []
    for text in TEXTS[:3]:
        drafts = [tokens for tokens, _ in second_rounds(parts, monkeypatch, text, Lane.RATIO, even=False)]
        assert len({tokens[:-1] for tokens in drafts}) == 1
        lasts.append(len({tokens[-1] for tokens in drafts}) if len(drafts[0]) > 1 else 0)
    assert max(lasts) > 1


def test_every_token_reaches_the_worker_also_after_rounds_without_it(make, monkeypatch):
    rig, same = build_rig(make()), []
    contexts = rig.wire.worker._sampler.drafter._contexts

    def compare(draft):
        ((sequence, _),) = rig.engine.core.scheduler.running.values()
        same.append([*contexts.text(draft.chain.slot), draft.chain.tokens[0]] == sequence.tokens)
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, compare)
    reader = rig.ask(PROMPT, max_tokens=120)
    for rest in (1, 3, 20):
        rig.turns(3)
        with monkeypatch.context() as patch:
            patch.setattr(rig.engine.core.rounds, "max_depth", 0)
            rig.turns(rest)
    rig.finish(reader)
    assert len(same) > 10
    assert all(same)


def test_a_position_of_all_requests_is_one_pass_and_a_batch_changes_no_draft(make, monkeypatch):
    def steps(together):
        rig = build_rig(make())
        seen, prompts = passes(rig.wire.worker, monkeypatch), [[*PROMPT, n] for n in range(3)]
        readers = [(rig.ask if together else rig.answer)(prompt, **LANES["ratio"]) for prompt in prompts]
        rig.finish(*readers)
        return [reader.last.stats.per_step_accepted for reader in readers], seen

    (one_by_one, _), (batched, seen) = steps(False), steps(True)
    assert batched == one_by_one
    assert seen.count([1, 1, 1]) >= 5


def test_the_prompt_is_taken_in_by_slices_before_the_target_has_computed_it(make, monkeypatch):
    rig = build_rig(make())
    rig.turns(1)
    seen = passes(rig.wire.worker, monkeypatch)
    reader = rig.ask(LONG)
    rig.turns(1)
    assert reader.ids == []
    assert seen == [[32]] * 4 + [[21]]


def test_no_prompt_goes_to_a_worker_that_rests(make, monkeypatch):
    rig = build_rig(make(), settings=plain_settings(4, LENGTH, 32, adaptive_depth=True), pass_seconds=float)
    rig.engine.core.planner.record_timing = lambda turn: None
    rig.answer(PROMPT, max_tokens=4)  # each row costs a whole step, so nothing is planned
    seen = passes(rig.wire.worker, monkeypatch)
    assert rig.answer(LONG, max_tokens=4).finish == "length"
    assert seen == []


def test_a_round_does_not_wait_for_a_long_prompt(make, monkeypatch):
    monkeypatch.setattr(small_drafter, "ROUND_BACKLOG", 40)
    rig = build_rig(make())
    rig.wire.idle_slices, seen = 0, passes(rig.wire.worker, monkeypatch)
    long, short = rig.ask(LONG, max_tokens=60), rig.ask(PROMPT, max_tokens=60)
    while len(long.ids) < 5:
        rig.turns(1)
    assert max(map(sum, seen)) <= 41
    rig.wire.idle_slices = 1
    rig.finish(long, short)
    assert long.last.stats.per_step_verified[:4] == (0,) * 4
    assert min(long.last.stats.accepted, short.last.stats.accepted) > 5
    assert rig.labelled("proposal_discards_total") == {}


@pytest.mark.parametrize(("caching", "salt", "shared"), [(True, "a", True), (True, "b", False), (False, "a", False)])
@pytest.mark.parametrize("tail", [[9, 9], list(range(90))], ids=["continued", "copied"])
def test_a_cached_prefix_is_not_computed_again_unless_it_is_anothers(make, monkeypatch, caching, salt, shared, tail):
    settings = plain_settings(4, LENGTH, 32, enable_prefix_caching=caching)
    rig, prompt = build_rig(make(), settings=settings), [*LONG[: 150 if len(tail) == 2 else 70], *tail]
    rig.answer(LONG, cache_salt="a", max_tokens=8)
    rig.answer(PROMPT, cache_salt="a", max_tokens=8)
    seen = passes(rig.wire.worker, monkeypatch)
    reader = rig.answer(prompt, cache_salt=salt, max_tokens=12)
    assert (sum(map(sum, seen)) < len(prompt)) == shared
    assert reader.last.stats == build_rig(make(), settings=settings).answer(prompt, max_tokens=12).last.stats


def test_two_verifiers_share_no_prefix(make, monkeypatch):
    parts, settings = make(), plain_settings(4, LENGTH, 32, enable_prefix_caching=True)
    first = build_rig(parts, settings=settings)
    second = build_rig(parts, settings=settings, worker=first.wire.worker)
    second.wire.peer, second.wire.post = b"other", first.wire.post
    first.answer(LONG, max_tokens=4)
    seen = passes(first.wire.worker, monkeypatch)
    second.answer(LONG, max_tokens=4)
    assert sum(map(sum, seen)) >= len(LONG)


@pytest.mark.usefixtures("retry_at_once")
def test_another_worker_takes_over_from_the_tokens(make):
    rig = build_pool_rig(make())
    alone = rig.answer(LONG, speculate=False, max_tokens=70)
    reader = rig.ask(LONG, max_tokens=70)
    while len(reader.ids) < 10:
        rig.turns(1)
    holder = rig.leases().index(1)
    rig.wires[holder].connected = False
    rig.finish(reader)
    assert reader.ids == alone.ids
    assert rig.wires[1 - holder].worker.counters.rounds > 3
    assert sum(reader.last.stats.per_step_accepted[-6:]) > 3


def test_a_text_longer_than_the_models_context_is_drafted_from_its_end(make):
    parts = make()
    parts = replace(parts, drafter=replace(parts.drafter, config=replace(parts.drafter.config, max_context=64)))
    rig = build_rig(parts, worker=parts.worker(length=64, step_deadline_ms=600_000))
    reader = rig.answer(LONG, max_tokens=80)
    assert reader.ids == rig.answer(LONG, max_tokens=80, speculate=False).ids
    assert (rig.wire.worker.counters.failed_steps, rig.labelled("proposal_discards_total")) == (0, {})
    assert reader.last.stats.rounds > 10


def test_copies_take_the_rounds_in_which_they_promise_more(make):
    settings = plain_settings(4, LENGTH, 32, adaptive_depth=True)
    rig = build_rig(make(), settings=settings, copies=PromptLookupSettings(), pass_seconds=lambda rows: 1 + rows / 50)
    rig.engine.core.planner.record_timing = lambda turn: None  # this machine's times must not decide
    alone = rig.answer(PROMPT, speculate=False, max_tokens=120)
    wrong = [(token + 1) % 250 for token in alone.ids[60:]]
    reader = rig.answer(PROMPT, max_tokens=120, prediction=(*alone.ids[:60], *wrong))
    assert reader.ids == alone.ids
    assert max(reader.last.stats.per_step_accepted) > 6
    assert rig.total("spec_decode_num_accepted_copied_tokens_total") > 35
    assert rig.wire.worker.counters.rounds > 5
    assert (rig.labelled("proposal_discards_total"), rig.labelled("wire_drops_total")) == ({}, {})


# -- working ahead ---------------------------------------------------------------------------------------------


def answer_with_ahead(parts, ahead, slices, monkeypatch, **params):
    """Return an answer, the worker's counters, and for each round its depth and the passes that it waited for."""
    worker = parts.worker(ahead=ahead, step_deadline_ms=600_000)
    rig = build_rig(parts, worker=worker)
    rig.wire.idle_slices = slices
    seen = passes(worker, monkeypatch)
    sample = worker._sampler.sample
    rounds = []

    def sample_and_count(drafts):
        before = len(seen)
        sample(drafts)
        rounds.append((drafts[0].drawn, len(seen) - before))

    monkeypatch.setattr(worker._sampler, "sample", sample_and_count)
    answer = rig.answer(PROMPT, max_tokens=100, **params)
    assert set(rig.labelled("draft_audits_total")) <= {"passed"}
    assert rig.labelled("proposal_discards_total") == {}
    return answer, worker.counters, rounds


@pytest.mark.parametrize("lane", LANES)
def test_a_hit_waits_for_no_pass_and_is_deeper_than_a_miss(make, monkeypatch, lane):
    parts = make(stop_below=0.4)
    _, counters, rounds = answer_with_ahead(parts, "on", 1000, monkeypatch, **LANES[lane])
    assert counters.ahead_hits + counters.ahead_misses == counters.rounds - 1
    hit_depths = [depth for depth, awaited_passes in rounds if not awaited_passes]
    assert len(hit_depths) > len(rounds) / 2

    _, counters, rounds = answer_with_ahead(parts, "off", 1000, monkeypatch, **LANES[lane])
    miss_depths, awaited_passes = zip(*rounds, strict=True)
    assert (counters.ahead_hits, counters.ahead_misses, awaited_passes.count(0)) == (0, 0, 0)
    assert np.mean(hit_depths) > np.mean(miss_depths)


@pytest.mark.expensive_except("3-*")
@pytest.mark.parametrize("lane", ["greedy", "match"])
@pytest.mark.parametrize("slices", [1, 3, 1000])
def test_the_text_is_the_same_wherever_a_step_cuts_the_guesses_short(make, monkeypatch, lane, slices):
    parts = make(stop_below=0.4)
    answer, _, _ = answer_with_ahead(parts, "on", slices, monkeypatch, **LANES[lane])
    assert answer.ids == build_rig(parts).answer(PROMPT, speculate=False, max_tokens=100, **LANES[lane]).ids


@pytest.mark.parametrize("lane", ["greedy", "ratio"])
def test_without_stop_below_a_hit_has_the_full_depth_too(make, monkeypatch, lane):
    _, counters, rounds = answer_with_ahead(make(stop_below=0.0), "on", 3, monkeypatch, **LANES[lane])
    assert counters.ahead_hits > 0
    assert {depth for depth, _ in rounds[:-4]} == {6}


def test_without_trees_a_sampled_round_has_its_usual_drafts_and_waits_less(make, monkeypatch):
    monkeypatch.setattr(small_drafter, "BRANCHES_PER_PASS", 0)
    parts = make(stop_below=0.4)
    usual, _, usual_rounds = answer_with_ahead(parts, "off", 1000, monkeypatch, **LANES["ratio"])
    answer, _, rounds = answer_with_ahead(parts, "on", 1000, monkeypatch, **LANES["ratio"])
    assert answer.ids == usual.ids
    assert sum(awaited for _, awaited in rounds) < 0.8 * sum(awaited for _, awaited in usual_rounds)


def test_nothing_is_drawn_ahead_unless_the_sent_chain_is_in_the_cache(make, monkeypatch):
    """Guesses would otherwise share drawn tokens, and the sizes of their passes would depend on the draws."""
    worker = make().worker()
    sampler = worker._sampler
    sampler.drafter.open(0, None)
    sampler.drafter.add_tokens(0, 0, PROMPT[:-1])
    chain = DraftChain(0, 6, DraftPolicy(0.8, 32, Lane.RATIO), PROMPT[-1:], works_ahead=True)
    sent = ProposalBuilder(chain, len(PROMPT) - 1, Keys(0, 0, round=100))
    sampler.sample([sent])
    sampler.drafter._unready.add(0)
    seen = passes(worker, monkeypatch)
    work_ahead(sampler, sent)
    assert seen == []


def test_a_slice_is_one_pass_so_that_a_step_waits_for_no_more(make, monkeypatch):
    parts = make(stop_below=0.4)
    rig = build_rig(parts, worker=parts.worker(ahead="on", step_deadline_ms=600_000))
    rig.wire.idle_slices, worker = 0, rig.wire.worker
    rig.ask(PROMPT, max_tokens=50)
    rig.turns(4)
    seen, counts = passes(worker, monkeypatch), []
    while worker.idle.pending:
        worker.idle.advance()
        counts.append(len(seen))
    assert counts[-1] > 1
    assert set(np.diff([0, *counts])) <= {0, 1}


@pytest.mark.parametrize(("ahead", "requests", "works"), [("on", 2, True), ("on", 3, False), ("auto", 1, False)])
def test_it_works_ahead_for_few_requests_of_another_machine(make, ahead, requests, works):
    parts = make()
    rig = build_rig(parts, worker=parts.worker(ahead=ahead, step_deadline_ms=600_000))
    for n in range(requests):
        rig.ask([*PROMPT, n], max_tokens=100)
    rig.turns(6)
    counters = rig.wire.worker.counters
    assert bool(counters.ahead_hits + counters.ahead_misses) == works


def test_whose_address_is_another_machines():
    """Nothing is sent: the last is an address that is reserved for documentation, and only bound to."""
    hosts = ("local", "unknown", "127.0.0.1", "127.0.0.2", "203.0.113.7")
    assert [is_remote_host(host) for host in hosts] == [False] * 4 + [True]


def test_a_failure_between_steps_costs_no_step(make, monkeypatch):
    parts = make()
    rig = build_rig(parts, worker=parts.worker(ahead="on", step_deadline_ms=600_000))
    monkeypatch.setattr(rig.wire.worker._sampler.drafter, "catch_up", lambda: 1 / 0)
    assert rig.answer(PROMPT).last.stats.accepted > 5
    assert (rig.wire.worker.counters.failed_steps, rig.wire.worker.idle.pending) == (0, False)
