"""Builds the numpy views that copy KV entries and recurrent states between the cache's layout and the saved layout.

Both layouts are arrays [panels, inputs, columns], where a *panel* is a group of columns that are interleaved for SIMD.
In the cache, a panel's width depends on the instruction set. In what the prefix cache saves, it is always 16.

A *run* is as many adjacent columns as the narrower panel has. It is contiguous in both layouts, so the views treat each
run as one element, which makes the copy fast.
"""

import numpy as np

SAVED_COLUMNS = 16
"""The width of a saved panel. It is AVX2's, so that existing prefix files stay valid."""

ViewPairs = list[tuple[np.ndarray, np.ndarray]]
"""Pairs of (view of the cache, view of the saved bytes) that cover the same elements."""


def view_runs(array: np.ndarray, inputs: int, columns: int, run_columns: int, group_size: int = 1) -> np.ndarray:
    """View contiguous memory as [panels, inputs, runs of a panel]. One input of a column is `group_size` numbers."""
    run_bytes = run_columns * group_size * array.itemsize
    return array.reshape(-1).view(f"V{run_bytes}").reshape(-1, inputs, columns // run_columns)


def pair_runs(
    panels: np.ndarray, first_run: int, saved_panels: np.ndarray, first_saved_run: int, run_count: int
) -> ViewPairs:
    """Return the views that match `run_count` runs from `first_run` on with the saved runs from `first_saved_run` on.

    Both arrays come from `view_runs`. Consecutive runs have no constant stride in the wider panels, so one pair of
    views cannot cover them. With n runs in a wide panel, pair i covers the runs i, i + n, i + 2n and so on.
    """
    runs_per_wide_panel = max(panels.shape[-1], saved_panels.shape[-1])

    def view_every_nth_run(array: np.ndarray, start_run: int, count: int) -> np.ndarray:
        panel, run_in_panel = divmod(start_run, array.shape[-1])
        return array[..., panel :: runs_per_wide_panel // array.shape[-1], :, run_in_panel][..., :count, :]

    pairs = []
    for offset in range(runs_per_wide_panel):
        count = len(range(offset, run_count, runs_per_wide_panel))
        cache_view = view_every_nth_run(panels, first_run + offset, count)
        pairs.append((cache_view, view_every_nth_run(saved_panels, first_saved_run + offset, count)))
    return pairs
