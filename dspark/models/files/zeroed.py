"""Finds weights that are all zeros, as a copy or a download leaves them that reserved its space and then broke off."""

from __future__ import annotations

from collections.abc import Iterable

from dspark.models.files.stored_tensor import StoredTensor

_MAY_BE_ZERO = ("o_proj.weight", "down_proj.weight", ".bias")
"""Merged and deepened models switch a layer off by the first two."""


def first_zeroed(tensors: Iterable[tuple[str, StoredTensor]]) -> str | None:
    """Its name. Of a sound tensor only the first row is read."""
    for name, tensor in tensors:
        if not name.endswith(_MAY_BE_ZERO) and not tensor.data[:1].any() and not tensor.data.any():
            return name
    return None
