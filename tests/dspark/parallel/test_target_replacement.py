"""A running engine changes between a rank group and the whole model, and no stream notices."""

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from copy import replace
from itertools import count

import pytest

from dspark.errors import GroupBrokenError
from dspark.models.segments import Segment
from dspark.process.memory import garbage
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark_spark.engine.cache import hand_over
from dspark_spark.ranks import group_target
from tests.dspark.parallel.hard_requests import ODD_THEN_EVEN, PENALTIES
from tests.dspark.parallel.threads import groups_of
from tests.support.rig import build_rig, load_parts, plain_settings

pytestmark = pytest.mark.system

SEEDED = {"temperature": 0.3, "lane": "match"}
REQUESTS = [{}, {**SEEDED, **PENALTIES}, {**SEEDED, "grammar": ODD_THEN_EVEN}]
WAIT_S = 120


class Server:
    """An engine in its own thread, with two slots for three requests."""

    def __init__(self, pair):
        self.source = open_target(str(pair.target))
        parts = replace(load_parts(pair.target, pair.drafter), model=self.load())
        settings = plain_settings(2, 160, 16, enable_prefix_caching=True, prefix_cache_gib=0.01, adaptive_depth=True)
        self.rig = build_rig(parts, settings=settings, deadline_ms=600_000)
        self.rig.parts = None
        self.engine = self.rig.engine
        self.delivered = threading.Event()
        self.engine.on_delivered.append(self.delivered.set)

    def load(self, positions=512, share=None):
        return load_for_serving(self.source, device="cpu", dtype="fp32", max_positions=positions, share=share)[0]

    @contextmanager
    def partner(self):
        """Yield rank 0's group, and the loader of its target."""
        arguments = (self.source.config, "vocabulary", self.load)
        with ThreadPoolExecutor(1) as pool, groups_of(2, "tcp") as (leader, follower):
            following = pool.submit(group_target.follow, follower, *arguments)
            try:
                yield leader, lambda: group_target.lead(leader, *arguments, 512)
            finally:
                leader.close()
                following.exception(WAIT_S)

    def answer(self):
        readers = [self.rig.ask(range(n, 250, 6), seed=n, **fields) for n, fields in enumerate(REQUESTS)]
        while not all(reader.finish for reader in readers):
            assert self.delivered.wait(WAIT_S)
            self.delivered.clear()
        return [(reader.ids, reader.text, reader.finish) for reader in readers]

    def is_group(self):
        return self.engine.call_with_target(lambda model: isinstance(model, group_target.GroupTarget)).result(WAIT_S)


@pytest.fixture
def server(tiny_pair):
    server = Server(tiny_pair)
    server.engine.start()
    yield server
    server.engine.stop()


@pytest.fixture
def without_collections(monkeypatch):
    monkeypatch.setattr(garbage, "collect_all", lambda: None)


def lose_at_plan(server, group, number):
    """End the group at one of the plans that follow the first generated token."""
    together = group.together
    plans = count()

    def cut(plan=None):
        is_streaming = any(len(one.tokens) > one.prompt_length for one in server.engine.core.scheduler.sequences())
        if plan is not None and is_streaming and next(plans) == number:
            group.heartbeats.end("rank 1 is out of memory")
        return together(plan)

    group.together = cut


def test_streams_survive_the_loss_of_a_rank_at_any_plan_of_a_round(server, without_collections):
    wanted = server.answer()
    assert [finish for *_, finish in wanted] == ["length"] * 3
    server.engine.fallback = server.load
    for number in range(4, 9):
        with server.partner() as (group, load):
            server.engine.replace_target(load).result(WAIT_S)
            assert server.is_group()
            lose_at_plan(server, group, number)
            assert server.answer() == wanted
            assert not server.is_group()
    server.engine.call_with_target(lambda _: server.rig.check_idle()).result(WAIT_S)


def test_streams_move_to_a_group_that_joins(server, without_collections):
    wanted = server.answer()
    changes = []

    def join_in_mid_stream():
        if not changes and any(sequence.decoding for sequence in server.engine.core.scheduler.sequences()):
            changes.append(server.engine.replace_target(load))

    with server.partner() as (_, load):
        server.engine.on_delivered.append(join_in_mid_stream)
        assert server.answer() == wanted
        assert server.is_group()


def test_each_exchange_of_a_pass_is_progress_so_that_a_slow_rank_is_no_hang(server):
    def count_progress_in_pass(model):
        cache = model.new_cache(1, 8)
        earlier_count = server.engine._watchdog.progress_count
        model.forward(cache, [Segment(0, 0, [5])])
        return server.engine._watchdog.progress_count - earlier_count

    server.engine.fallback = server.load
    with server.partner() as (_, load):
        server.engine.replace_target(load).result(WAIT_S)
        assert server.engine.call_with_target(count_progress_in_pass).result(WAIT_S) >= 2 * server.source.config.layers


def test_an_idle_loss_is_noticed_and_the_old_weights_are_freed_before_the_next_load(server):
    survivors = []
    loaded = threading.Event()

    def fallback():
        survivors.extend([whole(), share()])
        loaded.set()
        return server.load()

    server.engine.fallback = fallback
    whole = weakref.ref(server.engine.core.model)
    with garbage.freeze_existing_objects(), server.partner() as (group, load):
        server.engine.replace_target(load).result(WAIT_S)
        share = weakref.ref(server.engine.core.model._rank.model)
        server.answer()
        group.heartbeats.end("rank 1 is lost")
        assert loaded.wait(WAIT_S)
    assert survivors == [None, None]


def test_a_failed_load_falls_back_and_a_failed_fallback_ends_the_engine(server, without_collections):
    def too_large():
        raise MemoryError

    server.engine.fallback = server.load
    assert isinstance(server.engine.replace_target(too_large).exception(WAIT_S), MemoryError)
    assert [finish for *_, finish in server.answer()] == ["length"] * 3

    server.engine.fallback = too_large
    server.engine.replace_target(too_large)
    with pytest.raises(GroupBrokenError, match="has stopped"):
        server.is_group()
    assert str(server.engine.failure).endswith("and the model did not load again: no memory is left")


def test_a_hand_over_that_fails_in_an_unforeseen_way_still_changes_the_target(server, monkeypatch, without_collections):
    def fail(*_arguments):
        raise KeyError(256)

    wanted = server.answer()
    monkeypatch.setattr(hand_over, "can_hand_over", lambda _target: True)
    monkeypatch.setattr(hand_over, "export_prefixes", fail)
    server.engine.replace_target(server.load, hand_over.HandOverLimits()).result(WAIT_S)
    assert server.answer() == wanted
