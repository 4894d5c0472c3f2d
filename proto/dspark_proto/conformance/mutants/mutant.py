"""An entry of the gallery."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from ..as_codec import Codec
from ..peers import PeerMachine
from ..record import Role


@dataclass(frozen=True)
class Mutant:
    """One bug. ``make`` builds a fresh one: a `PeerMachine`, a `Codec` or a `Joiner`. ``secret``: it asks for a proof.
    ``reads_taps``, ``final_norm``: as in its compatibility fields. ``family``: the cases that run a `Joiner`'s bug.
    """

    name: str
    role: Role
    bug: str
    make: Callable[[], Any] = field(repr=False)
    secret: bool = False
    reads_taps: bool = True
    final_norm: bool = False
    family: str = ""

    def machine(self) -> PeerMachine:
        """A network peer."""
        machine: PeerMachine = self.make()
        return machine

    def codec(self) -> Codec:
        """A decoder."""
        codec: Codec = self.make()
        return codec
