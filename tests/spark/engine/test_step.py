"""`Engine.run_stage` by hand, with made-up times, and the hand-over of its deltas to an event loop."""

import asyncio

import pytest

from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.async_engine import EngineBridge
from dspark_spark.engine.events import CancelRequest, StepStage
from tests.support.rig import build_rig

PROMPT = (5, 6, 7, 8)
SECOND = 10**9


@pytest.fixture
def rig(parts):
    return build_rig(parts, deadline_ms=60_000, heartbeat_ms=60_000)


@pytest.fixture
def reader(rig):
    """A request that is being drafted for."""
    reader = rig.ask(PROMPT, name="only", max_tokens=40)
    rig.turns(3)
    return reader


def run_to(rig, stage, *events):
    """The output of the step before `stage`."""
    while True:
        output, events = rig.engine.core.run_stage(events, 0), ()
        rig.link.pump()
        for sink, delta in output.deltas:
            sink(delta)
        if output.stage is stage:
            return output


def test_a_step_names_the_drafts_that_it_lacks_and_does_not_wait(rig, reader, monkeypatch):
    timeouts, poll = set(), rig.wire.poll
    monkeypatch.setattr(rig.wire, "poll", lambda timeout_ms: timeouts.add(timeout_ms) or poll(0))
    rig.wire.frozen = True
    run_to(rig, StepStage.READ)
    output = rig.engine.core.run_stage((), 0)
    assert (output.stage, [round_.waiting for round_ in output.awaited]) == (StepStage.READ, [{0}])
    rig.wire.thaw()
    assert run_to(rig, StepStage.ADMIT).record.verified_tokens == 4
    assert timeouts == {0}


def test_a_stage_lasts_until_the_time_of_the_next_step(rig, reader):
    for second in (0, 1, 3, 103, 107, 112, 118, 125):
        output = rig.engine.core.run_stage((), second * SECOND)
        rig.link.pump()
    laps = dict(output.record.stage_seconds)
    assert laps.pop("drafter") + laps.pop("link") == pytest.approx(100)
    assert laps == {"send": 2, "validate": 4, "verify": 5, "sample": 13}


def test_a_text_is_decoded_after_the_next_step_has_left(rig, reader, monkeypatch):
    core, stages = rig.engine.core, []
    decode = core.tokenizer.decode_bytes
    monkeypatch.setattr(core.tokenizer, "decode_bytes", lambda ids: stages.append(core.stage) or decode(ids))
    monkeypatch.setattr(rig.engine, "_thread", object())  # as in a server, another turn follows
    rig.engine.step()
    rig.engine.step()
    assert stages == [StepStage.READ]


def test_a_sound_round_reports_no_discards_so_that_their_series_exists(rig, reader):
    assert dict(run_to(rig, StepStage.ADMIT).record.target_only) == {"discarded": 0}


def test_deltas_are_the_same_when_read_again(rig, reader):
    while (output := rig.engine.core.run_stage((), 0)).stage is not StepStage.RECORD:
        rig.link.pump()
    first = output.deltas
    assert output.deltas[0][1] is first[0][1]


def test_a_cancellation_waits_for_the_end_of_the_turn(rig, reader):
    run_to(rig, StepStage.JUDGE)
    run_to(rig, StepStage.ADMIT, CancelRequest("only"))
    assert reader.finish is None
    run_to(rig, StepStage.ADMIT)
    assert reader.finish == "abort"
    rig.check_idle()


async def test_all_deltas_of_a_turn_wake_the_event_loop_once(rig, monkeypatch):
    bridge, loop, wakes = EngineBridge(rig.engine, "tiny", {}), asyncio.get_running_loop(), []
    streams = [bridge.generate(GenerateRequest(name, PROMPT, SamplingParams())) for name in "abc"]
    firsts = asyncio.gather(*map(anext, streams))
    await asyncio.sleep(0)
    with monkeypatch.context() as patch:
        patch.setattr(loop, "call_soon_threadsafe", lambda *call: wakes.append(loop.call_soon(*call)))
        rig.turns(1)
    assert len(wakes) == 1
    assert [len(delta.token_ids) for delta in await firsts] == [1, 1, 1]
    for stream in streams:
        await stream.aclose()
