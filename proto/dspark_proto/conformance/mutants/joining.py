"""Hosts and guests of the join protocol with one planted bug each, which the conformance suite must detect.

With `dspark join`, another machine (the guest) works for a server (the host). There are three families of cases:

- PAI, pairing: KNOCK, OFFER, PROOF and CONFIRM are a SPAKE2 key exchange, based on a short invitation code.
- LNK, the link: numbered frames carry heartbeats and multiplexed streams with flow control.
- TSK, tasks: the host names the files that the guest is to fetch, which the guest must validate.

Each mutant is dspark's real implementation with one method wrapped.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from copy import replace
from functools import partial
from typing import Any, NoReturn

from ...join import messages
from ...join.fields import JoinError
from ...join.pairing import GuestPairingAttempt, HostPairingAttempt, Invitation, Party
from ...join.session import NUMBER_BYTES, JoinSession, RefusedTask
from ..as_joiner import HARNESS, Joiner, encode
from ..record import Role
from .mutant import Mutant

Wrapper = Callable[..., Any]
"""A replacement for a method. It takes the original bound method, the instance, and the method's arguments."""
_JOINER_FIELD_BY_CLASS = {
    Invitation: "invitation",
    HostPairingAttempt: "host",
    GuestPairingAttempt: "guest",
    JoinSession: "session",
}


def _wrap_method(cls: Any, method: str, wrapper: Wrapper) -> Joiner:
    """Return an implementation in which one method of the class `cls` goes through `wrapper`."""

    def wrapped(instance: object, *arguments: object) -> object:
        return wrapper(partial(getattr(cls, method), instance), instance, *arguments)

    joiner_fields: dict[str, Any] = {_JOINER_FIELD_BY_CLASS[cls]: type(cls.__name__, (cls,), {method: wrapped})}
    return Joiner(**joiner_fields)


def _suppress_error(error_text: str, fallback: Callable[[Any], object] = lambda instance: None) -> Wrapper:
    """Return a wrapper that returns `fallback(instance)` instead of raising an error that contains `error_text`."""

    def wrapper(original: Wrapper, instance: object, *arguments: object) -> object:
        try:
            return original(*arguments)
        except JoinError as error:
            if error_text not in str(error):
                raise
            return fallback(instance)

    return wrapper


def _raise(error: Exception) -> NoReturn:
    raise error


def _check_invitation_as_if(**fields: object) -> Joiner:
    """Return a host that decides whether its invitation is still valid as if it had these field values."""
    overrides: dict[str, Any] = fields
    return _wrap_method(
        Invitation, "is_open", lambda _, instance, now_s: Invitation.is_open(replace(instance, **overrides), now_s)
    )


def _edit_knock(change: Callable[[messages.Knock], bytes]) -> Joiner:
    """Return a host that passes each KNOCK through `change` before it makes its OFFER."""

    def answer(original: Wrapper, instance: HostPairingAttempt, frame: bytes) -> object:
        knock = messages.decode(frame)
        return original(change(knock) if isinstance(knock, messages.Knock) else frame)

    return _wrap_method(HostPairingAttempt, "_offer", answer)


def _trust_any_guest(
    original: Wrapper, instance: HostPairingAttempt, proof: messages.Proof, spake: object, offer: bytes, guest: Party
) -> object:
    answer = original(proof, spake, offer, guest)
    instance._invitation.guest = guest
    return answer


def _charge_refused_knock(original: Wrapper, instance: HostPairingAttempt, frame: bytes) -> object:
    """Use up one of the code's tries for each KNOCK that gets no OFFER."""
    instance._invitation.tries -= 1
    answer = original(frame)
    if isinstance(messages.decode(answer), messages.Offer):
        instance._invitation.tries += 1
    return answer


def _freeze_counter(field: str) -> Joiner:
    """Return a host that never changes this counter of its invitation."""

    def answer(original: Wrapper, instance: HostPairingAttempt, *arguments: object) -> object:
        old_value = getattr(instance._invitation, field)
        result = original(*arguments)
        setattr(instance._invitation, field, old_value)
        return result

    return _wrap_method(HostPairingAttempt, "answer", answer)


def _fix_randomness(cls: type) -> Joiner:
    """Return an implementation whose key exchange uses the same random bytes in every attempt."""
    return _wrap_method(
        cls, "__init__", lambda original, instance, *arguments: original(*arguments, lambda size: b"\1" * size)
    )


def _replace_host_key(original: Wrapper, instance: GuestPairingAttempt, frame: bytes) -> object:
    if isinstance(offer := messages.decode(frame), messages.Offer):
        frame = messages.encode(offer.model_copy(update={"key": HARNESS.key}))
    return original(frame)


def _flip_last_bit(cls: type, method: str) -> Joiner:
    """Return an implementation that corrupts every frame that `method` returns, except a REFUSE."""

    def wrapper(original: Wrapper, instance: object, *arguments: object) -> object:
        frame = original(*arguments)
        return frame if frame[:1] == encode("REFUSE")[:1] else frame[:-1] + bytes([frame[-1] ^ 1])

    return _wrap_method(cls, method, wrapper)


def _never_send(message_class: type) -> Joiner:
    def tell(original: Wrapper, instance: JoinSession, outgoing: object) -> object:
        return None if isinstance(outgoing, message_class) else original(outgoing)

    return _wrap_method(JoinSession, "tell", tell)


def _skip_receive_check(error_text: str) -> Joiner:
    return _wrap_method(JoinSession, "receive", _suppress_error(error_text))


def _skip_task_check(fault: str) -> Joiner:
    """Return a guest that does not refuse the tasks whose fault is described with these words."""

    def decode(original: Wrapper, instance: JoinSession, frame: bytes) -> object:
        decoded = original(frame)
        return None if isinstance(decoded, RefusedTask) and fault in decoded.status.reason else decoded

    return _wrap_method(JoinSession, "_decode", decode)


def _refuse_unknown_type(original: Wrapper, instance: JoinSession, frame: bytes, now_s: float) -> object:
    with suppress(IndexError):
        if frame[NUMBER_BYTES] > max(messages.TYPES):
            raise JoinError("an unknown type")
    return original(frame, now_s)


def _open_any_service(original: Wrapper, instance: JoinSession, service: str) -> object:
    instance.peer = messages.Hello(version=messages.VERSION, services=(service,))
    return original(service)


# Each table maps a mutant's name to (description of the bug, implementation).
_HOSTS = {
    "other-confirm": ("its CONFIRM is not the standard's", _flip_last_bit(HostPairingAttempt, "_check_proof")),
    "unbound-key": (
        "the guest's key is not in the exchange",
        _edit_knock(lambda knock: messages.encode(knock.model_copy(update={"key": HARNESS.key}))),
    ),
    "known-fields": ("only the fields that it knows are in the exchange", _edit_knock(messages.encode)),
    "same-scalar": ("every attempt has the same scalar", _fix_randomness(HostPairingAttempt)),
    "believes": (
        "it pairs with a guest whose proof is wrong",
        _wrap_method(HostPairingAttempt, "_check_proof", _trust_any_guest),
    ),
    "free-guesses": ("it does not count wrong codes", _freeze_counter("tries")),
    "late-guesses": ("it goes on when the tries are used up", _check_invitation_as_if(tries=1)),
    "second-guest": ("a used code stays valid", _check_invitation_as_if(guest=None)),
    "ageless": (
        "a code never expires",
        _wrap_method(Invitation, "is_open", lambda original, instance, now_s: original(0)),
    ),
    "free-knocks": ("it does not limit its OFFERs", _freeze_counter("knocks")),
    "dear-knocks": (
        "a KNOCK that gets no OFFER costs a try",
        _wrap_method(HostPairingAttempt, "_offer", _charge_refused_knock),
    ),
}
_GUESTS = {
    "other-proof": ("its PROOF is not the standard's", _flip_last_bit(GuestPairingAttempt, "prove")),
    "unbound-key": (
        "the host's key is not in the exchange",
        _wrap_method(GuestPairingAttempt, "prove", _replace_host_key),
    ),
    "believes": (
        "it accepts any CONFIRM",
        _wrap_method(GuestPairingAttempt, "confirmed", _suppress_error("without", lambda instance: instance._claimed)),
    ),
    "crashes": (
        "a bad point is an exception",
        _wrap_method(GuestPairingAttempt, "prove", _suppress_error("share", lambda _: _raise(ValueError()))),
    ),
    "same-scalar": ("every attempt has the same scalar", _fix_randomness(GuestPairingAttempt)),
}
_LINKS = {
    "ungreeted": ("it needs no HELLO", _skip_receive_check("no HELLO")),
    "no-bye": ("it never says BYE", _never_send(messages.Bye)),
    "stays": ("it ignores BYE", _skip_receive_check("BYE (revoked)")),
    "any-way": ("it accepts messages of either direction", _skip_receive_check("unexpected")),
    "gaps": ("it does not count frames", _skip_receive_check("gap")),
    "any-size": ("it accepts frames of any size", _skip_receive_check("a frame of 1")),
    "any-field": ("it skips malformed messages", _skip_receive_check("a bad")),
    "strict": ("an unknown type ends the link", _wrap_method(JoinSession, "receive", _refuse_unknown_type)),
    "no-pong": ("it answers no PING", _never_send(messages.Pong)),
    "no-ping": ("it sends no PING", _never_send(messages.Ping)),
    "patient": ("it never times out a silent peer", _wrap_method(JoinSession, "tick", _suppress_error("no answer"))),
    "opens-anything": ("it opens services that are not on offer", _wrap_method(JoinSession, "open", _open_any_service)),
    "any-stream": ("it accepts any id", _skip_receive_check("out of turn")),
    "many-streams": ("it accepts any OPEN in turn", _skip_receive_check("not on offer")),
    "crossed": (
        "a message after its CLOSE ends the link",
        _wrap_method(
            JoinSession,
            "_on_stream_message",
            lambda original, instance, received: original(received) or _raise(JoinError()),
        ),
    ),
    "unopened": ("it skips unknown streams", _skip_receive_check("never opened")),
    "no-window": ("it does not enforce the flow-control window", _skip_receive_check("window")),
    "no-credit": ("it never grants credit", _never_send(messages.Credit)),
}
_TASKS = {
    "any-name": ("it accepts any file name", _skip_task_check("no name of")),
    "twin-names": ("it accepts a name twice", _skip_task_check("one name")),
    "any-origin": ("it accepts any origin", _skip_task_check(".origin.")),
    "many-pieces": ("it counts only each file's pieces", _skip_task_check("too many pieces")),
    "long-description": ("it accepts any description", _skip_task_check("too long")),
    "overlaps": ("it accepts pieces in any order", _skip_task_check("overlap")),
}
_TABLES = {Role.HOST: {"PAI": _HOSTS, "LNK": _LINKS}, Role.GUEST: {"PAI": _GUESTS, "LNK": _LINKS, "TSK": _TASKS}}


def joining_mutants() -> Iterator[Mutant]:
    """Yield the mutants of this module, for the host and for the guest."""
    for role, tables in _TABLES.items():
        for family, table in tables.items():
            for name, (bug, joiner) in table.items():
                yield Mutant(f"{role}-{name}", role, bug, partial(replace, joiner), family=family)
