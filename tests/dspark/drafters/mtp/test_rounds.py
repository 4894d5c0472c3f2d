"""An MTP head behind the wire, for a target with a recurrent state: drafts are accepted, and no text changes."""

import pytest

from dspark.random_models.tiny_pair import write_target_with_mtp_head
from dspark_spark.drafting.kept_contexts import KeptContexts
from tests.dspark.drafters.mtp.heads import Named, parts_of
from tests.e2e.roles import await_workers, drafted, role, verifier
from tests.support.rig import CLOCK, build_rig, plain_settings

PROMPT = [(37 * n * n + 11) % 256 for n in range(40)]
ACCEPTED, VERIFIED = (f"spec_decode_num_{what}_tokens_total" for what in ("accepted", "verified"))


@pytest.fixture(scope="module")
def parts(good):
    return parts_of(good, stop_below=None)


def accepted(rig, prompt, **params):
    """Drafts of an answer, which must be that of the target alone."""
    before, answer = rig.total(ACCEPTED), rig.answer(prompt, **params)
    assert answer.ids == rig.answer(prompt, speculate=False, **params).ids
    return rig.total(ACCEPTED) - before


@pytest.mark.parametrize("experts", [False, True])
def test_greedy_and_seeded_texts_stay_and_rows_pass_the_audit(experts, tmp_path):
    parts = parts_of(write_target_with_mtp_head(tmp_path, experts=experts), shortlist=128)
    rig = build_rig(parts, settings=plain_settings(slots=4, max_context=256, max_num_batched_tokens=32, audit_rate=1.0))
    assert accepted(rig, PROMPT) > 5
    assert accepted(rig, PROMPT, temperature=0.8, seed=3, lane="match") > 5
    rig.finish(*(rig.ask(PROMPT[start:], temperature=0.9) for start in range(3)))
    assert rig.total(ACCEPTED) < rig.total(VERIFIED)
    assert rig.labelled("draft_audits_total").keys() == {"passed"}
    assert rig.wire.worker.counters.failed_steps == 0
    rig.check_idle()


@pytest.mark.parametrize("taps", ["kept", "lost"])
def test_a_second_turn_drafts_behind_its_cached_prefix(parts, taps, monkeypatch):
    if taps == "lost":  # the engine takes a hit without them, as vLLM does, so the context begins late
        monkeypatch.setattr(KeptContexts, "count_cached_tokens", lambda self, tokens, *_: len(tokens) + 1)
    settings = plain_settings(
        slots=2, max_context=256, max_num_batched_tokens=32, enable_prefix_caching=True, prefix_cache_gib=0.1
    )
    rig = build_rig(parts, settings=settings)
    first = rig.answer(PROMPT, speculate=taps == "kept")
    turn, rows = [*PROMPT, *first.ids, 7, 8, 9], rig.wire.worker.counters.context_rows
    second = rig.answer(turn)
    # The state may be a round behind the answer's end. Without taps, only one at a block's end can be used.
    end = len(PROMPT) + len(first.ids)
    assert second.last.cached_tokens in (range(end - 4, end) if taps == "kept" else [32])
    assert second.last.stats.verified >= second.last.stats.accepted > 5
    assert second.ids == rig.answer(turn, speculate=False).ids
    assert (rig.wire.worker.counters.context_rows - rows > len(turn)) == (taps == "kept")
    assert rig.wire.worker.counters.failed_steps == 0


def test_drafts_go_on_after_rounds_without_the_worker(parts):
    rig = build_rig(parts)
    reader = rig.ask(PROMPT, max_tokens=120)
    rig.turns(8)
    rig.wire.replace_worker(parts.worker(step_deadline_ms=600_000))
    before = rig.total(ACCEPTED)
    for _ in range(40):
        rig.turns(1)
        CLOCK.advance(0.1)
    rig.finish(reader)
    assert rig.total(ACCEPTED) > before + 5
    assert reader.ids == rig.answer(PROMPT, max_tokens=120, speculate=False).ids


@pytest.mark.system
def test_a_bare_serve_takes_the_head(good):
    with verifier("serve", Named(good), "--fixed-depth") as client:
        await_workers(client, 1)
        drafted(client)


@pytest.mark.expensive
@pytest.mark.system
def test_a_bare_worker_and_a_bare_verifier_agree(good):
    with (
        role("worker", Named(good), "--listen", "tcp://127.0.0.1:0", "--draft-shortlist", "64") as address,
        verifier("spark", Named(good), "--worker", address, "--fixed-depth") as client,
    ):
        await_workers(client, 1)
        drafted(client)
