"""Finds weights that are all zeros, as left by a copy or download that reserved its space and was interrupted.

A target whose embedding, last norm or head is all zeros is refused. Such a tensor within a layer causes a warning.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from dspark.models.files.stored_tensor import Stack

_MAY_BE_ZERO = ("o_proj.weight", "down_proj.weight", "attn_output.weight", "ffn_down.weight", ".bias", ".inv_freq")
"""Merged and deepened models switch a layer off by these matrices, of either naming. The last is never read."""
_MAY_BE_ZERO_IF_QUANTIZED = (
    "o_proj.weight_packed",
    "o_proj.weight_scale",
    "o_proj.weight_scale_inv",
    "down_proj.weight_packed",
    "down_proj.weight_scale",
    "down_proj.weight_scale_inv",
    "_zero_point",
    ".k_bias",
    ".v_bias",
)
"""The codes and scales of those matrices in NVFP4 or FP8, and the offsets of a symmetric quantisation."""


def zeroed(tensors: Iterable[tuple[str, np.ndarray | Stack]]) -> list[str]:
    """Return the names of the tensors that are all zeros. Of an intact tensor, usually only the first row is read."""
    may_be_zero = _MAY_BE_ZERO + _MAY_BE_ZERO_IF_QUANTIZED
    return [name for name, rows in tensors if not name.endswith(may_be_zero) and not rows[:1].any() and not rows.any()]
