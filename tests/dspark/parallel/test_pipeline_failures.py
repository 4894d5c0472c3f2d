"""A pipeline stage that is lost, hangs or misbehaves ends its group with a reason, and the streams go on."""

import gc
import threading
import time
import weakref
from contextlib import contextmanager, suppress

import pytest
from msgspec.structs import replace

from dspark.errors import GroupBrokenError
from dspark.models.segments import ImageSpan, Segment, TokenTree
from dspark.parallel.message_link import MessageLink
from dspark.process.memory import host_memory
from dspark.startup.memory_use import CacheShape
from dspark_spark.engine.target_tasks import DistributedTarget
from dspark_spark.ranks import plans
from dspark_spark.stages import follower, messages
from dspark_spark.stages.pipeline import Pipeline
from tests.dspark.parallel.families import PROMPT
from tests.dspark.parallel.pipelines import FAMILIES, LAYERS, divide_evenly, make_source, open_engine, pipeline_of
from tests.dspark.parallel.threads import groups_of, needs_native

pytestmark = [pytest.mark.system, needs_native]

POSITIONS = 256
PATIENCE_S = 120


@pytest.fixture(scope="module")
def source():
    return make_source(FAMILIES["qwen2"])


def start_followers(groups, source):
    def follow(group):
        with suppress(GroupBrokenError, MemoryError):
            follower.follow(group, open_engine(source), max_bytes=64 << 20)

    for group in groups:
        threading.Thread(target=follow, args=[group], daemon=True).start()


@contextmanager
def fragile_pipeline(source, stage_count=3):
    """Yield a loaded target and its `Pipeline`, whose other stages may fail."""
    with groups_of(stage_count, "tcp") as (host, *others):
        start_followers(others, source)
        pipeline = Pipeline(host, stage_count)
        yield pipeline.load(open_engine(source), POSITIONS, divide_evenly(LAYERS, stage_count)), pipeline


def read_prompt(target):
    return target.forward(target.new_cache(1, POSITIONS), [Segment(0, 0, PROMPT)], logit_rows=[100])


def before_second_stage(monkeypatch, action):
    """Run `action` before each micro-batch of the stage that rank 2 has."""
    forward = follower._LoadedStage._forward

    def act_and_forward(stage, batch):
        if stage.model.layers.start:
            action()
        return forward(stage, batch)

    monkeypatch.setattr(follower._LoadedStage, "_forward", act_and_forward)


def test_a_later_stage_computes_while_an_earlier_one_has_work_left(source, monkeypatch):
    has_second_begun = threading.Event()
    forward = follower._LoadedStage._forward

    def meet_and_forward(stage, batch):
        if stage.model.layers.start:
            has_second_begun.set()
        elif batch.plan.segments[0].start:
            assert has_second_begun.wait(PATIENCE_S)
        return forward(stage, batch)

    with fragile_pipeline(source) as (target, _):
        monkeypatch.setattr(follower._LoadedStage, "_forward", meet_and_forward)
        read_prompt(target)
        assert [(entry["first_layer"], entry["last_layer"]) for entry in target.report] == [(0, 1), (2, 4), (5, 7)]
        assert all(0 <= entry["busy_share"] <= 1 for entry in target.report)


def test_a_stage_whose_thread_hangs_is_lost_although_its_heartbeats_go_on(source, monkeypatch):
    may_continue = threading.Event()
    waits = []
    with fragile_pipeline(source, stage_count=2) as (target, pipeline):
        monkeypatch.setattr(follower._LoadedStage, "_forward", lambda *_: may_continue.wait(PATIENCE_S) and None)
        monkeypatch.setattr("dspark_spark.stages.pipeline_target.EXPECTED_TIME_FACTOR", 0)
        pipeline.group.step_deadline_s = 0.5
        assert isinstance(target, DistributedTarget), "the engine would not notice a loss while it is idle"
        target.report_waits(lambda: waits.append(None))
        with pytest.raises(GroupBrokenError, match=r"rank 1 on .* did not answer within 1 s"):
            read_prompt(target)
        may_continue.set()
        assert len(waits) > 1, "the engine's watchdog would have seen no progress"
        with pytest.raises(GroupBrokenError):
            read_prompt(target)


def test_a_stage_that_fails_is_named_with_its_error(source, monkeypatch):
    def fail():
        raise MemoryError("no scratch")

    with fragile_pipeline(source) as (target, _):
        before_second_stage(monkeypatch, fail)
        with pytest.raises(GroupBrokenError, match=r"rank 2 on .* failed: MemoryError: no scratch"):
            read_prompt(target)


def test_a_pipeline_that_was_lost_in_a_pass_does_not_keep_the_weights(source, monkeypatch):
    def fail():
        raise MemoryError

    with groups_of(3, "tcp") as (host, *others):
        start_followers(others, source)
        pipeline = Pipeline(host, 3)
        target = pipeline.load(open_engine(source), POSITIONS, divide_evenly(LAYERS, 3))
        weights = weakref.ref(target._host_stage)
        before_second_stage(monkeypatch, fail)
        with suppress(GroupBrokenError):
            read_prompt(target)
        del target
        deadline_s = time.monotonic() + PATIENCE_S
        while weights() is not None:  # a link's thread may still be handling its last reply
            assert time.monotonic() < deadline_s
            gc.collect()


def repeat_frame(link, reply):
    link._sent_count -= 1
    return reply


@pytest.mark.parametrize(
    ("alter", "message"),
    [
        (lambda _, rows: replace(rows, residual=rows.residual[4:]), "do not have the size of"),
        (lambda _, rows: replace(rows, taps=b"\0\0"), "do not have the size of"),
        (lambda _, rows: replace(rows, residual=bytes(1 << 20)), "sent a message of"),
        (lambda _, rows: replace(rows, busy_s=float("nan")), "cannot be read"),
        (lambda _, rows: messages.Restored(True), "Restored, which was not due"),
        (repeat_frame, "it is at step"),
    ],
)
def test_rows_that_are_not_the_due_ones_are_never_used(source, monkeypatch, alter, message):
    send = MessageLink.send

    def alter_and_send(link, sent):
        send(link, alter(link, sent) if isinstance(sent, messages.Rows) else sent)

    with fragile_pipeline(source, stage_count=2) as (target, _):
        monkeypatch.setattr(MessageLink, "send", alter_and_send)
        with pytest.raises(GroupBrokenError, match=f"rank 1 on .* diverged .*{message}"):
            read_prompt(target)


def micro_batch(segment, tap_layers=(), floats=96):
    return messages.MicroBatch(plans.Forward(1, [segment], []), list(tap_layers), bytes(4 * floats))


@pytest.mark.parametrize(
    ("request_", "message"),
    [
        (messages.LoadLayers(POSITIONS, 3, 3), "the layers from 3 to 3"),
        (messages.LoadLayers(POSITIONS, 3, LAYERS), "the layers from 3 to 8"),
        (plans.Collect(77), "an unknown prefix"),
        (micro_batch(Segment(5, 0, [1])), "an unknown slot"),
        (micro_batch(Segment(0, 0, [1]), floats=192), "needs an input of 96 floats"),
        (micro_batch(Segment(0, 0, [1]), tap_layers=[1, 0]), "taps that do not ascend"),
        (micro_batch(Segment(0, 0, [1], images=[ImageSpan(0, 0, 4)])), "invalid image spans"),
        (micro_batch(Segment(0, 0, [1], images=[ImageSpan(0, 50, 50)])), "positions outside a slot"),
        (micro_batch(Segment(0, 0, [1], tree=TokenTree(0, [0]))), "a token tree"),
    ],
)
def test_a_stage_refuses_an_invalid_request(source, request_, message):
    with fragile_pipeline(source, stage_count=2) as (target, pipeline):
        pipeline._relay.tell_all(request_)
        assert pipeline.group.heartbeats.ended.wait(PATIENCE_S)
        with pytest.raises(GroupBrokenError, match=f"rank 1 on .* ended the group, because .*{message}"):
            target.check()


def test_damaged_bytes_of_a_file_are_refused_and_the_pipeline_goes_on(source):
    with fragile_pipeline(source) as (target, _):
        cache = target.new_cache(1, POSITIONS)
        expected = target.forward(cache, [Segment(0, 0, PROMPT)], logit_rows=[100]).logits.tobytes()
        stored = target.save_kv(cache, 0, 64).collect()
        with pytest.raises(ValueError, match="bytes were saved, where this model"):
            target.restore_kv(cache, [*stored[:-1], stored[-1][1:]], 0, 64)
        assert read_prompt(target).logits.tobytes() == expected


@pytest.mark.parametrize("name", ["qwen3.5", "mistral"])
def test_a_stored_state_may_be_larger_than_any_other_message(name):
    """Between paired machines the limit is 256 MiB, and Gemma 4 31B has a state of three times that size."""
    source = make_source(FAMILIES[name])
    positions = 1024
    with groups_of(2, "tcp") as (host, guest):
        guest.max_plan_bytes = 2000
        start_followers([guest], source)
        target = Pipeline(host, 2).load(open_engine(source), positions, divide_evenly(LAYERS, 2))
        cache = target.new_cache(2, positions)
        for position in range(12):
            target.forward(cache, [Segment(0, position, [PROMPT[position]])])
        state = target.save_state(cache, 0, 12).collect()
        assert sum(array.nbytes for array in state) > 4 * guest.max_plan_bytes
        target.restore_state(cache, state, 1)
        target.check()


def test_stages_on_other_machines_get_layers_by_what_they_measure(source, monkeypatch, caplog):
    host_thread = threading.current_thread()
    monkeypatch.setattr(
        follower, "measure_products_per_s", lambda _: 1e9 if threading.current_thread() is host_thread else 3e9
    )
    engine = open_engine(source)
    shape = CacheShape(1, POSITIONS, POSITIONS)
    with pipeline_of(2, lambda: open_engine(source), local_size=1) as pipeline:
        assert pipeline.choose_layers(engine, shape) == [range(6), range(6, LAYERS)]
        assert "free memory" not in caplog.text
        monkeypatch.setattr(host_memory, "free_bytes", lambda: 1000)
        assert len(pipeline.choose_layers(engine, shape)[0]) in (4, 5)
        assert "free memory does not hold the model" in caplog.text


def test_a_stage_that_sends_a_prefix_of_the_wrong_size_is_named(source, monkeypatch):
    run = follower._LoadedStage.run

    def run_and_shorten(stage, request):
        reply = run(stage, request)
        if isinstance(reply, messages.Collected) and stage.model.layers.start:
            reply.arrays[1] = reply.arrays[1][:-64]
        return reply

    monkeypatch.setattr(follower._LoadedStage, "run", run_and_shorten)
    with fragile_pipeline(source) as (target, _):
        entries = target.save_kv(target.new_cache(1, POSITIONS), 0, 64)
        with pytest.raises(GroupBrokenError, match=r"rank 2 on .* has sent a prefix of the wrong size"):
            entries.collect()
