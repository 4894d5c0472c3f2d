"""Copies between the panels of an instruction set and those of saved bytes, which are 16 columns wide on every set.

KV entries and recurrent states are arrays [panels, inputs, columns]. A *run* is as many columns as the narrower of the
two panels has. It is contiguous in both, so the views here have whole runs as their elements, which copy quickly.
"""

import numpy as np

SAVED_COLUMNS = 16
"""The width of AVX2's panels, in which its prefix files have always been."""

ViewPairs = list[tuple[np.ndarray, np.ndarray]]
"""Views of the cache, each with the view of saved bytes that has the same elements."""


def view_runs(array: np.ndarray, inputs: int, columns: int, run_columns: int, group_size: int = 1) -> np.ndarray:
    """View contiguous memory as [panels, inputs, runs of a panel]. An input's column has `group_size` numbers."""
    run_bytes = run_columns * group_size * array.itemsize
    return array.reshape(-1).view(f"V{run_bytes}").reshape(-1, inputs, columns // run_columns)


def pair_runs(
    panels: np.ndarray, first_run: int, saved_panels: np.ndarray, first_saved_run: int, run_count: int
) -> ViewPairs:
    """Pair `run_count` runs of columns in panels of two widths.

    Both arrays are [..., panels, inputs, runs of a panel]. No single view has the wider panels' runs in order, so there
    is one pair for each place in such a panel.
    """
    step = max(panels.shape[-1], saved_panels.shape[-1])

    def select(array: np.ndarray, first: int, count: int) -> np.ndarray:
        panel, place = divmod(first, array.shape[-1])
        return array[..., panel :: step // array.shape[-1], :, place][..., :count, :]

    counts = [len(range(phase, run_count, step)) for phase in range(step)]
    return [
        (select(panels, first_run + phase, count), select(saved_panels, first_saved_run + phase, count))
        for phase, count in enumerate(counts)
    ]
