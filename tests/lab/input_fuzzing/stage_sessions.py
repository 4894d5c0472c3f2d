"""A session of two pipeline stages that uses every kind of message, and a replay of the host's side of it."""

import threading
from contextlib import closing, suppress
from functools import cache
from unittest.mock import patch

import numpy as np
from msgspec.msgpack import Decoder

from dspark.errors import GroupBrokenError
from dspark.models.segments import ImageSpan, Segment
from dspark.parallel.connection import MESSAGE, OutOfStepError, RankConnection
from dspark.startup.memory_use import CacheShape
from dspark_spark.ranks.plan_checks import PlanError
from dspark_spark.stages import follower, messages
from dspark_spark.stages.pipeline import Pipeline
from tests.dspark.parallel.pipelines import FAMILIES, make_source, open_engine
from tests.dspark.parallel.threads import groups_of
from tests.lab.input_fuzzing.rank_sessions import HEADER, MAX_CACHE_BYTES, MemorySocket, group_with

SLOT_TOKENS = 640
"""Slots of this length have ring buffers for sliding windows."""
PROMPT_TOKENS = 16
MIN_REPLY_COUNT = 8

_without_speed_probe = patch.object(follower, "measure_products_per_s", lambda _threads: 1e9)


@cache
def source_named(name):
    source = make_source(FAMILIES[name])
    source.name = name
    return source


def _drive(pipeline, engine):
    """Use a pipeline as the engine does."""
    target = pipeline.load(engine, SLOT_TOKENS, pipeline.choose_layers(engine, CacheShape(2, SLOT_TOKENS, SLOT_TOKENS)))
    has_state = target.description.saves_states
    cache = target.new_cache(2, SLOT_TOKENS)
    images = [ImageSpan(2, 3, 2, np.ones((6, target.description.hidden_size), np.float32))]
    prompt = Segment(0, 0, list(range(PROMPT_TOKENS)), PROMPT_TOKENS, images)
    target.forward(cache, [prompt, Segment(1, 0, [5])], tap_layers=[0, 1, 5], logit_rows=[PROMPT_TOKENS - 1])
    entries = target.save_kv(cache, 0, PROMPT_TOKENS)
    state = target.save_state(cache, 0, PROMPT_TOKENS) if has_state else None
    target.free_slot(cache, 1)
    target.copy_kv(cache, 0, 1, PROMPT_TOKENS)
    target.restore_kv(cache, entries, 1, PROMPT_TOKENS)
    if has_state:
        target.restore_state(cache, state, 1)
    target.forward(cache, [Segment(slot, PROMPT_TOKENS, [1, 2], images=images) for slot in range(2)])
    with suppress(ValueError):  # the disk tier takes that for a damaged file, and the group goes on
        target.restore_kv(cache, entries.collect(), 1, PROMPT_TOKENS)
        if has_state:
            target.restore_state(cache, state.collect(), 1)


@_without_speed_probe
def run_session(source, alter_reply=lambda _number, body: body, on_request=lambda _body: None):
    """Run both pipeline stages as threads. Return the reason with which the group has ended early, or None."""
    write = RankConnection._write

    def watch_and_write(connection, kind, step, body):
        if connection.peer and kind == MESSAGE:
            on_request(bytes(body))
        elif kind == MESSAGE:
            body = memoryview(alter_reply(step, bytes(body)))
        write(connection, kind, step, body)

    def follow(group):
        with suppress(GroupBrokenError):
            follower.follow(group, open_engine(source), max_bytes=MAX_CACHE_BYTES)

    with groups_of(2, "tcp") as (host, other), patch.object(RankConnection, "_write", watch_and_write):
        thread = threading.Thread(target=follow, args=[other])
        thread.start()
        try:
            _drive(Pipeline(host), open_engine(source))
        except GroupBrokenError as error:
            return str(error)
        finally:
            host.close()
            thread.join()
    return None


@cache
def record_requests(name):
    """Return the bodies of all messages that the host sends in a session with this family."""
    requests = []
    assert run_session(source_named(name), on_request=requests.append) is None
    return tuple(requests)


@_without_speed_probe
def replay_requests(source, requests):
    """Hand a pipeline stage these messages. Return the reason with which it refuses one, or None."""
    frames = [HEADER.pack(MESSAGE, number, len(body)) + body for number, body in enumerate(requests, 1)]
    with closing(group_with(1, MemorySocket(b"".join(frames)))) as group:
        (connection,) = group.connections
        stage = follower.StageFollower(group, open_engine(source), 1, MAX_CACHE_BYTES)
        try:
            for number in range(1, len(frames) + 1):
                stage.handle(connection.receive(Decoder(messages.Request), number, group.max_plan_bytes))
        except (OutOfStepError, PlanError) as error:
            return str(error)
    return None
