"""Defines `Mutant`, a protocol implementation with a planted bug, with which the conformance suite tests itself."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ..as_codec import Codec
from ..peers import PeerMachine
from ..record import Role

MutantTable = tuple[tuple[str, str, Callable[[], Any]], ...]
"""Mutants as (name, description of the bug, factory)."""


@dataclass(frozen=True)
class Mutant:
    """A mutant and what it needs to run. At least one conformance case must detect its bug."""

    name: str
    role: Role
    bug: str
    """A description of what it does wrong."""
    make: Callable[[], Any] = field(repr=False)
    """Builds a fresh instance: a `PeerMachine`, a `Codec` or a `Joiner`, depending on `role`."""
    secret: bool = False
    """Whether it authenticates with a shared secret."""
    reads_taps: bool = True
    """Whether its connections carry the target's hidden states (taps), rather than only token ids."""
    final_norm: bool = False
    """Whether its connections carry the hidden state after the target's final norm, as for an MTP head."""
    family: str = ""
    """The family of cases that exercises its bug, if it is a `Joiner`."""

    def machine(self) -> PeerMachine:
        """Build a mutant drafter or verifier."""
        machine: PeerMachine = self.make()
        return machine

    def codec(self) -> Codec:
        """Build a mutant decoder."""
        codec: Codec = self.make()
        return codec
