"""Builds the attention mask and the RoPE positions with which the packed (CPU) engine runs a drafter's token tree."""

from collections.abc import Sequence

import numpy as np

from dspark.models.segments import Segment
from dspark.native import step_library


class TreeInputArrays:
    """The arrays behind `tree_inputs` of step.h, which must stay alive during the pass.

    Raises ValueError for a tree that does not fit its segment, because the C code checks no bounds.
    """

    def __init__(self, segments: Sequence[Segment]) -> None:
        segment, *others = segments
        if others or segment.tree is None or segment.images:
            raise ValueError("a token tree needs a pass of its own, without images")
        start, parents = segment.tree  # the tree's first position, and the position of each token's parent
        rows = len(segment.tokens)
        if not 0 <= start <= segment.start or start + len(parents) != segment.start + rows:
            raise ValueError("a token tree must hold its segment, and end with it")
        if not all(start - 1 <= parent < position for position, parent in enumerate(parents, start)):
            raise ValueError("a token's parent must lie before it, in the tree or directly before the tree")

        self._is_visible = np.zeros((rows, len(parents)), np.uint8)
        for row in range(rows):
            path = segment.tree.path_to(segment.start + row)
            self._is_visible[row, [position - start for position in path]] = 1
        # A token's RoPE position follows from its depth, which is the number of tree tokens that it sees.
        self._rotary_positions = start - 1 + self._is_visible.sum(axis=1, dtype=np.int64)
        self.description = step_library.TreeInputs(
            self._rotary_positions.ctypes.data, self._is_visible.ctypes.data, start, len(parents)
        )
