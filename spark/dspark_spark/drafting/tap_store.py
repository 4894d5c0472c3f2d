"""Where the taps of committed positions are kept, so that any worker can be given a request's whole context."""

from __future__ import annotations

import mmap

import numpy as np

from dspark.models.segments import Taps


def new_tap_store(slots: int, positions: int, width: int) -> Taps:
    """Zeros [slots, positions, width]. Memory is taken page by page, as positions are written."""
    memory = mmap.mmap(-1, 2 * slots * positions * width, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    return np.frombuffer(memory, np.uint16).reshape(slots, positions, width)
