"""Finds weights that are all zeros, as left by a copy or download that reserved its space and was interrupted."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from dspark.models.files.stored_tensor import Stack

_MAY_BE_ZERO = ("o_proj.weight", "down_proj.weight", "attn_output.weight", "ffn_down.weight", ".bias", ".inv_freq")
"""Merged and deepened models switch a layer off by these matrices, of either naming. The last is never read."""


def zeroed(tensors: Iterable[tuple[str, np.ndarray | Stack]]) -> list[str]:
    """Return the names of the tensors that are all zeros. Of an intact tensor, usually only the first row is read."""
    return [name for name, rows in tensors if not name.endswith(_MAY_BE_ZERO) and not rows[:1].any() and not rows.any()]
