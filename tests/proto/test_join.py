"""The core of the join protocol, with dspark's own code on both ends."""

import tracemalloc

import pytest
from pydantic import ValidationError

from dspark_proto.join import messages as m
from dspark_proto.join import pairing
from dspark_proto.join.fields import JoinError, sanitize_text
from dspark_proto.join.pairing import Invitation, PairingCode, Party, RefusedError
from dspark_proto.join.session import STREAMS_MAX, ByeError, JoinSession, farewell, is_hello

CODE, HOST, GUEST = PairingCode(7, ("copper", "violin")), Party(b"h" * 32, "first"), Party(b"g" * 32, "second")


def pair(invitation, code=CODE, now_s=0):
    host, guest = pairing.HostPairingAttempt(invitation), pairing.GuestPairingAttempt(code, GUEST)
    return guest.confirmed(host.answer(guest.prove(host.answer(guest.knock, now_s)), now_s))


def test_a_code_pairs_once():
    invitation = Invitation(CODE, HOST, 0)
    for code, reason in [(PairingCode(8, CODE.words), "number"), (PairingCode(7, ("wolf", "violin")), "code")]:
        with pytest.raises(RefusedError, match=reason):
            pair(invitation, code)
    assert (pair(invitation), invitation.guest, invitation.tries) == (HOST, GUEST, 1)
    with pytest.raises(RefusedError, match="closed"):
        pair(invitation)


def test_a_guest_takes_no_other_answers():
    guest = pairing.GuestPairingAttempt(CODE, GUEST)
    assert pairing.offerer(pairing.HostPairingAttempt(Invitation(CODE, HOST, 0)).answer(guest.knock, 0)) == HOST
    with pytest.raises(JoinError, match="no OFFER"):
        guest.prove(guest.knock)
    for share in (bytes(33), b"B" + (2**255 + 1).to_bytes(32, "little")):
        with pytest.raises(JoinError, match="share"):
            guest.prove(m.encode(m.Offer(key=HOST.key, name=HOST.name, share=share)))
    with pytest.raises(JoinError, match="without the code"):
        guest.confirmed(m.encode(m.Confirm(proof=bytes(32))))


def test_knocks_that_prove_nothing_cannot_time_the_code_for_ever():
    invitation, knock = Invitation(CODE, HOST, 0), pairing.GuestPairingAttempt(CODE, GUEST).knock
    answers = [type(m.decode(pairing.HostPairingAttempt(invitation).answer(knock, 0))) for _ in range(34)]
    assert answers == [m.Offer] * 32 + [m.Refuse] * 2
    assert not invitation.is_open(0)


def test_a_clock_that_is_set_back_does_not_keep_a_code_good():
    assert [Invitation(CODE, HOST, 0).is_open(now_s) for now_s in (-600, -1, 599, 600)] == [False, True, True, False]


@pytest.mark.parametrize("frame", [b"", bytes(5), bytes(m.DATA_BYTES_MAX + 6), b"\x13\xc1", b"\x13\x80"], ids=len)
def test_a_malformed_frame_is_a_join_error(frame):
    with pytest.raises(JoinError):
        m.decode(frame)


def test_a_stranger_s_kilobyte_of_nested_arrays_costs_little():
    tracemalloc.start()
    try:
        with pytest.raises(JoinError):
            m.decode(b"\1" + b"\xdc\x20\x00" * 341)
        assert tracemalloc.get_traced_memory()[1] < 1 << 22
    finally:
        tracemalloc.stop()


def test_a_text_cannot_steer_a_terminal():
    assert sanitize_text("a\x1b[2J\n\u202eb") == "a [2J  b"


class Ends:
    def __init__(self):
        self.to_guest, self.to_host = [], []
        self.host = JoinSession(self.to_guest.append, [m.PIECE], 0, is_host=True)
        self.guest = JoinSession(self.to_host.append, [m.DRAFTS], 0, is_host=False)

    def carry(self, now_s=0):
        """What both owners are told."""
        told = []
        while self.to_guest or self.to_host:
            end, frames = (self.host, self.to_host) if self.to_host else (self.guest, self.to_guest)
            told.append(end.receive(frames.pop(0), now_s))
        return [one for one in told if one is not None]


@pytest.fixture
def ends():
    made = Ends()
    assert is_hello(made.to_host[0])
    assert made.guest.open(m.PIECE) is None
    made.guest.tick(0)
    assert [hello.services for hello in made.carry()] == [(m.DRAFTS,), (m.PIECE,)]
    return made


def test_credit_comes_back_by_quarters_of_the_window(ends):
    stream = ends.host.open(m.DRAFTS)
    for number in range(1, 10):
        ends.host.send(stream, bytes(m.DATA_BYTES_MAX))
        ends.guest.record_consumed(stream, len(ends.carry()[-1].payload))
        ends.carry()
        assert ends.host.room(stream) == m.WINDOW_BYTES - number % 8 * m.DATA_BYTES_MAX
    ends.host.send(stream, b"crosses the CLOSE")
    ends.guest.close(stream)
    ends.guest.close(stream)
    assert ends.carry() == [m.Close(stream=stream)]


def test_only_the_answer_to_the_latest_ping_is_a_round_trip(ends):
    ends.host.tick(1)
    ends.host.tick(1.5)
    ends.host.tick(2)
    ends.guest.receive(ends.to_guest.pop(0), 2)
    assert ends.host.receive(ends.to_host.pop(), 2.125) is ends.host.round_trip_s is None
    ends.carry(2.25)
    assert ends.host.round_trip_s == 0.25
    with pytest.raises(JoinError, match="no answer"):
        ends.host.tick(12.5)


def test_an_open_that_cannot_be_made_leaves_the_link_in_step(ends):
    with pytest.raises(ValidationError):
        ends.guest.open(m.PIECE, b"no digest")
    streams = [ends.guest.open(m.PIECE) for _ in range(STREAMS_MAX + 1)]
    assert [*(one.stream for one in ends.carry()), None] == streams


def test_a_frame_that_is_lost_ends_the_link(ends):
    for task in (1, 2, 3):
        ends.guest.tell(m.Status(task=task))
    assert ends.host.receive(ends.to_host[0], 0).task == 1
    with pytest.raises(JoinError, match="gap"):
        ends.host.receive(ends.to_host[2], 0)
    with pytest.raises(ByeError, match="revoked"):
        ends.guest.receive(farewell(m.Bye(reason="revoked")), 0)


@pytest.mark.parametrize(
    ("message", "said"),
    [
        (m.Status(), "unexpected"),
        (m.Open(stream=5, service=m.DRAFTS), "out of turn"),
        (m.Open(stream=3, service=m.PIECE), "not on offer"),
        (m.Close(stream=3), "never opened"),
        (m.Credit(stream=1, size=1), "window"),
    ],
)
def test_what_breaks_the_protocol_is_a_join_error(ends, message, said):
    ends.host.open(m.DRAFTS)
    ends.host.tell(message)
    with pytest.raises(JoinError, match=said):
        ends.carry()


def test_an_unknown_type_is_ignored_after_the_hello_of_this_version(ends):
    assert ends.host.receive(b"\1\0\0\0\xff", 0) is None
    for first, said in [(b"\xff", "no HELLO"), (m.encode(m.Hello(version=2, services=())), "version")]:
        with pytest.raises(JoinError, match=said):
            Ends().host.receive(bytes(4) + first, 0)


def test_a_link_outlasts_an_outage_while_its_guest_computes(ends):
    ends.host.peer = m.Hello(version=1, services=(m.COMPUTE,))
    with pytest.raises(JoinError, match="no answer for 10 s"):
        ends.host.tick(11, is_computing=True)
    ends.host.open(m.COMPUTE)
    ends.host.tick(149, is_computing=True)
    with pytest.raises(JoinError, match="no answer for 10 s"):
        ends.host.tick(11)
    with pytest.raises(JoinError, match="no answer for 150 s"):
        ends.host.tick(151, is_computing=True)


def test_a_link_outlasts_a_long_silence_only_while_it_lends(ends):
    ends.host.peer = m.Hello(version=1, services=(m.MEMORY,))
    stream = ends.host.open(m.MEMORY)
    ends.host.tick(119)
    with pytest.raises(JoinError, match="no answer for 120 s"):
        ends.host.tick(121)
    ends.host.close(stream)
    with pytest.raises(JoinError, match="no answer for 10 s"):
        ends.host.tick(11)


def test_an_invalid_task_fails_and_the_link_goes_on(ends):
    task = m.Task.model_construct(number=7, target="model", form="no name")
    ends.host.tell(task)
    refused, status = ends.carry()
    assert (refused.status, status.task, status.phase) == (status, 7, "failed")
    for sender, number in [(ends.guest, 7), (ends.host, -1)]:
        sender.tell(task.model_copy(update={"number": number}))
        with pytest.raises(JoinError, match="a bad TASK"):
            ends.carry()
