"""The wire protocol's errors, which say whose fault a violation is, as those of the library h11 do.

``LocalProtocolError`` is raised to a caller that asks for something that the protocol forbids. ``RemoteProtocolError``
means that the peer's bytes are wrong. A connection counts and handles it, so it never leaves ``receive``.
"""

from typing import NoReturn

from .registry import SCOPES, ErrorCode, Scope


class ProtocolError(Exception):
    """A rule of SPEC.md was broken.

    ``where`` is a message or field, such as ``"STEP.depth"``. ``scope`` says how much the error ends, from one frame to
    the connection. ``remedy`` is advice for a person, and is never sent to the peer.
    """

    def __init__(self, code: ErrorCode, where: str, remedy: str = "", scope: Scope | None = None) -> None:
        self.code = code
        self.where = where
        self.remedy = remedy
        self.scope = SCOPES[code] if scope is None else scope
        super().__init__(f"{code.name} at {where}" + (f": {remedy}" if remedy else ""))


class LocalProtocolError(ProtocolError):
    """The local caller misused the connection; nothing was sent and no state changed."""

    def as_remote(self) -> NoReturn:
        """Re-raise as the peer's fault: the same check failed on received data."""
        raise RemoteProtocolError(self.code, self.where, self.remedy, self.scope) from self


class RemoteProtocolError(ProtocolError):
    """Received bytes break the protocol."""
