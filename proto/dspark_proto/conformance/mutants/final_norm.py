"""Peers with one bug each in what version 2.2 adds: token ids beside the tap after the final norm."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from ...bodies import describe, tokens_shape
from ...checksums import body_checksum
from ...errors import ProtocolError
from ...frame import Frame, body_views, decode_control, encode_frame
from ...hello import Accept, Hello, Reject
from ...messages import Context, Open, Reset, Row, Step
from ...prefix import read_prefix
from ...registry import BodyKind, WireVersion
from ..facts import drafter_parameters, reference_facts, verifier_parameters
from ..filters import Filter, Shell, again, deaf_to, fields, items, on
from ..record import Role
from ..reference_drafter import ReferenceDrafter
from ..reference_verifier import ReferenceVerifier
from . import tokens as tok
from .mutant import Mutant

V2_1 = int(WireVersion.V2_1)
V2_2 = int(WireVersion.V2_2)
_FACTS = reference_facts(final_norm=True)


def _invents_tokens(shell: Shell, frame: Frame) -> bytes | None:
    """Taps that come alone get zeros for their tokens."""
    message: Any = frame.message
    if [body.kind for body in message.bodies] != [BodyKind.TAPS]:
        return None
    (taps,) = message.bodies
    zeros = bytes(4 * taps.rows)
    described = taps, describe(*tokens_shape(taps.rows)[:4], zeros, taps.checksum_kind)
    return bytes(encode_frame(replace(message, bodies=described), frame.prefix.key, [*frame.bodies, zeros]))


def _taps_alone(shell: Shell, frame: Frame) -> bytes:
    message: Any = frame.message
    alone = replace(message, bodies=message.bodies[::2])
    return bytes(encode_frame(alone, frame.prefix.key, frame.bodies[::2]))


def _note_reset(shell: Shell, frame: Frame) -> None:
    shell.memory[frame.prefix.key] = True


def _alone_after_reset(shell: Shell, raw: bytes) -> list[bytes]:
    (raw,) = on(Reset, _note_reset)(shell, raw)
    return on(Context, lambda s, frame: _taps_alone(s, frame) if frame.prefix.key in s.memory else None)(shell, raw)


def _by_taps(shell: Shell, frame: Frame) -> bytes:
    """A STEP whose items and taps were seen before is that STEP again."""
    assert isinstance(frame.message, Step)
    first: bytes = shell.memory.setdefault((frame.message.items, frame.message.bodies[::2]), again(frame))
    return first


def _trusts_tokens(shell: Shell, raw: bytes) -> list[bytes]:
    """TOKENS of a STEP get the checksum that fits them."""
    view = memoryview(raw)
    try:
        prefix = read_prefix(view)
        step = decode_control(prefix, view)
    except ProtocolError:
        return [raw]
    if not isinstance(step, Step) or len(step.bodies) != 2:
        return [raw]
    bodies = [padded[: one.body_bytes] for one, padded in zip(step.bodies, body_views(prefix, step, view), strict=True)]
    taps, ids = step.bodies
    fitting = replace(ids, checksum=body_checksum(ids.checksum_kind, bodies[1]))
    return [bytes(encode_frame(replace(step, bodies=(taps, fitting)), prefix.key, bodies))]


def _counts_tokens(shell: Shell, accept: Accept) -> dict[str, Any]:
    return {"tap_row_bytes": accept.tap_row_bytes + 4}


def _drafter(incoming: Filter | None = None, outgoing: Filter | None = None) -> Shell:
    return Shell(ReferenceDrafter(drafter_parameters(_FACTS)), incoming, outgoing)


def _verifier(incoming: Filter | None = None, outgoing: Filter | None = None) -> Shell:
    return Shell(ReferenceVerifier(verifier_parameters(_FACTS)), incoming, outgoing)


_DRAFTERS: tok.Kinds = (
    ("row-bytes", "counts the token id as taps", partial(_drafter, None, fields(Accept, _counts_tokens))),
    ("any-version", "reads the final norm in any version", partial(_drafter, tok.versions(V2_2))),
    (
        "first-version",
        "knows only the first version",
        partial(_drafter, fields(Hello, lambda s, m: {"wire_versions": m.wire_versions[:1]})),
    ),
    ("mute", "does not say what it needs", partial(_drafter, None, fields(Reject, lambda s, m: {"drafter_value": ""}))),
    ("short-steps", "has room for one round's rows", partial(_drafter, deaf_to(Step, tok.is_long))),
    ("two-bodies", "takes two bodies in a STEP", partial(_drafter, deaf_to(Step, lambda step: len(step.bodies) > 2))),
    ("context-alone", "takes a CONTEXT without TOKENS", partial(_drafter, on(Context, _invents_tokens))),
    ("step-alone", "takes a STEP without TOKENS", partial(_drafter, on(Step, _invents_tokens))),
    ("context-range", "takes any id in CONTEXT", partial(_drafter, tok.unbounded(Context))),
    ("step-range", "takes any id in STEP", partial(_drafter, tok.unbounded(Step))),
    ("adopts", "adopts the digest after rounds without drafts", partial(_drafter, items(tok.adopts))),
    ("forgets-drafts", "does not compare tokens with its drafts", partial(_drafter, items(tok.forgets_drafts))),
    ("retry-by-taps", "does not compare the tokens of a retry", partial(_drafter, on(Step, _by_taps))),
    ("trusts-tokens", "checks the first body only", partial(_drafter, _trusts_tokens)),
    ("open-unscoped", "ignores the scope of OPEN", partial(_drafter, fields(Open, tok.unscoped))),
    ("reset-unscoped", "ignores the scope of RESET", partial(_drafter, fields(Reset, tok.unscoped))),
    ("holes", "sends a draft after a filler", partial(tok.Holes, drafter_parameters(_FACTS))),
    ("late-fillers", "chooses fillers by the draw", partial(tok.LateFillers, drafter_parameters(_FACTS))),
)

_VERIFIERS: tok.Kinds = (
    ("lists-2-1", "lists 2.1 with the final norm", partial(_verifier, None, tok.versions(V2_1, V2_2))),
    (
        "falls-back",
        "asks for 2.0 after a refusal",
        partial(_verifier, on(Reject, tok.note_refusal), fields(Hello, tok.falls_back)),
    ),
    ("any-version", "takes ACCEPT of 2.1", partial(_verifier, fields(Accept, lambda s, m: {"wire_version": V2_2}))),
    (
        "long-zeros",
        "loses the tokens of long rounds",
        partial(_verifier, None, tok.zeros(lambda s, item: item.tap_rows > 5)),
    ),
    (
        "gap",
        "loses the tokens of a second round without drafts",
        partial(_verifier, None, tok.zeros(tok.second_in_a_row)),
    ),
    ("reset-alone", "sends taps alone after RESET", partial(_verifier, None, _alone_after_reset)),
    ("reset-unscoped", "names no scope in RESET", partial(_verifier, None, fields(Reset, tok.unscoped))),
    ("no-fillers", "refuses confidence 0", partial(_verifier, on(Row, tok.refuses_fillers))),
)


def final_norm_mutants() -> list[Mutant]:
    """All of them."""
    return [
        Mutant(f"{role}-final-norm-{name}", role, bug, make, final_norm=True)
        for role, kinds in ((Role.DRAFTER, _DRAFTERS), (Role.VERIFIER, _VERIFIERS))
        for name, bug, make in kinds
    ]
