"""The Spark side of a connection, which asks for proposals and never trusts the answers: one module per part."""

from .connection import VerifierConnection
from .credit import ContextSend
from .rounds import step_room

__all__ = ["ContextSend", "VerifierConnection", "step_room"]
