"""Each part of a draft link on a channel of its own: no engine, no model, and a clock that the test sets."""

import numpy as np
import pytest

from dspark_proto import Lane, decode_frame
from dspark_proto.limits import SILENT_HEARTBEATS
from dspark_spark.drafting.leases import NS_PER_S, DraftLease, DraftRequest, DraftRound
from dspark_spark.drafting.link.channel import LinkChannel
from dspark_spark.drafting.link.credit import CreditWatch
from dspark_spark.drafting.link.dispatch import LinkEventDispatcher
from dspark_spark.drafting.link.handshake import LinkHandshake
from dspark_spark.drafting.link.liveness import PROBE_MS, LinkLiveness
from dspark_spark.drafting.link.records import LinkCounts
from dspark_spark.drafting.link.rounds import LinkRounds
from dspark_spark.drafting.link.slot_table import LinkSlotTable
from tests.proto.wire_pairs import MS, TAP_ROW_BYTES, connect, parameters


class Bench:
    """Parts that are connected to worker process 200, which has two slots. It is their transport too."""

    def __init__(self):
        self.now, self.reachable, self.sent, self.downs = 0, True, [], []
        connection = connect(drafter=parameters(200, max_slots=2, max_in_flight=2, context_credit_rows=8)).verifier
        self.channel = LinkChannel(
            "worker", connection, self, lambda: self, lambda: self.now, self.downs.append, LinkCounts()
        )
        self.handshake = LinkHandshake(self.channel, set())
        self.handshake.accepted()
        self.credit = CreditWatch(self.channel)
        self.slots = LinkSlotTable(self.channel, self.handshake, self.credit)
        self.liveness = LinkLiveness(self.channel, self.slots)
        self.rounds = LinkRounds(self.channel, self.slots, self.liveness, deadline_ms=1000)

    def send(self, frames):
        self.sent += [decode_frame(frame).message.NAME for frame in frames]
        return self.reachable

    def lease(self, slot, known=0):
        taps = np.zeros((known, TAP_ROW_BYTES // 2), np.uint16)
        lease = DraftLease(slot, 100 + slot, 1, Lane.RATIO, 32, 1.0, taps, [1] * known, known)
        self.slots.add(lease)
        return lease

    def ask(self, *leases):
        round_ = DraftRound(0, set())
        self.rounds.ask([DraftRequest(lease, 1, 1, 0, 5, None, 0) for lease in leases], round_)
        return round_


@pytest.fixture
def bench():
    return Bench()


def test_the_channel_ends_the_link_when_a_frame_cannot_be_made_or_sent(bench):
    channel = bench.channel
    assert not channel.build_and_send(channel.connection.close, 0)
    bench.reachable = False
    assert not channel.build_and_send(channel.connection.stats)
    assert bench.downs == ["refused_locally", "send_failed"]


def test_the_handshake_waits_longer_after_connections_that_answered_nothing(bench):
    handshake, pauses = bench.handshake, []
    for answered in (False, False, False, True):
        handshake.answered = answered
        handshake.ended("test")
        pauses.append(handshake.next_hello_ns / NS_PER_S)
        assert handshake.accepted()
    assert (pauses, bench.channel.counts.reconnects) == ([1, 2, 2, 0.5], 4)


def test_credit_that_stays_away_ends_the_link_with_twice_the_patience_each_time(bench):
    lease = bench.lease(0, known=20)
    patience = SILENT_HEARTBEATS * bench.channel.connection.negotiated.heartbeat_ms * MS
    for wait in (patience, 2 * patience):
        bench.credit.reset()
        bench.downs.clear()
        for step, downs in ((0, []), (wait, []), (1, ["no_credit"])):
            bench.now += step
            bench.credit.feed(lease)
            bench.credit.check()
            assert bench.downs == downs


def test_the_slot_table_gives_a_freed_slot_to_a_waiting_lease(bench):
    leases = [bench.lease(slot) for slot in (5, 6, 7)]
    assert [lease.wire_slot for lease in leases] == [0, 1, None]
    bench.slots.remove(leases[0])
    bench.slots.open_waiting()
    assert [lease.wire_slot for lease in leases] == [None, 1, 0]
    assert bench.sent == ["OPEN", "OPEN", "CLOSE", "OPEN"]


def test_rounds_ask_for_no_round_twice(bench):
    lease = bench.lease(5)
    assert [bench.ask(lease).waiting, bench.ask(lease).waiting] == [{5}, set()]
    assert (bench.sent, bench.channel.counts.discards) == (["OPEN", "STEP"], {"round_used": 1})


def test_liveness_probes_once_per_interval(bench):
    for ms in range(3 * PROBE_MS):
        bench.liveness.probe(ms * MS)
    assert bench.sent == ["PING", "PING"]


def test_the_dispatcher_makes_one_late_round_of_two_late_slots(bench):
    leases = [bench.lease(5), bench.lease(6)]
    bench.now = bench.ask(*leases).until_ns
    LinkEventDispatcher(
        bench.channel, bench.handshake, bench.credit, bench.slots, bench.rounds, bench.liveness
    ).expire()
    assert (bench.channel.health.late_rounds, bench.channel.counts.discards) == (1, {"late": 2})
    assert [lease.lost for lease in leases] == [True, True]
