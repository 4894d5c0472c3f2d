"""An in-memory drafter that serves the drafts of a *capture* (a recorded connection), to replay it without a network.

It runs this package's real `DrafterConnection` with the captured drafter's handshake parameters. It answers each
request for drafts (a STEP item) with the drafts that the capture holds for that slot, generation and round. So every
answer can have the same bytes again. An item stays unanswered if its captured reply is missing or malformed.
"""

from collections.abc import Iterable

from ..buffers import Buffer
from ..drafter.connection import DrafterConnection
from ..errors import RemoteProtocolError
from ..events import ContextArrived, HelloReceived, StepArrived
from ..hello import Accept, Hello
from ..limits import VOCAB_MAX
from ..messages import STATUS_OK, Completion, StepItem
from ..negotiation import HelloParameters, capacities_of, compatibility_of
from ..prefix import Key
from ..registry import Capability, ErrorCode, Representation, WireVersion, version_text
from ..rows import ENTRY_BYTES, ReplyLayout, check_reply, implied_entries
from .answers import Answer, AnswerBuilder
from .checks import examine
from .records import CaptureError, Direction, Entry, EntryKind


class OwnDrafter:
    """A `ReplayTarget` that plays the drafter of ``entries``, which are one connection of a capture.

    Raises :class:`CaptureError` when the capture has no HELLO with an ACCEPT.
    """

    def __init__(self, entries: Iterable[Entry]) -> None:
        frames = [entry for entry in entries if entry.kind is EntryKind.FRAME]
        self._drafter = DrafterConnection(_captured_parameters(frames))
        self._replies: dict[Key, Answer] = {}
        builder = AnswerBuilder()
        for entry in frames:
            answer = builder.take(entry.content) if entry.direction is Direction.DOWN else None
            if answer is not None and answer.name == "reply":
                self._replies.setdefault(answer.key, answer)
        self._outbox: list[bytes] = []
        self._now_ns = 0

    def send(self, frame: bytes) -> None:
        """Deliver one frame to the drafter, and queue its answers."""
        self._now_ns += 1
        answers: list[memoryview] = []
        for event in self._drafter.receive(frame, self._now_ns):
            if isinstance(event, HelloReceived):
                answers.append(self._drafter.reject() if event.code else self._drafter.accept(self._now_ns))
            elif isinstance(event, ContextArrived):
                self._drafter.context_consumed(event.credit_rows)
            elif isinstance(event, StepArrived):
                for item in event.items:
                    answers += self._propose(item)
        self._outbox += [bytes(answer_frame) for answer_frame in (*answers, *self._drafter.frames_to_send())]

    def receive(self, timeout_ms: int) -> list[bytes]:
        frames = self._outbox
        self._outbox = []
        return frames

    def _propose(self, item: StepItem) -> list[memoryview]:
        """Return the frames that answer ``item`` with its captured drafts, or none if they are unusable."""
        answer = self._replies.get(Key(item.slot, item.generation, item.round))
        if answer is None:
            return []
        completion = answer.last
        assert isinstance(completion, Completion)
        if completion.status != STATUS_OK:
            return self._drafter.fail(item, _failure_code(completion.status))
        layout = _reply_layout(answer)
        if layout is None:
            return []
        try:
            records = check_reply(memoryview(b"".join(answer.content)), layout, VOCAB_MAX)
        except RemoteProtocolError:
            return []
        ids, q = _ids_and_probabilities(answer, layout, records.tokens)
        return self._drafter.reply(
            item, records.tokens, records.entries, ids, q, completion.draft_us, records.confidences
        )


def _ids_and_probabilities(answer: Answer, layout: ReplyLayout, tokens: tuple[int, ...]) -> tuple[Buffer, Buffer]:
    """Return the token ids and probabilities of a reply's rows. Version 1 sends none, and implies one-hot rows."""
    if layout.tokens_only:
        return implied_entries(tokens)
    _records, *ids, q = answer.content  # dense rows have no ids
    return b"".join(ids), q


def _failure_code(status: int) -> ErrorCode:
    return ErrorCode(status) if status in list(ErrorCode) else ErrorCode.DRAFT_FAILED


def _reply_layout(answer: Answer) -> ReplyLayout | None:
    """Return the layout of a whole reply, or None if its ROW frames are incomplete or inconsistent."""
    if not answer.rows or not answer.content:
        return None
    depth = answer.rows[0].depth
    support = answer.rows[0].support
    tokens_only = answer.rows[0].representation is Representation.TOKENS
    layout = ReplyLayout(depth, support, len(answer.content[-1]) // (ENTRY_BYTES * depth), tokens_only)
    sizes = [length for _, length in layout.spans(0, depth)]
    return layout if [len(part) for part in answer.content] == sizes else None


def _negotiated_versions(accept: Accept) -> tuple[WireVersion, ...]:
    if accept.wire_version not in list(WireVersion):
        raise CaptureError(f"the capture is of wire version {version_text(accept.wire_version)}")
    return (WireVersion(accept.wire_version),)


def _captured_parameters(frames: list[Entry]) -> HelloParameters:
    """Return the captured drafter's handshake parameters, from the first ACCEPT and the last HELLO before it."""
    hello: Hello | None = None
    for entry in frames:
        message = examine(entry.content).message
        if isinstance(message, Hello):
            hello = message
        elif isinstance(message, Accept) and hello is not None:
            return HelloParameters(
                compatibility_of(hello),
                epoch=message.epoch,
                **capacities_of(message),
                authentication=None,
                checksums=1 << (message.checksum_kind - 1),  # a mask with only the negotiated algorithm
                dense_rows=bool(message.capabilities & Capability.DENSE_ROWS.mask),
                versions=_negotiated_versions(message),
                bare_tokens=bool(message.capabilities & Capability.BARE_TOKENS.mask),
            )
    raise CaptureError("the capture has no HELLO that was accepted; it must be recorded from the start")
