"""The tap behind the final norm: whatever becomes of a request, its worker has each row's token."""

import pytest

from dspark.models.segments import FINAL_NORM, Segment
from dspark_proto import MessageType
from tests.support.rig import LENGTH, build_rig, plain_settings
from tests.support.scribe import DRAFTS, with_scribe

pytestmark = [pytest.mark.on_packed, pytest.mark.usefixtures("retry_at_once")]

PROMPT = list(range(10, 85))
"""A prompt of three prefill chunks."""


@pytest.fixture
def scribed(parts):
    return with_scribe(parts)


def check(parts, rounds, text):
    """Each round had the whole text, and the target's taps of all but its anchor. Forgets the rounds."""
    model = parts.model
    taps = model.forward(model.new_cache(1, LENGTH), [Segment(0, 0, text)], tap_layers=(FINAL_NORM,)).taps.tolist()
    assert rounds
    for (first, _), tokens, rows in rounds:
        assert (first, tokens, rows) == (0, text[: len(tokens)], taps[: len(tokens) - 1])
    rounds.clear()


def test_chunks_and_accepted_drafts_arrive_and_fillers_are_not_verified(scribed):
    parts, rounds = scribed
    rig = build_rig(parts)
    counting = {token: 100.0 for token in (5, 6, 7)}
    reader = rig.answer(PROMPT, logit_bias=counting, frequency_penalty=2.0, max_tokens=40)
    stats = reader.last.stats
    assert rig.link.workers[0].wire_version == "2.2"
    assert 0 < stats.accepted < stats.verified == stats.drafted <= DRAFTS * len(rounds)
    check(parts, rounds, PROMPT + reader.ids)
    rig.check_idle()


def test_rounds_without_drafts_leave_no_gap_and_need_no_context_of_their_own(scribed, monkeypatch):
    parts, rounds = scribed
    rig = build_rig(parts)
    reader = rig.ask(PROMPT)
    rig.turns(6)
    with monkeypatch.context() as patch:
        patch.setattr(rig.engine.core.rounds, "max_depth", 0)
        rig.turns(2)
    rig.wire.sent.clear()
    rig.finish(reader)
    assert reader.last.stats.target_only_steps >= 2
    assert MessageType.CONTEXT not in rig.wire.sent
    check(parts, rounds, PROMPT + reader.ids)


def test_a_new_worker_gets_all_tokens_again(scribed):
    parts, rounds = scribed
    rig = build_rig(parts)
    reader = rig.ask(PROMPT, max_tokens=40)
    rig.turns(8)
    before = len(rounds)
    rig.wire.replace_worker(parts.worker(step_deadline_ms=600_000))
    rig.finish(reader)
    assert 0 < before < len(rounds) - 10
    check(parts, rounds, PROMPT + reader.ids)


def test_a_prefix_hit_brings_the_kept_taps_in_the_scope_of_its_salt(scribed):
    parts, rounds = scribed
    rig = build_rig(parts, settings=plain_settings(4, LENGTH, 32, enable_prefix_caching=True), bare_tokens=False)
    scopes, cached = [], []
    for salt in ("a", "a", "b"):
        reader = rig.answer(PROMPT, cache_salt=salt, max_tokens=6)
        scopes.append(rounds[0][0])
        cached.append(rig.engine.core.contexts.client.taps.positions["restored"])
        check(parts, rounds, PROMPT + reader.ids)
    assert scopes[0] == scopes[1] != scopes[2]
    assert 0 == cached[0] < cached[1] == cached[2]


def test_more_requests_than_one_step_frame_holds(scribed):
    (parts, _), count = scribed, 18
    worker = parts.worker(slots=count, max_slots=count, max_in_flight=count)
    rig = build_rig(parts, worker=worker, settings=plain_settings(count, 64, 256))
    readers = [rig.ask([i, i + 1], max_tokens=5) for i in range(count)]
    rig.finish(*readers)
    assert all(reader.last.stats.verified > DRAFTS for reader in readers)
    assert rig.labelled("proposal_discards_total") == {}
    rig.check_idle()
