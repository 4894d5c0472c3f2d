"""Fuzz targets for both ends of a pairing and of a link. Their behaviour depends only on the frames that they get.

Escapes: ``exception`` (anything but JoinError), ``limit`` (a guess, stream, byte or path too many), ``damage`` (a frame
out of sequence is taken) and ``pairing`` (one without the code, or with another key). The host is `Side.VERIFIER`.
"""

from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Final

from dspark_proto.join import messages as m
from dspark_proto.join import pairing
from dspark_proto.join.fields import JoinError, JoinRecord
from dspark_proto.join.session import NUMBER_BYTES, STREAMS_MAX, JoinSession
from dspark_proto.join.task import HubOrigin, Task, TaskFile, TaskFilePiece
from tests.lab.fuzzing.pair import Parcel, Side
from tests.lab.fuzzing.trial import Escape

HOST = Side.VERIFIER
GUEST = Side.DRAFTER
_PARTIES: Final = {HOST: pairing.Party(b"h" * 32, "first"), GUEST: pairing.Party(b"g" * 32, "second")}
_CODE: Final = pairing.PairingCode(7, ("copper", "violin"))
_PIECES: Final = tuple(TaskFilePiece(offset=offset, size=4096, digest=bytes(32)) for offset in (0, 8192))
_ORIGIN: Final = HubOrigin(repository="some/model", commit="0" * 40, name="model.safetensors")
_FILES: Final = (
    TaskFile(name="config.json", size=4096, pieces=_PIECES[:1]),
    TaskFile(name="model.safetensors", size=1 << 20, pieces=_PIECES, origin=_ORIGIN),
)
_FRAME_S: Final = 0.2


class JoinTrial(ABC):
    """A host and a guest under test. `sent` holds the frames that they have sent, and that are not delivered yet."""

    def __init__(self) -> None:
        self.sent: deque[Parcel] = deque()

    def feed(self, parcel: Parcel) -> bool:
        """Whether the frame was accepted. Raises Escape."""
        try:
            self._take(*parcel)
        except JoinError:
            return False
        except Escape:
            raise
        except Exception as error:
            raise Escape("exception", f"in joining: {type(error).__name__}: {error}") from error
        return True

    @abstractmethod
    def _take(self, to: Side, frame: bytes) -> None: ...


class PairingTrial(JoinTrial):
    """One invitation, and a guest that tries again and again."""

    def __init__(self, *, knows_code: bool) -> None:
        super().__init__()
        self._code = _CODE if knows_code else pairing.PairingCode(_CODE.number, ("copper", "cello"))
        self._entropy = Random(0).randbytes
        self._guesses = 0
        self._invitation = pairing.Invitation(_CODE, _PARTIES[HOST], 0)
        self._connect()

    def _connect(self) -> None:
        self._host = pairing.HostPairingAttempt(self._invitation, self._entropy)
        self._guest = pairing.GuestPairingAttempt(self._code, _PARTIES[GUEST], self._entropy)
        self._has_proved = False
        self.sent.append(Parcel(HOST, self._guest.knock))

    def _take(self, to: Side, frame: bytes) -> None:
        try:
            if to is HOST:
                self._answer(frame)
            elif self._has_proved:
                self._paired(HOST, self._guest.confirmed(frame))
                self._connect()
            else:
                self.sent.append(Parcel(HOST, self._guest.prove(frame)))
                self._has_proved = True
        except JoinError:
            self._connect()
            raise

    def _answer(self, frame: bytes) -> None:
        self.sent.append(Parcel(GUEST, answer := self._host.answer(frame, 0)))
        said = m.decode(answer)
        if isinstance(said, m.Confirm) or (isinstance(said, m.Refuse) and said.reason == "code"):
            self._guesses += 1
        if self._guesses > pairing.TRIES:
            raise Escape("limit", "a host has judged a guess too many")
        if self._invitation.guest is not None:
            self._paired(GUEST, self._invitation.guest)

    def _paired(self, side: Side, party: pairing.Party) -> None:
        if self._code != _CODE or party != _PARTIES[side] or self._invitation.guest is None:
            raise Escape("pairing", "a pairing without the code, or with another key or name")


class LinkTrial(JoinTrial):
    """Owners open streams, answer what comes on some, and take nothing from the others. A refusal ends it."""

    def __init__(self) -> None:
        super().__init__()
        self.taken: Counter[Side] = Counter()
        self.opened: dict[Side, list[int]] = {HOST: [], GUEST: []}
        """The streams that an end has let its peer open, the closed ones too."""
        self._open: dict[Side, set[int]] = {HOST: set(), GUEST: set()}
        self._held: Counter[tuple[Side, int]] = Counter()
        self._sessions = {
            side: JoinSession(partial(self._send, side), [m.DRAFTS], 0, is_host=side is HOST) for side in (GUEST, HOST)
        }

    def _send(self, side: Side, frame: bytes) -> None:
        self.sent.append(Parcel(GUEST if side is HOST else HOST, frame))
        if isinstance(said := m.decode(frame[NUMBER_BYTES:]), m.Credit):
            self._held[side, said.stream] -= said.size

    def _take(self, to: Side, frame: bytes) -> None:
        now_s = self.taken[to] * _FRAME_S
        message = self._sessions[to].receive(frame, now_s)
        if int.from_bytes(frame[:NUMBER_BYTES], "little") != self.taken[to]:
            raise Escape("damage", "a link has taken a frame out of sequence")
        self.taken[to] += 1
        self._act(to, self._sessions[to], message)
        if len(self._open[to]) > STREAMS_MAX or max(self._held.values(), default=0) > m.WINDOW_BYTES:
            raise Escape("limit", "a link holds too many streams or bytes")
        self._sessions[to].tick(now_s)

    def _act(self, side: Side, session: JoinSession, message: JoinRecord | m.Data | None) -> None:
        match message:
            case m.Hello():
                session.tell(Task(number=1, target="model", target_files=_FILES) if side is HOST else m.Status(task=1))
                for _ in range(2):
                    session.open(m.DRAFTS, bytes(32))
            case m.Open():
                self.opened[side].append(message.stream)
                self._open[side].add(message.stream)
                session.send(message.stream, b"round")
            case m.Data():
                self._held[side, message.stream] += len(message.payload)
                is_first_of_its_side = message.stream in (1, 2)
                if is_first_of_its_side:  # it echoes, while later streams close or fill their windows
                    session.record_consumed(message.stream, len(message.payload))
                    session.tell(m.Credit(stream=message.stream, size=0))
                    session.send(message.stream, b"round")
                elif len(message.payload) < m.DATA_BYTES_MAX:
                    session.close(message.stream)
                    self._open[side].discard(message.stream)
            case m.Close():
                self._open[side].discard(message.stream)
            case Task():
                if any(file.name[:1] == "." or set(file.name) & set("/\\:\0") for _, file in message.files()):
                    raise Escape("limit", "a TASK names a path")


JOIN_STAGES: Final[dict[str, Callable[[], JoinTrial]]] = {
    "pairing": partial(PairingTrial, knows_code=True),
    "guessing": partial(PairingTrial, knows_code=False),
    "link": LinkTrial,
}
