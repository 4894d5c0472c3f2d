"""The rotary positions of a sequence with images, under the M-RoPE of Qwen3.5 and Qwen4.

A token has a position on each of three axes: time, height and width. The three are equal for text. All tokens of an
image share one time, and add their row and column in the grid to it. The text after an image continues at that time
plus the grid's longer side, so its rotary position lags behind its position in the KV cache.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark.models.segments import ImageSpan

TIME, HEIGHT, WIDTH = range(3)


def rotary_positions(images: Sequence[ImageSpan], start: int, end: int) -> NDArray[np.int64]:
    """Return the rotary positions of the sequence's tokens [start, end), as an array of shape [tokens, 3 axes]."""
    cache_positions = np.arange(start, end, dtype=np.int64)
    positions = np.repeat(cache_positions[:, None], 3, axis=1)
    lag = 0
    for image in images:
        if image.start >= end:
            break
        time = image.start - lag
        lag += image.end - image.start - max(image.grid_width, image.grid_height)
        if image.end > start:
            image_rows = slice(max(image.start - start, 0), image.end - start)
            row, column = np.divmod(cache_positions[image_rows] - image.start, image.grid_width)
            positions[image_rows, TIME] = time
            positions[image_rows, HEIGHT] = time + row
            positions[image_rows, WIDTH] = time + column
        later_rows = slice(max(image.end - start, 0), None)
        positions[later_rows] = cache_positions[later_rows, None] - lag
    return positions


def frequency_axes(mrope_section: Sequence[int], frequency_count: int) -> NDArray[np.int64]:
    """Return the axis that each rotary frequency reads.

    The axes take turns, until height and width have the number of frequencies that `mrope_section` gives them.
    """
    axes = np.full(frequency_count, TIME, np.int64)
    for axis in (HEIGHT, WIDTH):
        axes[axis : 3 * mrope_section[axis] : 3] = axis
    return axes
