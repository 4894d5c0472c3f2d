"""What llama.cpp can compute on."""

from __future__ import annotations

from typing import NamedTuple


class Device(NamedTuple):
    """kind: cpu, gpu, igpu (which shares the host's memory) or accel. free, total: bytes."""

    name: str
    description: str
    kind: str
    free: int
    total: int
    backend: str
