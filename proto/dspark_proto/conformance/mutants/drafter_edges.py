"""Drafters that apply the wrong one of two rules, or treat the smallest number of a key as a special one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from ...canonical import encode_canonical
from ...frame import Frame, encode_frame
from ...hello import Hello, Reject
from ...messages import Context, ErrorMessage, Open, Ping, Step
from ...prefix import NO_KEY, Key
from ...registry import ErrorCode, MessageType, Scope
from ...states import SlotState
from .. import repairs
from ..filters import Filter, Shell, again, counted_as, deaf_to, on, read, slot_of
from ..forge import NEWER_TYPE, bodies_of, with_control


def _is(kind: int, raw: bytes) -> bool:
    return raw[6:7] == bytes([kind])


def _hello_by_prefix(shell: Shell, raw: bytes) -> list[bytes]:
    if _is(MessageType.HELLO, raw) and read(raw) is None:
        shell.inner.connection._slots.retire()
    return [raw]


def _error_for_reject(shell: Shell, frame: Frame) -> bytes | None:
    assert isinstance(frame.message, Reject)
    error = ErrorMessage(ErrorCode.BAD_FIELD, Scope.CONNECTION, 0, "HELLO")
    return bytes(encode_frame(error)) if frame.message.code is error.code else None


def _clear_counters(shell: Shell, frame: Frame) -> None:
    counters = shell.inner.connection.counters
    counters.update(dict.fromkeys(counters, 0))


def _obey_error(shell: Shell, frame: Frame) -> None:
    assert isinstance(frame.message, ErrorMessage)
    if frame.message.scope is Scope.CONNECTION:
        shell.inner.connection._slots.retire()


def _generation_zero(shell: Shell, frame: Frame) -> bytes | None:
    return None if frame.prefix.generation else again(frame, key=Key(frame.prefix.slot, 1))


def _highest_generation(of: Callable[[Shell, Frame], Any]) -> Filter:
    """Drops an OPEN below the highest generation among those for which ``of`` gives the same."""

    def edit(shell: Shell, frame: Frame) -> list[bytes] | None:
        group = of(shell, frame)
        shell.memory[group] = max(shell.memory.get(group, 0), frame.prefix.generation)
        return [] if frame.prefix.generation < shell.memory[group] else None

    return on(Open, edit)


def _fail_owner(shell: Shell, frame: Frame) -> None:
    assert isinstance(frame.message, ErrorMessage)
    slot = slot_of(shell, frame.prefix.slot)
    if frame.message.where in ("OPEN.lane", "OPEN.support") and slot.state is SlotState.READY:
        slot.state = SlotState.DORMANT


def _first_of_a_slot(shell: Shell, raw: bytes) -> list[bytes]:
    values: Any = repairs.values_of(raw) if _is(MessageType.STEP, raw) and repairs.sound(raw) else None
    match values:
        case [[*others, [_, slot, *_] as kept, [_, last_slot, *_]], []] if slot == last_slot:
            return [with_control(raw, encode_canonical([[*others, kept], []]))]
    return [raw]


def _unkeyed_batch(shell: Shell, frame: Frame) -> bytes | None:
    assert isinstance(frame.message, Step)
    return again(frame, key=NO_KEY) if len(frame.message.items) > 1 else None


def _uncounted_rows(when: Callable[[Any, Any, int], bool]) -> Filter:
    """Takes back the credit of a CONTEXT for which ``when(slot, credit, rows)`` holds."""

    def edit(shell: Shell, frame: Frame) -> None:
        assert isinstance(frame.message, Context)
        slot = slot_of(shell, frame.prefix.slot)
        credit = shell.inner.connection._credit
        rows = frame.message.rows
        if slot is not None and when(slot, credit, rows):
            credit.rows_received -= rows
            credit.rows_consumed -= rows

    return on(Context, edit)


def _body_as_frame(shell: Shell, raw: bytes) -> list[bytes]:
    return [raw, bodies_of(raw)] if _is(NEWER_TYPE, raw) and bodies_of(raw) else [raw]


INCOMING: tuple[tuple[str, str, Filter], ...] = (
    ("hello-by-prefix", "frees its slots for a HELLO that it cannot decode", _hello_by_prefix),
    ("counts-anew", "clears its counters at HELLO", on(Hello, _clear_counters)),
    ("errors-uncounted", "does not count a verifier's ERROR", deaf_to(ErrorMessage, lambda error: True)),
    ("obeys-error", "ends its slots when a verifier's ERROR says so", on(ErrorMessage, _obey_error)),
    ("no-nonce-0", "does not answer PING 0", deaf_to(Ping, lambda ping: ping.nonce == 0)),
    ("generation-0", "opens a slot in generation 0", on(Open, _generation_zero)),
    (
        "generations-shared",
        "compares generations across slots",
        _highest_generation(lambda shell, frame: shell.inner.connection._slots.slots),
    ),
    (
        "generations-kept",
        "remembers generations over a HELLO",
        _highest_generation(lambda shell, frame: frame.prefix.slot),
    ),
    ("first-of-a-slot", "drafts the first of a slot's two items", _first_of_a_slot),
    ("no-round-0", "takes round 0 for a used one", deaf_to(Step, lambda step: step.items[0].round == 0)),
    ("keyed-batch", "overlooks the key of a batch", on(Step, _unkeyed_batch)),
    (
        "excess-uncounted",
        "does not count rows beyond the credit",
        _uncounted_rows(lambda slot, credit, rows: rows > credit.limit() - credit.rows_received),
    ),
    (
        "dormant-uncounted",
        "does not count the rows of a dormant slot",
        _uncounted_rows(lambda slot, credit, rows: slot.state is SlotState.DORMANT),
    ),
    ("body-as-frame", "skips an unknown message without its body", _body_as_frame),
)

OUTGOING: tuple[tuple[str, str, Filter], ...] = (
    ("error-for-reject", "answers a wrong compat hash with ERROR", on(Reject, _error_for_reject)),
    ("open-fails-owner", "fails a slot's owner for another session's OPEN", on(ErrorMessage, _fail_owner)),
    (
        "exhausted-as-stale",
        "calls GENERATION_EXHAUSTED STALE_GENERATION",
        counted_as(ErrorCode.GENERATION_EXHAUSTED, ErrorCode.STALE_GENERATION),
    ),
)
