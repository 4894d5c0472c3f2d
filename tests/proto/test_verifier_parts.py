"""Each part of the verifier's connection by itself, without a connection around it."""

import pytest
from wire_pairs import MS, OPEN, SESSION, STEP_DEADLINE, connect, first_item, parameters, taps

from dspark_proto import Cause, ErrorCode, Key, LocalProtocolError, RemoteProtocolError, SlotState, decode_frame
from dspark_proto.connection_state import ConnectionState
from dspark_proto.events import Accepted, CreditGranted, StepFailed, StepTimedOut
from dspark_proto.limits import SILENT_HEARTBEATS, U64_MAX
from dspark_proto.memory import aligned_memory
from dspark_proto.messages import Close
from dspark_proto.negotiation import accept_message, negotiate
from dspark_proto.staging import LeaseState
from dspark_proto.states import VERIFIER_CONNECTION, VerifierState
from dspark_proto.verifier.credit import VerifierCredit
from dspark_proto.verifier.handshake import VerifierHandshake
from dspark_proto.verifier.leases import ReceiveLeases
from dspark_proto.verifier.liveness import VerifierLiveness
from dspark_proto.verifier.rounds import VerifierRounds
from dspark_proto.verifier.slot_table import VerifierSlotTable


@pytest.fixture
def shared():
    shared = ConnectionState(parameters(100), VERIFIER_CONNECTION, VerifierState.ACTIVE)
    shared.negotiated = connect(drafter=parameters(200, context_credit_rows=8)).verifier.negotiated
    return shared


@pytest.fixture
def leases(shared):
    leases = ReceiveLeases(aligned_memory, direct_receive=False)
    leases.start(shared.terms())
    return leases


@pytest.fixture
def table(shared, leases):
    """Slots 0 and 1 are open."""
    table = VerifierSlotTable(shared, leases)
    table.open(table[0], OPEN)
    table.open(table[1], OPEN)
    return table


def test_the_state_refuses_a_move_that_its_table_lacks(shared):
    with pytest.raises(LocalProtocolError, match="the connection is active"):
        shared.move("accept")
    assert shared.state is VerifierState.ACTIVE


def test_the_handshake_takes_only_the_answer_to_its_latest_hello(shared):
    handshake, drafter = VerifierHandshake(shared), parameters(201)
    hellos = [decode_frame(handshake.start(0, None)).message for _ in range(2)]
    stale, latest = (accept_message(drafter, hello, negotiate(drafter, hello, handshake.version)) for hello in hellos)
    with pytest.raises(RemoteProtocolError, match="STALE_HELLO"):
        handshake.on_accept(stale)
    with pytest.raises(LocalProtocolError, match="HELLO_REQUIRED"):
        handshake.require_complete()
    assert isinstance(handshake.on_accept(latest), Accepted)
    assert handshake.require_complete().peer_epoch == 201


def test_liveness_counts_silence_from_the_first_unanswered_ping(shared):
    liveness, heartbeat = VerifierLiveness(shared), shared.terms().heartbeat_ms * MS
    liveness.ping_if_due(heartbeat - 1)
    assert (shared.outbox, liveness.silence_ends_ns()) == ([], U64_MAX)
    liveness.ping_if_due(100 * heartbeat)
    liveness.ping_if_due(101 * heartbeat)
    assert [decode_frame(frame).message.nonce for frame in shared.outbox] == [1, 2]
    assert liveness.silence_ends_ns() == (100 + SILENT_HEARTBEATS) * heartbeat
    liveness.heard(101 * heartbeat)
    assert (liveness.silence_ends_ns(), liveness.next_deadline_ns()) == (U64_MAX, 102 * heartbeat)


def test_credit_is_shared_by_all_slots_and_only_grows(shared, table):
    credit = VerifierCredit(shared)
    credit.start(shared.terms())
    assert [credit.send(table[slot], 0, 5, taps(5), None).rows for slot in (0, 1)] == [5, 3]
    assert [credit.grant(limit) for limit in (10, 10, 9)] == [[CreditGranted(2)], [], []]
    assert credit.send(table[1], 3, 5, taps(5), None).rows == 2


def test_leases_hold_a_dead_block_until_its_write_ends(shared, leases, table):
    lease = table[0].lease = leases.pool().take(Key(0, 1, 1), shared.layout(5, OPEN.support))
    leases.begin_write(memoryview(b"prefix"), lease, lease.storage)
    leases.drop(table[0])
    assert lease.state is LeaseState.QUARANTINED
    leases.end_write()
    assert lease.state is LeaseState.FREE


def test_the_slot_table_never_uses_a_generation_again(table):
    table.renew(table[0], Close(SESSION, Cause.FINISHED), "close", 0)
    table.open(table[0], OPEN)
    table[1].start_round(first_item(slot=1), b"")
    assert table.retire(ErrorCode.PEER_SILENT) == [StepFailed(1, SESSION, 1, 1, ErrorCode.PEER_SILENT, True)]
    assert [slot.generation for slot in table] == [4, 2, 0, 0]
    assert [slot.state for slot in table] == [SlotState.FREE] * len(table)


def test_rounds_end_each_at_its_own_deadline(shared, table, leases):
    rounds = VerifierRounds(shared, table, leases)
    for slot, now_ns in ((0, 0), (1, 1)):
        rounds.step([first_item(slot=slot)], now_ns, None, shared.terms())
    assert rounds.expire(STEP_DEADLINE) == [StepTimedOut(0, SESSION, 1, 2, 1)]
    assert rounds.deadlines_ns() == [STEP_DEADLINE + 1]
    assert leases.pool().count(LeaseState.LEASED) == 1


def test_the_parts_see_a_state_that_is_assigned_to_the_connection():
    verifier = connect().verifier
    verifier.state = VerifierState.LOST
    with pytest.raises(LocalProtocolError, match="HELLO_REQUIRED"):
        verifier.stats()
