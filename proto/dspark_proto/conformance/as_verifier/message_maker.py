"""Builds the messages that a verifier may send next, for conformance cases that test a drafter.

SPEC.md 1 and 7 define the terms.
"""

from typing import Any

from ...bodies import BodyDescriptor, describe
from ...buffers import Buffer
from ...digest import prefix_digest
from ...frame import encode_frame
from ...limits import NO_COMMIT
from ...messages import Context, Open, Step, StepItem
from ...prefix import NO_KEY, Key
from ...registry import DTYPE_BYTES, BodyKind, Checksum, Dtype, Lane, SupportPolicy, WireVersion
from ..facts import allows_lane
from ..forge import encode_token_ids
from ..judging import TrackedSlot
from .handshake import HarnessHandshake


class MessageMaker:
    """Builds valid messages from the slots' tracked state. The case sends them, possibly after corrupting them."""

    def __init__(self, handshake: HarnessHandshake, slots: dict[int, TrackedSlot]) -> None:
        self._handshake = handshake
        self.facts = handshake.facts
        self.slots = slots
        self.generation = 0
        self._last_session = 1000

    def new_generation(self) -> int:
        """Return a generation number above all earlier ones. Each OPEN, RESET, CANCEL and CLOSE needs a new number."""
        self.generation += 1
        return self.generation

    def open_message(self, slot: int = 0, **changes: Any) -> tuple[Open, Key]:
        """Build an OPEN and its key, with a new session and generation. ``changes`` overrides the OPEN's fields.

        The default lane is the first that both sides allow.
        """
        self.generation += 1
        self._last_session += 1
        is_version_1 = self._handshake.negotiated.wire_version == WireVersion.V1_0
        allowed_lanes = [Lane.GREEDY] if is_version_1 else [lane for lane in Lane if allows_lane(self.facts, lane)]
        lane = changes.pop("lane", None) or allowed_lanes[0]
        max_support = SupportPolicy.K1 if is_version_1 else self._handshake.negotiated.max_support
        values: dict[str, Any] = {
            "session": self._last_session,
            "seed": 2**64 - 5,
            "draft_temperature_micro": 1_000_000 if lane is Lane.RATIO else 0,
            "support": max(policy for policy in SupportPolicy if 0 < policy <= max_support),
            "lane": lane,
            "choice": 0,
            "context_start": 0,
            "start_digest": bytes(8),
            "processor_version": 0,
            "grammar_version": 0,
            "stop_version": 0,
        }
        return Open(**(values | changes)), Key(slot, self.generation)

    def token_at(self, tracked: TrackedSlot, position: int) -> int:
        """Return the token at ``position``. A position without a token yet gets an arbitrary, fixed token."""
        return tracked.tokens.setdefault(position, (3 + 7 * position) % min(97, self.facts.compatibility.vocab_size))

    def digest(self, tracked: TrackedSlot, end: int) -> bytes:
        """Return the running hash of the slot's tokens before the position ``end``."""
        return prefix_digest(
            [self.token_at(tracked, p) for p in range(tracked.context_start, end)], tracked.start_digest
        )

    def taps(self, rows: int, fill: int = 1) -> bytes:
        """Return tap rows of small, finite numbers. A drafter without taps gets token ids of the value ``fill``."""
        if not self.facts.compatibility.reads_taps:
            return encode_token_ids([fill] * rows)
        return bytes([fill]) * (rows * self._handshake.negotiated.tap_row_bytes)

    def _token_ids(self, tracked: TrackedSlot, rows: int) -> bytes:
        return encode_token_ids([self.token_at(tracked, tracked.context_end + row) for row in range(rows)])

    def _body(self, tracked: TrackedSlot, rows: int, fill: int) -> bytes:
        """Return the drafter's input for the next ``rows`` positions: their taps, or their token ids."""
        return self.taps(rows, fill) if self.facts.compatibility.reads_taps else self._token_ids(tracked, rows)

    def context_frame(self, slot: int, rows: int, *, tokens: bool = True, fill: int = 1, **changes: Any) -> bytes:
        """Build a CONTEXT that continues the slot's context, without updating ``slots``.

        ``tokens`` adds the optional body of token ids to the taps. ``fill`` is the value of every tap byte, and
        ``changes`` overrides fields of the message or its ``key``.
        """
        tracked = self.slots[slot]
        bodies: list[bytes] = [self._body(tracked, rows, fill)]
        descriptors = [self.describe_taps(bodies[0], rows)]
        if (tokens and self.facts.compatibility.reads_taps) or self.facts.compatibility.reads_final_norm:
            bodies.append(self._token_ids(tracked, rows))
            descriptors.append(self._describe_tokens(bodies[1], rows))
        values: dict[str, Any] = {
            "session": tracked.session,
            "first_position": tracked.context_end,
            "rows": rows,
            "bodies": tuple(descriptors),
        }
        key = changes.pop("key", Key(slot, tracked.generation))
        return bytes(encode_frame(Context(**(values | changes)), key, bodies))

    def _describe_tokens(self, ids: Buffer, rows: int, checksum: Checksum | None = None) -> BodyDescriptor:
        return describe(
            BodyKind.TOKENS, Dtype.INT32, rows, 1, ids, checksum or self._handshake.negotiated.checksum_kind
        )

    def describe_taps(self, taps: Buffer, rows: int, checksum: Checksum | None = None) -> Any:
        """Return the descriptor of a TAPS body, or of a TOKENS body for a drafter without taps."""
        if not self.facts.compatibility.reads_taps:
            return self._describe_tokens(taps, rows, checksum)
        dtype = self.facts.compatibility.tap_dtype
        entries = self._handshake.negotiated.tap_row_bytes // DTYPE_BYTES[dtype]
        return describe(BodyKind.TAPS, dtype, rows, entries, taps, checksum or self._handshake.negotiated.checksum_kind)

    def step_item(self, slot: int = 0, *, accept: int | None = 0, fill: int = 1, **changes: Any) -> StepItem:
        """Build a slot's next STEP item. It commits ``accept`` drafts of the last reply, or nothing if that is None.

        The item's ``taps`` holds token ids for a drafter without taps, so that one case serves both kinds of drafter.
        """
        tracked = self.slots[slot]
        accepted = NO_COMMIT
        commit_token = 0
        rows = 1
        if tracked.reply is not None and accept is not None:
            last_item = tracked.reply.item
            accepted = min(accept, last_item.depth)
            for index in range(accepted):
                tracked.tokens[last_item.anchor_position + 1 + index] = tracked.reply.tokens[index]
            commit_token = self.token_at(tracked, last_item.anchor_position + 1 + accepted)
            rows = accepted + 1
        rows = changes.pop("tap_rows", rows)
        anchor_position = tracked.context_end + rows
        values: dict[str, Any] = {
            "session": tracked.session,
            "slot": slot,
            "generation": tracked.generation,
            "round": tracked.round + 1,
            "anchor_token": self.token_at(tracked, anchor_position),
            "anchor_position": anchor_position,
            "prefix_digest": self.digest(tracked, anchor_position),
            "depth": self._handshake.negotiated.max_depth,
            "lane": tracked.lane,
            "accepted_count": accepted,
            "commit_token": commit_token,
            "tap_first": tracked.context_end,
            "tap_rows": rows,
            "taps": self._body(tracked, rows, fill),
            "token_ids": self._token_ids(tracked, rows) if self.facts.compatibility.reads_final_norm else b"",
        }
        return StepItem(**(values | changes))

    def step_frame(self, *items: StepItem) -> bytes:
        """Encode a STEP with these items, without updating ``slots``."""
        bodies = []
        descriptors = []
        for item in (item for item in items if item.tap_rows):
            bodies.append(item.taps)
            descriptors.append(self.describe_taps(item.taps, item.tap_rows))
            if self.facts.compatibility.reads_final_norm:
                bodies.append(item.token_ids)
                descriptors.append(self._describe_tokens(item.token_ids, item.tap_rows))
        key = Key(items[0].slot, items[0].generation, items[0].round) if len(items) == 1 else NO_KEY
        return bytes(encode_frame(Step(items, tuple(descriptors)), key, bodies))
