"""A group of paired machines outlasts a silence while it is idle, but not while a request waits."""

import math
import socket
from contextlib import closing, contextmanager
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest

from dspark.errors import GroupBrokenError
from dspark.parallel import paired
from dspark.parallel.system import RankSystem
from dspark_spark.engine.target_tasks import outlast_idle_silence
from dspark_spark.ranks.group_target import GroupTarget
from dspark_spark.stages import messages
from dspark_spark.stages.relay import StageRelay
from tests.support.processes import wait_until

STEP_DEADLINE_S = 8


@pytest.fixture
def clock(monkeypatch):
    """A list with the time of all groups."""
    now_s = [0.0]
    monkeypatch.setattr(RankSystem, "now_s", lambda _system: now_s[0])
    return now_s


@contextmanager
def group_with_a_silent_stage():
    with socket.create_server(("127.0.0.1", 0)) as listener:  # it accepts nothing, as if it were cut off
        sockets = (socket.create_connection(listener.getsockname()), socket.create_connection(listener.getsockname()))
        deadlines = {"load_deadline_s": 900, "step_deadline_s": STEP_DEADLINE_S}
        with closing(paired.form_stages(0, [sockets], hosts=["a", "b"], epoch="0", **deadlines)) as group:
            group.heartbeats.expect_within(STEP_DEADLINE_S)
            group.on_start()
            yield group


def test_the_time_in_which_this_process_was_stopped_is_nobodys_silence(clock):
    with group_with_a_silent_stage() as group:
        clock[0] = 3600
        assert not group.heartbeats.ended.wait(0.5)


def test_the_time_in_which_this_process_was_stopped_is_no_hang_of_a_gpu(clock, monkeypatch):
    with group_with_a_silent_stage() as group:
        heartbeats = group.heartbeats
        heartbeats.idle_silence_s = math.inf
        heartbeats.computing = 0.0
        clock[0] = 3600
        assert not heartbeats.ended.wait(0.5)
        wait_until(lambda: heartbeats.measure_silence_s(1) < STEP_DEADLINE_S)  # it has noticed the pause
        monkeypatch.setattr("dspark.parallel.heartbeats._MAX_ITERATION_S", 1000)
        clock[0] += STEP_DEADLINE_S + 1
        assert heartbeats.ended.wait(60)
        assert "a collective did not end" in heartbeats.reason


def test_an_idle_group_outlasts_two_minutes_of_silence_but_not_three(clock, monkeypatch):
    monkeypatch.setattr("dspark.parallel.heartbeats._MAX_ITERATION_S", 1000)
    with group_with_a_silent_stage() as group:
        clock[0] = 125
        assert not group.heartbeats.ended.wait(0.5)
        clock[0] = 180
        assert group.heartbeats.ended.wait(60)
        assert group.heartbeats.reason == "rank 1 on b has been silent for 150 s"


def test_a_request_gives_a_silent_stage_the_step_deadline_from_its_own_start(clock, monkeypatch):
    def pass_a_second():
        clock[0] += 1

    monkeypatch.setattr("dspark_spark.stages.relay._POLL_S", 0)
    monkeypatch.setattr("dspark.parallel.heartbeats._MAX_ITERATION_S", 1000)
    with group_with_a_silent_stage() as group:
        relay = StageRelay(group)
        relay.on_wait = pass_a_second
        clock[0] = 60
        with pytest.raises(GroupBrokenError, match="rank 1 on b has been silent for 8 s"):
            relay.ask_all([messages.Measure()], messages.Capacity, limit_s=900)()
        assert 60 + STEP_DEADLINE_S < clock[0] < 60 + 2 * STEP_DEADLINE_S
        assert group.heartbeats.rank_at_fault == 1


@pytest.mark.parametrize(("arrival_s", "lost_at_s"), [(100, 100 + STEP_DEADLINE_S), (math.inf, 150)])
def test_a_trial_pass_waits_for_a_silent_stage_until_a_request_arrives(clock, monkeypatch, arrival_s, lost_at_s):
    def pass_a_second():
        clock[0] += 1
        if clock[0] > 150:
            assert group.heartbeats.ended.wait(60)

    monkeypatch.setattr("dspark_spark.stages.relay._POLL_S", 0)
    monkeypatch.setattr("dspark.parallel.heartbeats._MAX_ITERATION_S", 1000)
    with group_with_a_silent_stage() as group:
        relay = StageRelay(group)
        relay.on_wait = pass_a_second
        model = SimpleNamespace(outlast_silence_while=partial(setattr, relay, "is_idle"))
        outlast_idle_silence(SimpleNamespace(model=model, busy=False, has_arrivals=lambda: clock[0] >= arrival_s))
        with pytest.raises(GroupBrokenError, match="rank 1 on b has been silent"):
            relay.ask_all([messages.Measure()], messages.Capacity, limit_s=STEP_DEADLINE_S)()
        assert lost_at_s <= clock[0] <= lost_at_s + 2


@pytest.mark.parametrize(
    ("rank", "arrival_s", "lost_at_s"), [(0, 0, STEP_DEADLINE_S), (0, 100, 100 + STEP_DEADLINE_S), (1, 0, 150)]
)
def test_ranks_in_an_exchange_outlast_a_silence_until_a_request_arrives(clock, monkeypatch, rank, arrival_s, lost_at_s):
    def wait_in_vain(timeout_s):
        clock[0] += timeout_s
        if clock[0] > 150:
            assert group.heartbeats.ended.wait(60)
            return ["the connection has been shut down"]
        return []

    monkeypatch.setattr("dspark.parallel.heartbeats._MAX_ITERATION_S", 1000)
    with socket.create_server(("127.0.0.1", 0)) as listener:  # it accepts nothing, as if it were cut off
        sockets = [socket.create_connection(listener.getsockname()) for _ in range(2)]
        deadlines = {"load_deadline_s": STEP_DEADLINE_S, "step_deadline_s": STEP_DEADLINE_S}
        with closing(paired.form_ranks(rank, *sockets, hosts=["a", "b"], epoch="0", **deadlines)) as group:
            group.on_start()
            monkeypatch.setattr(group.connections[0]._selector, "select", wait_in_vain)
            progress = []
            if rank == 0:
                target = GroupTarget.__new__(GroupTarget)
                target._group = group
                target.report_waits(lambda: progress.append(clock[0]))
                core = SimpleNamespace(model=target, busy=False, has_arrivals=lambda: clock[0] >= arrival_s)
                outlast_idle_silence(core)
            with pytest.raises(GroupBrokenError, match=f"rank {1 - rank} on"):
                group.all_gather(np.zeros(4))
    assert lost_at_s - 2 <= clock[0] <= lost_at_s + 2
    assert max(progress, default=0) >= arrival_s - 1  # the engine's watchdog sees no hang
