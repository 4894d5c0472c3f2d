"""Peers with one bug each in what version 2.1 adds: tokens in place of taps, scopes, fillers, working ahead."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import Any

from ...bodies import describe
from ...canonical import decode_canonical
from ...frame import Frame, encode_frame
from ...hello import Accept, Hello, Reject
from ...limits import NO_COMMIT
from ...messages import Context, Open, Pong, Reset, Row, Step, StepItem
from ...philox import DrawKey
from ...registry import BodyKind, Dtype, ErrorCode, WireVersion
from ..drafted_rows import DraftedRow, filler
from ..facts import drafter_parameters, reference_facts, verifier_parameters
from ..filters import Filter, Shell, again, deaf_to, fields, items, on, slot_of
from ..record import Role
from ..reference_drafter import ReferenceDrafter
from ..reference_verifier import ReferenceVerifier
from .mutant import Mutant

V2_0 = int(WireVersion.V2_0)
V2_1 = int(WireVersion.V2_1)
_FACTS = reference_facts(reads_taps=False)
_TAP_FIELDS = slice(5, 8)
_IDLE_NS = 40_000_000


def _with_bodies(frame: Frame, shapes: list[tuple[BodyKind, Dtype, int, int]], bodies: list[bytes]) -> bytes:
    """CONTEXT or STEP around other bodies."""
    message: Any = frame.message
    kind = message.bodies[0].checksum_kind
    described = tuple(describe(*shape, body, kind) for shape, body in zip(shapes, bodies, strict=True))
    return bytes(encode_frame(replace(message, bodies=described), frame.prefix.key, bodies))


def _overlooks_taps(when: Callable[[list[Any]], bool]) -> Filter:
    """The three fields about taps count as the drafter's own where ``when`` holds for them."""

    def change(shell: Shell, hello: Hello) -> dict[str, Any]:
        values: Any = decode_canonical(hello.compat)
        if hello.wire_versions != (V2_1,) or not when(values[_TAP_FIELDS]):
            return {}
        compat = _FACTS.compatibility.encoded()
        return {"compat": compat, "compat_hash": sha256(compat).digest()}

    return fields(Hello, change)


def _any_kind(shell: Shell, frame: Frame) -> bytes | None:
    """A body of four bytes a row is token ids, whatever it calls itself."""
    message: Any = frame.message
    if not message.bodies or any(body.body_bytes != 4 * body.rows for body in message.bodies):
        return None
    shapes = [(BodyKind.TOKENS, Dtype.INT32, body.rows, 1) for body in message.bodies]
    return _with_bodies(frame, shapes, [bytes(body) for body in frame.bodies])


def _by_version(shell: Shell, frame: Frame) -> bytes | None:
    """Accept token ids in version 2.1, although taps were negotiated."""
    message: Any = frame.message
    terms = shell.inner.connection.negotiated
    if terms is None or terms.version != V2_1 or [body.kind for body in message.bodies] != [BodyKind.TOKENS]:
        return None
    shape = (BodyKind.TAPS, terms.tap_dtype, message.rows, terms.tap_row_bytes // 2)
    return _with_bodies(frame, [shape], [bytes(message.rows * terms.tap_row_bytes)])


def unbounded(kind: type[Context | Step]) -> Filter:
    """Ids in the bodies of one message type are not compared with the vocabulary size."""

    def passed(shell: Shell, raw: bytes) -> list[bytes]:
        connection = shell.inner.connection
        if connection.negotiated is not None and len(raw) > 6:
            size = 2**32 if raw[6] == kind.TYPE else _FACTS.compatibility.vocab_size
            connection.negotiated = replace(connection.negotiated, vocab_size=size)
        return [raw]

    return passed


def adopts(shell: Shell, item: StepItem) -> dict[str, Any]:
    slot = slot_of(shell, item.slot)
    if slot is not None and item.accepted_count == NO_COMMIT and item.tap_rows > len(slot.known_tokens):
        slot.digest = None
    return {}


def forgets_drafts(shell: Shell, item: StepItem) -> dict[str, Any]:
    slot = slot_of(shell, item.slot)
    if slot is not None and item.tap_rows:
        slot.known_tokens = ()
    return {}


def _by_fields(shell: Shell, frame: Frame) -> bytes:
    """A STEP whose items were seen before is that STEP again."""
    assert isinstance(frame.message, Step)
    first: bytes = shell.memory.setdefault(frame.message.items, again(frame))
    return first


def unscoped(shell: Shell, message: Open | Reset) -> dict[str, Any]:
    return {"start_digest": bytes(8)} if message.context_start == 0 else {}


class _FullFillers(ReferenceDrafter):
    """Gives up with confidence 0, and sends whole rows all the same."""

    def _rows(self, item: StepItem, policy: Any) -> list[DraftedRow]:
        honest = super()._rows(item, policy)
        return [replace(self._row(item, policy, index), confidence=one.confidence) for index, one in enumerate(honest)]


class Holes(ReferenceDrafter):
    """Goes on after a filler."""

    def _rows(self, item: StepItem, policy: Any) -> list[DraftedRow]:
        return [*super()._rows(item, policy)[:-1], self._row(item, policy, item.depth - 1)]


class LateFillers(ReferenceDrafter):
    """Ends the chain where it has drawn an unlikely token."""

    def _rows(self, item: StepItem, policy: Any) -> list[DraftedRow]:
        rows = super()._rows(item, policy)
        likely = [one.counts[one.ids.index(one.token)] == max(one.counts) for one in rows]
        return [one if all(likely[: index + 1]) else filler(0) for index, one in enumerate(rows)]


class _Ahead(ReferenceDrafter):
    """Has used a pause to work ahead, under the key of the round before."""

    _heard_ns = 0
    _idled = False

    def receive(self, frame: bytes, now_ns: int) -> list[bytes]:
        self._idled = now_ns - self._heard_ns >= _IDLE_NS
        self._heard_ns = now_ns
        return super().receive(frame, now_ns)

    def _uniform(self, key: DrawKey) -> int:
        return super()._uniform(replace(key, round=key.round - 1) if self._idled and key.round else key)


def zeros(when: Callable[[Shell, StepItem], bool]) -> Filter:
    """Some items of a STEP have zeros for token ids."""

    def edit(shell: Shell, frame: Frame) -> bytes | None:
        step = frame.message
        assert isinstance(step, Step)
        with_rows = (item for item in step.items if item.tap_rows)
        bodies = [
            bytes(len(body) if one.kind is BodyKind.TOKENS and when(shell, next(with_rows)) else body)
            for one, body in zip(step.bodies, frame.bodies, strict=True)
        ]
        return _with_bodies(frame, [body.shape[:4] for body in step.bodies], bodies) if bodies else None

    return on(Step, edit)


def second_in_a_row(shell: Shell, item: StepItem) -> bool:
    """Whether this item and the one before it both follow a round whose reply was not used."""
    key = (item.slot, item.generation)
    alone = item.round > 1 and item.accepted_count == NO_COMMIT
    before = shell.memory.get(key, False)
    shell.memory[key] = alone
    return bool(alone and before)


def note_refusal(shell: Shell, frame: Frame) -> None:
    shell.memory["refused"] = True


def falls_back(shell: Shell, hello: Hello) -> dict[str, Any]:
    return {"wire_versions": (V2_0,)} if shell.memory.pop("refused", False) else {}


def _free_credit(shell: Shell, frame: Frame) -> list[bytes]:
    assert isinstance(frame.message, Accept)
    return [again(frame), bytes(encode_frame(Pong(frame.message.epoch, 0, 0, 2**40)))]


def refuses_fillers(shell: Shell, frame: Frame) -> list[bytes] | None:
    """Loses a ROW whose last record has confidence 0."""
    return [] if frame.bodies and not any(frame.bodies[0][-4:]) else None


def _drafter(incoming: Filter | None = None, outgoing: Filter | None = None, reads_taps: bool = False) -> Shell:
    return Shell(ReferenceDrafter(drafter_parameters(reference_facts(reads_taps=reads_taps))), incoming, outgoing)


def _verifier(incoming: Filter | None = None, outgoing: Filter | None = None) -> Shell:
    return Shell(ReferenceVerifier(verifier_parameters(_FACTS)), incoming, outgoing)


def is_long(step: Step) -> bool:
    return any(item.tap_rows > 32 for item in step.items)


def versions(*listed: int) -> Filter:
    return fields(Hello, lambda s, m: {"wire_versions": listed})


Kinds = tuple[tuple[str, str, Callable[[], Any]], ...]

_DRAFTERS: Kinds = (
    (
        "row-bytes",
        "counts a token id as taps",
        partial(_drafter, None, fields(Accept, lambda s, m: {"tap_row_bytes": 4})),
    ),
    ("any-version", "drafts without taps in any version", partial(_drafter, versions(V2_1))),
    ("mute", "does not say what it needs", partial(_drafter, None, fields(Reject, lambda s, m: {"drafter_value": ""}))),
    (
        "first-version",
        "knows only the first version",
        partial(_drafter, fields(Hello, lambda s, m: {"wire_versions": m.wire_versions[:1]})),
    ),
    ("any-taps", "takes a verifier with taps", partial(_drafter, _overlooks_taps(lambda taps: taps[0] and taps[2]))),
    (
        "any-form",
        "takes any width without layers",
        partial(_drafter, _overlooks_taps(lambda taps: taps[2] and not taps[0])),
    ),
    ("short-steps", "has room for one round's tokens", partial(_drafter, deaf_to(Step, is_long))),
    ("one-body", "takes one body in a STEP", partial(_drafter, deaf_to(Step, lambda step: len(step.bodies) > 1))),
    ("context-kind", "takes TAPS of CONTEXT for token ids", partial(_drafter, on(Context, _any_kind))),
    ("step-kind", "takes TAPS of STEP for token ids", partial(_drafter, on(Step, _any_kind))),
    ("context-range", "takes any id in CONTEXT", partial(_drafter, unbounded(Context))),
    ("step-range", "takes any id in STEP", partial(_drafter, unbounded(Step))),
    ("adopts", "adopts the digest after rounds without drafts", partial(_drafter, items(adopts))),
    ("forgets-drafts", "does not compare tokens with its drafts", partial(_drafter, items(forgets_drafts))),
    ("retry-by-fields", "does not compare the tokens of a retry", partial(_drafter, on(Step, _by_fields))),
    ("open-unscoped", "ignores the scope of OPEN", partial(_drafter, fields(Open, unscoped))),
    ("reset-unscoped", "ignores the scope of RESET", partial(_drafter, fields(Reset, unscoped))),
    ("full-fillers", "sends fillers of several entries", partial(_FullFillers, drafter_parameters(_FACTS))),
    ("holes", "sends a draft after a filler", partial(Holes, drafter_parameters(_FACTS))),
    ("late-fillers", "chooses fillers by the draw", partial(LateFillers, drafter_parameters(_FACTS))),
)

_DRAFTERS_WITH_TAPS: Kinds = (
    (
        "lowest-version",
        "takes 2.0 where both list 2.1",
        partial(
            _drafter,
            fields(Hello, lambda s, m: {"wire_versions": (V2_0,)} if m.wire_versions == (V2_0, V2_1) else {}),
            None,
            True,
        ),
    ),
    ("body-by-version", "takes tokens for taps in 2.1", partial(_drafter, on(Context, _by_version), None, True)),
    (
        "old-limits",
        "calls no taps a bad field in 2.1",
        partial(
            _drafter,
            None,
            fields(
                Reject,
                lambda s, m: {"code": ErrorCode.BAD_FIELD} if m.field == "tap_layers" and not m.verifier_value else {},
            ),
            True,
        ),
    ),
    (
        "new-limits",
        "calls no taps incompatible in 2.0",
        partial(
            _drafter,
            None,
            fields(Reject, lambda s, m: {"code": ErrorCode.INCOMPATIBLE} if m.field.endswith(".tap_layers") else {}),
            True,
        ),
    ),
    ("stale-ahead", "works ahead under the wrong key", partial(_Ahead, drafter_parameters(reference_facts()))),
)

_VERIFIERS: Kinds = (
    ("lists-2-0", "lists 2.0 without taps", partial(_verifier, None, versions(V2_0, V2_1))),
    (
        "falls-back",
        "asks for 2.0 after a refusal",
        partial(_verifier, on(Reject, note_refusal), fields(Hello, falls_back)),
    ),
    ("any-row-bytes", "ignores tap row bytes", partial(_verifier, fields(Accept, lambda s, m: {"tap_row_bytes": 0}))),
    ("any-version", "takes ACCEPT of 2.0", partial(_verifier, fields(Accept, lambda s, m: {"wire_version": V2_1}))),
    (
        "long-zeros",
        "loses the tokens of long rounds",
        partial(_verifier, None, zeros(lambda s, item: item.tap_rows > 5)),
    ),
    (
        "gap",
        "loses the tokens of a second round without drafts",
        partial(_verifier, None, zeros(second_in_a_row)),
    ),
    ("reset-unscoped", "names no scope in RESET", partial(_verifier, None, fields(Reset, unscoped))),
    ("free-credit", "needs no credit for token ids", partial(_verifier, on(Accept, _free_credit))),
    ("no-fillers", "refuses confidence 0", partial(_verifier, on(Row, refuses_fillers))),
)


def token_mutants() -> list[Mutant]:
    """All of them."""
    found = [Mutant(f"drafter-{name}", Role.DRAFTER, bug, make) for name, bug, make in _DRAFTERS_WITH_TAPS]
    for role, kinds in ((Role.DRAFTER, _DRAFTERS), (Role.VERIFIER, _VERIFIERS)):
        found += [Mutant(f"{role}-tokens-{name}", role, bug, make, reads_taps=False) for name, bug, make in kinds]
    return found
