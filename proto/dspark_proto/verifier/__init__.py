"""The verifier's side of a connection, which asks a drafter for drafts and never trusts the answers."""

from .connection import VerifierConnection
from .credit import ContextSend
from .rounds import step_room

__all__ = ["ContextSend", "VerifierConnection", "step_room"]
