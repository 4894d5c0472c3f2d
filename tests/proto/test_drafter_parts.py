"""Each part of the drafter's connection by itself, without a connection around it."""

from copy import replace

import pytest
from wire_pairs import MS, OPEN, compatibility, connect, counted, first_item, parameters, reply_arrays, taps

from dspark_proto import ErrorCode, Key, ProtocolError, RemoteProtocolError, SlotState, decode_frame, encode_frame
from dspark_proto.connection_state import ConnectionState
from dspark_proto.drafter.credit import DrafterCredit
from dspark_proto.drafter.handshake import DrafterHandshake
from dspark_proto.drafter.liveness import DrafterLiveness
from dspark_proto.drafter.replies import DrafterReplies
from dspark_proto.drafter.rounds import DrafterRounds
from dspark_proto.drafter.slot_table import DrafterSlotTable
from dspark_proto.events import PeerSilent
from dspark_proto.limits import SILENT_HEARTBEATS_WORKER
from dspark_proto.messages import Step
from dspark_proto.negotiation import hello_message
from dspark_proto.states import DRAFTER_CONNECTION, DrafterState


def arrived(frame):
    decoded = decode_frame(frame)
    return decoded.prefix, decoded.message, frame


@pytest.fixture
def shared():
    shared = ConnectionState(parameters(200, context_credit_rows=8), DRAFTER_CONNECTION, DrafterState.ACTIVE)
    shared.negotiated = connect(drafter=shared.parameters).drafter.negotiated
    return shared


@pytest.fixture
def table(shared):
    """Slot 0 is open."""
    table = DrafterSlotTable(shared)
    table.start(shared.terms())
    table.on_open(table[0], decode_frame(encode_frame(OPEN, Key(0, 1))).prefix, OPEN)
    return table


def test_the_handshake_drops_the_old_terms_even_for_a_hello_that_it_refuses(shared):
    handshake = DrafterHandshake(shared)
    (event,) = handshake.on_hello(hello_message(parameters(101, compatibility(vocab_size=999)), 1))
    assert (event.code, shared.negotiated) == (ErrorCode.INCOMPATIBLE, None)
    assert decode_frame(handshake.reject()).message.field == "vocab_size"


def test_liveness_gives_a_silent_verifier_up_once(shared):
    liveness, patience = DrafterLiveness(shared), shared.terms().heartbeat_ms * MS * SILENT_HEARTBEATS_WORKER
    liveness.heard_ns = 7
    assert [liveness.expire(patience + ns) for ns in (6, 7, 8)] == [None, PeerSilent(patience), None]
    assert (shared.state, shared.negotiated) == (DrafterState.LOST, None)


def test_credit_comes_back_for_consumed_rows_and_for_refused_ones(shared, table):
    credit, sender = DrafterCredit(shared), connect()
    credit.start(shared.terms())
    sender.open()
    (frame,) = sender.verifier.context(0, 0, 3, taps(3)).frames
    credit.on_context(table[0], *arrived(frame))
    assert [credit.consume(1), credit.consume(1)] == [False, True]  # a quarter of the window is worth a PONG
    assert credit.announce() == 10
    with pytest.raises(ProtocolError, match="CONTEXT_GAP"):
        credit.on_context(table[0], *arrived(frame))
    assert (credit.limit(), credit.outstanding()) == (13, 1)


@pytest.mark.parametrize(
    ("code", "generation", "errors", "state"),
    [
        (ErrorCode.CONTEXT_GAP, 1, 1, SlotState.DORMANT),
        (ErrorCode.CONTEXT_GAP, 2, 1, SlotState.READY),
        (ErrorCode.STALE_ROUND, 1, 0, SlotState.READY),
    ],
)
def test_the_slot_table_fails_only_a_generation_that_lost_something(shared, table, code, generation, errors, state):
    table.refuse(RemoteProtocolError(code, "test"), Key(0, generation))
    assert (len(shared.outbox), table[0].state, counted(shared.counters)) == (errors, state, {code.counter: 1})


def test_rounds_answer_a_repeated_step_from_the_cache(shared, table):
    rounds, step = DrafterRounds(shared, table), arrived(encode_frame(Step((first_item(),), ()), Key(0, 1, 1)))
    assert [event.items for event in rounds.on_step(*step)] == [(first_item(),)]
    table[0].reply_frames = (b"row", b"completion")
    assert (rounds.on_step(*step), shared.outbox) == ([], [b"row", b"completion"])


def test_replies_answer_a_round_once_and_a_dead_one_never(shared, table):
    replies, reply = DrafterReplies(shared, table), reply_arrays() | {"draft_us": 0, "confidences": None}
    table[0].start_round(first_item(), b"")
    frames = replies.stream(first_item(), **reply)
    assert [decode_frame(frame).message.NAME for frame in frames] == ["ROW", "COMPLETION"]
    with pytest.raises(ProtocolError, match="DUPLICATE"):
        replies.stream(first_item(), **reply)
    table.retire()
    assert list(replies.stream(first_item(), **reply)) == []


def test_the_parts_see_state_and_terms_that_are_assigned_to_the_connection():
    drafter = connect().drafter
    drafter.negotiated = replace(drafter.negotiated, heartbeat_ms=77)
    assert drafter.next_deadline_ns() == 77 * MS * SILENT_HEARTBEATS_WORKER
    drafter.state = DrafterState.LOST
    assert drafter.next_deadline_ns() is None
