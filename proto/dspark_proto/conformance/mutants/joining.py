"""Hosts and guests of the join protocol with one bug each: dspark's own, with one method wrapped."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

from ...join import messages as m
from ...join.fields import JoinError
from ...join.pairing import Guest, Host, Invitation, Party
from ...join.session import NUMBER_BYTES, RefusedTask, Session
from ..as_joiner import HARNESS, Joiner, message
from ..record import Role
from .mutant import Mutant

Wrapper = Callable[..., Any]
"""Takes the honest method, bound, then the object and the method's arguments."""
_FIELDS = {Invitation: "invitation", Host: "host", Guest: "guest", Session: "session"}


def _with(kind: Any, method: str, wrapper: Wrapper) -> Joiner:
    def wrapped(own: object, *arguments: object) -> object:
        return wrapper(partial(getattr(kind, method), own), own, *arguments)

    changed: dict[str, Any] = {_FIELDS[kind]: type(kind.__name__, (kind,), {method: wrapped})}
    return Joiner(**changed)


def _unless(said: str, instead: Callable[[Any], object] = lambda own: None) -> Wrapper:
    """Return a wrapper that disables the check whose error message contains `said`."""

    def wrapper(honest: Wrapper, own: object, *arguments: object) -> object:
        try:
            return honest(*arguments)
        except JoinError as error:
            if said not in str(error):
                raise
            return instead(own)

    return wrapper


def _fail(error: Exception) -> NoReturn:
    raise error


def _open_as_if(**fields: object) -> Joiner:
    changed: dict[str, Any] = fields
    return _with(Invitation, "is_open", lambda _, own, now_s: Invitation.is_open(replace(own, **changed), now_s))


def _knocked(change: Callable[[m.Knock], bytes]) -> Joiner:
    def answer(honest: Wrapper, own: Host, frame: bytes) -> object:
        return honest(change(knock) if isinstance(knock := m.decode(frame), m.Knock) else frame)

    return _with(Host, "_offer", answer)


def _believes(honest: Wrapper, own: Host, proof: m.Proof, spake: object, offer: bytes, guest: Party) -> object:
    answer = honest(proof, spake, offer, guest)
    own._invitation.guest = guest
    return answer


def _counts_knocks(honest: Wrapper, own: Host, frame: bytes) -> object:
    own._invitation.tries -= 1
    answer = honest(frame)
    if isinstance(m.decode(answer), m.Offer):
        own._invitation.tries += 1
    return answer


def _forgets(field: str) -> Joiner:
    def answer(honest: Wrapper, own: Host, *arguments: object) -> object:
        before = getattr(own._invitation, field)
        result = honest(*arguments)
        setattr(own._invitation, field, before)
        return result

    return _with(Host, "answer", answer)


def _same_scalar(kind: type) -> Joiner:
    return _with(kind, "__init__", lambda honest, own, *arguments: honest(*arguments, lambda size: b"\1" * size))


def _unbound_offer(honest: Wrapper, own: Guest, frame: bytes) -> object:
    if isinstance(offer := m.decode(frame), m.Offer):
        frame = m.encode(offer.model_copy(update={"key": HARNESS.key}))
    return honest(frame)


def _last_bit_flipped(kind: type, method: str) -> Joiner:
    def wrapper(honest: Wrapper, own: object, *arguments: object) -> object:
        frame = honest(*arguments)
        return frame if frame[:1] == message("REFUSE")[:1] else frame[:-1] + bytes([frame[-1] ^ 1])

    return _with(kind, method, wrapper)


def _mute(kind: type) -> Joiner:
    return _with(Session, "tell", lambda honest, own, said: isinstance(said, kind) or honest(said))


def _deaf(said: str) -> Joiner:
    return _with(Session, "receive", _unless(said))


def _tolerant(fault: str) -> Joiner:
    """Return a guest that does not refuse the tasks whose fault is described with these words."""

    def decode(honest: Wrapper, own: Session, frame: bytes) -> object:
        decoded = honest(frame)
        return None if isinstance(decoded, RefusedTask) and fault in decoded.status.reason else decoded

    return _with(Session, "_decode", decode)


def _strict(honest: Wrapper, own: Session, frame: bytes, now_s: float) -> object:
    with suppress(IndexError):
        if frame[NUMBER_BYTES] > max(m.TYPES):
            raise JoinError("an unknown type")
    return honest(frame, now_s)


def _opens_anything(honest: Wrapper, own: Session, service: str) -> object:
    own.peer = m.Hello(version=m.VERSION, services=(service,))
    return honest(service)


_HOSTS = {
    "other-confirm": ("its CONFIRM is not the standard's", _last_bit_flipped(Host, "_check_proof")),
    "unbound-key": (
        "the guest's key is not in the exchange",
        _knocked(lambda knock: m.encode(knock.model_copy(update={"key": HARNESS.key}))),
    ),
    "known-fields": ("only the fields that it knows are in the exchange", _knocked(m.encode)),
    "same-scalar": ("every attempt has the same scalar", _same_scalar(Host)),
    "believes": ("it takes the guest before the proof is judged", _with(Host, "_check_proof", _believes)),
    "free-guesses": ("it counts no guess", _forgets("tries")),
    "late-guesses": ("it goes on when the tries are used up", _open_as_if(tries=1)),
    "second-guest": ("a used code stays good", _open_as_if(guest=None)),
    "ageless": ("a code never ages", _with(Invitation, "is_open", lambda honest, own, now_s: honest(0))),
    "free-knocks": ("it counts no OFFER", _forgets("knocks")),
    "dear-knocks": ("a KNOCK that gets no OFFER costs a try", _with(Host, "_offer", _counts_knocks)),
}
_GUESTS = {
    "other-proof": ("its PROOF is not the standard's", _last_bit_flipped(Guest, "prove")),
    "unbound-key": ("the host's key is not in the exchange", _with(Guest, "prove", _unbound_offer)),
    "believes": ("it takes any CONFIRM", _with(Guest, "confirmed", _unless("without", lambda own: own._claimed))),
    "crashes": ("a bad point is an exception", _with(Guest, "prove", _unless("share", lambda _: _fail(ValueError())))),
    "same-scalar": ("every attempt has the same scalar", _same_scalar(Guest)),
}
_LINKS = {
    "ungreeted": ("it needs no HELLO", _deaf("no HELLO")),
    "no-bye": ("it never says BYE", _mute(m.Bye)),
    "stays": ("it ignores BYE", _deaf("BYE (revoked)")),
    "any-way": ("it takes messages of either direction", _deaf("unexpected")),
    "gaps": ("it does not count frames", _deaf("gap")),
    "any-size": ("it takes frames of any size", _deaf("a frame of 1")),
    "any-field": ("it skips malformed messages", _deaf("a bad")),
    "strict": ("an unknown type ends the link", _with(Session, "receive", _strict)),
    "no-pong": ("it answers no PING", _mute(m.Pong)),
    "no-ping": ("it sends no PING", _mute(m.Ping)),
    "patient": ("silence ends nothing", _with(Session, "tick", _unless("no answer"))),
    "opens-anything": ("it opens services that are not on offer", _with(Session, "open", _opens_anything)),
    "any-stream": ("it takes any id", _deaf("out of turn")),
    "many-streams": ("it takes any OPEN in turn", _deaf("not on offer")),
    "crossed": (
        "a message behind its CLOSE ends the link",
        _with(Session, "_of_stream", lambda honest, own, said: honest(said) or _fail(JoinError())),
    ),
    "unopened": ("it skips unknown streams", _deaf("never opened")),
    "no-window": ("it does not keep the window", _deaf("window")),
    "no-credit": ("it returns no room", _mute(m.Credit)),
}
_TASKS = {
    "any-name": ("it takes any file name", _tolerant("no name of")),
    "twin-names": ("it takes a name twice", _tolerant("one name")),
    "any-origin": ("it takes any origin", _tolerant(".origin.")),
    "many-pieces": ("it counts only each file's pieces", _tolerant("too many pieces")),
    "long-description": ("it takes any description", _tolerant("too long")),
    "overlaps": ("it takes pieces in any order", _tolerant("overlap")),
}
_TABLES = {Role.HOST: {"PAI": _HOSTS, "LNK": _LINKS}, Role.GUEST: {"PAI": _GUESTS, "LNK": _LINKS, "TSK": _TASKS}}


def joining_mutants() -> Iterator[Mutant]:
    for role, tables in _TABLES.items():
        for family, table in tables.items():
            for name, (bug, joiner) in table.items():
                yield Mutant(f"{role}-{name}", role, bug, partial(replace, joiner), family=family)
