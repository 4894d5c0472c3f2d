"""What llama.cpp can compute on."""

from __future__ import annotations

from typing import NamedTuple

RPC, RAM = "RPC", "ram"
"""The back end of another machine's devices, whose description is their server's name; the kind of a lender's CPU."""


class Device(NamedTuple):
    """kind: cpu, gpu, igpu (which shares the host's memory) or accel. free, total: bytes."""

    name: str
    description: str
    kind: str
    free: int
    total: int
    backend: str

    @property
    def shares_memory(self) -> bool:
        """Whether it has no memory but the host's."""
        return self.kind == "igpu" or self.backend in ("MTL", "Metal")
