"""Finds weights that are all zeros, as a copy or a download leaves them that reserved its space and then broke off."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from dspark.models.files.stored_tensor import Stack

_MAY_BE_ZERO = ("o_proj.weight", "down_proj.weight", "attn_output.weight", "ffn_down.weight", ".bias", ".inv_freq")
"""Merged and deepened models switch a layer off by these matrices, of either naming. The last is never read."""


def zeroed(tensors: Iterable[tuple[str, np.ndarray | Stack]]) -> list[str]:
    """Their names. tensors: rows of bytes; of a sound one only the first is read."""
    return [name for name, rows in tensors if not name.endswith(_MAY_BE_ZERO) and not rows[:1].any() and not rows.any()]
