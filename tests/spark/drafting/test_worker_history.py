"""What the worker believes the text to be is what the verifier has committed, round for round."""

from itertools import cycle

import pytest

from dspark_spark.engine.draft_rounds import DraftRounds
from tests.support.drafts import known_text, tamper
from tests.support.rig import Rig

PROMPT = [3, 14, 15, 92, 65, 35, 14, 15]


def watch(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> list[tuple[list[int], list[int]]]:
    """(the worker's tokens, the verifier's) at each draft of the one request that runs."""
    seen: list[tuple[list[int], list[int]]] = []

    def spy(draft):
        ((sequence, _),) = rig.engine.core.scheduler.running.values()
        seen.append((known_text(rig.wire.worker, draft), sequence.tokens[: draft.anchor_position + 1]))
        return draft.proposal

    tamper(monkeypatch, rig.wire.worker, spy)
    return seen


@pytest.mark.parametrize("temperature", [0.0, 1.0])
def test_the_worker_knows_the_whole_text(rig: Rig, monkeypatch: pytest.MonkeyPatch, temperature: float) -> None:
    """Prompt, surviving drafts and anchors, without a gap."""
    seen = watch(rig, monkeypatch)
    reader = rig.answer(PROMPT, temperature=temperature, seed=4, max_tokens=40)
    assert len(seen) > 5
    assert reader.last.stats.accepted > 0
    for worker, verifier in seen:
        assert worker == verifier


@pytest.mark.parametrize("pause", [1, 2, 3, 9])
def test_rounds_without_the_worker_leave_no_gap(rig: Rig, monkeypatch: pytest.MonkeyPatch, pause: int) -> None:
    """Prompt lookup and backoff cause such rounds. Their few taps would fit into the next STEP, which has no ids."""
    seen, asked = watch(rig, monkeypatch), cycle([True, True, *[False] * pause])
    plan = DraftRounds._plan
    monkeypatch.setattr(DraftRounds, "_plan", lambda *its: plan(*its) if next(asked) else dict.fromkeys(its[2], 0))
    rig.answer(PROMPT, max_tokens=60)
    assert len(seen) > 4
    for worker, verifier in seen:
        assert worker == verifier


@pytest.mark.parametrize("last_chunk", [1, 3])
def test_a_short_last_chunk_of_a_prompt_leaves_no_gap(rig: Rig, monkeypatch, last_chunk: int) -> None:
    seen = watch(rig, monkeypatch)
    rig.answer(range(rig.engine.settings.max_num_batched_tokens + last_chunk), max_tokens=4)
    assert seen[0][0] == seen[0][1]


def test_without_copying_the_worker_keeps_no_text(rig: Rig) -> None:
    drafter = rig.wire.worker._sampler.drafter
    drafter._favours_repetition = False
    rig.ask(PROMPT)
    rig.turns(4)
    leases = list(rig.wire.worker.peers[rig.wire.peer].leases.values())
    assert leases
    assert drafter._histories == {}
