"""A correct drafter without a model, which the conformance harness tests itself against. Mutants add bugs to it.

For each drafted position it invents a small distribution (a *row*), and samples the token with the random number that
the spec derives from a `DrawKey`. So equal keys give equal drafts. Like a real worker, it reads all received frames
before it drafts, in `expire`. It answers every STEP. SPEC.md 1 defines the terms.
"""

from dataclasses import dataclass
from struct import Struct

from ..checksums import xxh3_64_bytes
from ..drafter.connection import DrafterConnection
from ..events import ContextArrived, DrafterEvent, HelloReceived, SlotOpened, StepArrived
from ..messages import StepItem
from ..negotiation import HelloParameters
from ..philox import DrawKey, drawn
from ..registry import Lane
from ..states import DrafterState
from .drafted_rows import TOTAL, DraftedRow, filler, one_hot, pack

_HASH_INPUT = Struct("<QI28x")  # the position, the anchor token, and zeros
_MAX_ENTRIES = 5


@dataclass(frozen=True)
class _SamplingSettings:
    """The sampling settings from a slot's OPEN.

    ``choice`` is the index among a request's n completions. ``support`` is the most entries per row, or 0 for dense.
    """

    seed: int
    choice: int
    support: int
    one_hot: bool


class ReferenceDrafter:
    """The drafter, as a `PeerMachine`: each method returns the frames to send."""

    def __init__(self, parameters: HelloParameters) -> None:
        self.connection = DrafterConnection(parameters)
        self._settings_by_slot: dict[int, _SamplingSettings] = {}
        self._pending: list[StepItem] = []
        self._unconsumed_context_rows = 0

    def start(self, now_ns: int) -> list[bytes]:
        """Send nothing, since the verifier speaks first."""
        return []

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        """Process one frame, and return the answers. Drafting is left to `expire`."""
        frames: list[bytes] = []
        for event in self.connection.receive(frame, now_ns):
            frames += [bytes(outgoing) for outgoing in self._on_event(event, now_ns)]
        # A challenged HELLO has ended the old connection, but gives no event until its proof arrives.
        if self.connection.state is DrafterState.CHALLENGED:
            self._unconsumed_context_rows = 0
        return [bytes(outgoing) for outgoing in self.connection.frames_to_send()] + frames

    def expire(self, now_ns: int) -> list[bytes]:
        """Consume the received context, draft the pending rounds, and free the slots of a silent verifier."""
        rows = self._unconsumed_context_rows
        self._unconsumed_context_rows = 0
        if rows:
            self.connection.context_consumed(rows)
        pending_items = self._pending
        self._pending = []
        frames = [bytes(frame) for item in pending_items for frame in self._draft(item)]
        self.connection.expire(now_ns)
        return frames + [bytes(outgoing) for outgoing in self.connection.frames_to_send()]

    def held(self) -> dict[str, int]:
        """Report nothing, since the harness asks a drafter with STATS."""
        return {}

    def _on_event(self, event: DrafterEvent, now_ns: int) -> list[memoryview]:
        match event:
            case HelloReceived(code=None):
                self._unconsumed_context_rows = 0
                return [self.connection.accept(now_ns)]
            case HelloReceived():
                self._unconsumed_context_rows = 0
                return [self.connection.reject()]
            case SlotOpened():
                greedy = event.draft_temperature_micro == 0 or event.lane is not Lane.RATIO
                self._settings_by_slot[event.slot] = _SamplingSettings(
                    event.seed, event.choice, int(event.support), greedy
                )
            case ContextArrived():
                self._unconsumed_context_rows += event.credit_rows
            case StepArrived():
                self._pending += event.items
        return []

    def _draft(self, item: StepItem) -> list[memoryview]:
        settings = self._settings_by_slot[item.slot]
        rows = self._rows(item, settings)
        packed = pack(rows, settings.support, self.connection.parameters.compatibility.vocab_size)
        confidences = [row.confidence for row in rows]
        return self.connection.reply(item, packed.tokens, packed.entries, packed.ids, packed.q, 0, confidences)

    def _rows(self, item: StepItem, settings: _SamplingSettings) -> list[DraftedRow]:
        """Return a round's rows. With `reads_tokens`, stop after 1 to 8 drafts, and pad with filler rows."""
        may_stop_early = self.connection.parameters.compatibility.reads_tokens
        real_drafts = 1 + item.anchor_token % 8 if may_stop_early else item.depth
        return [self._row(item, settings, index) if index < real_drafts else filler(0) for index in range(item.depth)]

    def _row(self, item: StepItem, settings: _SamplingSettings, index: int) -> DraftedRow:
        """Invent the distribution of the draft number ``index``, in which one token is likeliest, and sample it."""
        vocab_size = self.connection.parameters.compatibility.vocab_size
        position = item.anchor_position + 1 + index
        hash_input = _HASH_INPUT.pack(position, item.anchor_token)
        position_hash = int.from_bytes(xxh3_64_bytes(hash_input), "little")
        if settings.one_hot:
            return one_hot(position_hash % vocab_size)
        width = min(settings.support or _MAX_ENTRIES, _MAX_ENTRIES, vocab_size)
        ids = tuple(sorted({(position_hash + step * 37) % vocab_size for step in range(width)}))
        minor_count = TOTAL // (2 * len(ids))
        counts = [minor_count] * len(ids)
        counts[position_hash % len(ids)] = TOTAL - minor_count * (len(ids) - 1)
        resets = self.connection.reset_count(item.slot)
        uniform = self._uniform(DrawKey(settings.seed, position, item.round, resets, settings.choice))
        return DraftedRow(ids, tuple(counts), drawn(ids, counts, uniform))

    def _uniform(self, key: DrawKey) -> int:
        """Return the 24-bit random number for one draft. Mutants override this."""
        return key.uniform()
