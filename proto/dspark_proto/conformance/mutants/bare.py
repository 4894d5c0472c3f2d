"""Drafters with one planted bug each in the capability BARE_TOKENS, which the conformance suite must detect.

That capability lets a verifier send a CONTEXT message with token ids but without hidden states. Such "bare" tokens use
no flow-control credit. Each mutant tampers with a correct drafter's state just before a bare CONTEXT arrives.
"""

from copy import replace
from functools import partial
from typing import Any

from ...frame import Frame
from ...messages import Context
from ...registry import BodyKind
from ..filters import FilteredPeer, filtered_drafter, on_message, slot_of
from ..record import Role
from .mutant import Mutant


def _is_bare(frame: Frame) -> bool:
    return isinstance(frame.message, Context) and [body.kind for body in frame.message.bodies] == [BodyKind.TOKENS]


def _override_negotiated(peer: FilteredPeer, frame: Frame, **changes: Any) -> None:
    """Change what the drafter believes the handshake has agreed on."""
    connection = peer.inner.connection
    if _is_bare(frame) and connection.negotiated is not None:
        connection.negotiated = replace(connection.negotiated, **changes)


def _charge_credit(peer: FilteredPeer, frame: Frame, *, refunds: bool) -> None:
    """Charge credit for bare tokens. With `refunds`, also grant that credit again at once."""
    if _is_bare(frame):
        assert isinstance(frame.message, Context)
        credit = peer.inner.connection._credit
        credit.rows_received += frame.message.rows
        if refunds:
            credit.rows_consumed += frame.message.rows


def _forget_digest(peer: FilteredPeer, frame: Frame) -> None:
    """Forget the context's digest, so that the drafter adopts the verifier's next digest without comparing it."""
    if _is_bare(frame) and (slot := slot_of(peer, frame.prefix.slot)) is not None:
        slot.digest = None


def bare_mutants() -> list[Mutant]:
    return [
        Mutant(f"{Role.DRAFTER}-bare-{name}", Role.DRAFTER, bug, filtered_drafter(on_message(Context, edit)))
        for name, bug, edit in (
            ("claimed", "refuses bare tokens that it has agreed on", partial(_override_negotiated, bare_tokens=False)),
            ("always", "accepts bare tokens without the capability", partial(_override_negotiated, bare_tokens=True)),
            ("any-id", "accepts bare tokens outside the vocabulary", partial(_override_negotiated, vocab_size=2**32)),
            ("charged", "charges credit for bare tokens", partial(_charge_credit, refunds=False)),
            ("refunded", "grants new credit for bare tokens", partial(_charge_credit, refunds=True)),
            ("adopts", "does not check the digest after bare tokens", _forget_digest),
        )
    ]
