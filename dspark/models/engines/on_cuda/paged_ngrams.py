"""Qwen4's n-grams on the engine `cuda`, where only the device knows the drafts of a pass.

A token's hash and its convolution read the positions before it. Those are earlier tokens of its pass, or else in a ring
buffer of its slot (`RecurrentCache`). All of this is elementwise torch with fixed shapes. So a CUDA graph can capture
it, and no bit depends on the batch. It runs in one layer only.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from dspark.models.config import NgramConfig
from dspark.models.engines.on_cuda.paged_batch import PagedTokens
from dspark.models.engines.on_cuda.pinned_table import PinnedTable
from dspark.models.files.ngram_table import NgramTable


class NgramLookup:
    """Maps the windows of `find_windows` to their embeddings. The table is on disk until `pin` is called."""

    def __init__(self, table: NgramTable, device: torch.device, dtype: torch.dtype) -> None:
        self.config = table.config
        self.is_on_disk = True
        """Whether a lookup waits for the host, so that no CUDA graph can contain it."""
        self._table = table
        self._device = device
        self._look_up: Callable[[Tensor], Tensor] = partial(_read_from_disk, table=table, dtype=dtype)

    def __call__(self, windows: Tensor) -> Tensor:
        return self._look_up(windows)

    def pin(self, *, uses_kernels: bool) -> None:
        """Copy the table to pinned memory. The reference operators still read its file, as they read on the host."""
        if uses_kernels:
            from dspark.models.engines.on_cuda.kernels.ngram_rows import gather_rows

            table = PinnedTable(self._table, self._device)
            self._look_up = lambda windows: gather_rows(windows, table)
            self(torch.zeros(1, self.config.size, dtype=torch.int64, device=self._device))  # compiles the kernel
        else:
            read = self._look_up
            as_one_call = torch.overrides.wrap_torch_function(lambda windows: (windows,))
            self._look_up = as_one_call(lambda windows: read(windows))
        self.is_on_disk = False


def _read_from_disk(windows: Tensor, table: NgramTable, dtype: torch.dtype) -> Tensor:
    return torch.from_numpy(table.embed(windows.cpu().numpy())).to(windows.device, dtype)


def find_windows(config: NgramConfig, rings: Tensor, tokens: PagedTokens) -> Tensor:
    """Return what `NgramContext.windows` does, and keep the tokens in their `rings` [slots + 1, positions]."""
    ids = tokens.ids
    columns = [ids]
    for distance in range(1, config.size):
        earlier_ids = _read_earlier(ids, rings, tokens, distance, before_text=config.end_id)
        # No n-gram reaches past an end token.
        columns.append(earlier_ids if distance == 1 else earlier_ids.where(columns[-1] != config.end_id, config.end_id))
    # A saved state must not carry tokens of the slot's previous request.
    rings[tokens.slots.where(tokens.positions == 0, len(rings) - 1)] = rings.new_zeros(1, 1)
    _keep(ids.to(rings.dtype), rings, tokens)
    return torch.stack(columns, dim=1)


class PagedNgrams(NamedTuple):
    """The `NgramPass` of the engine `cuda`. `rings` [slots + 1, positions, width] has the convolution's inputs."""

    config: NgramConfig
    embeddings: Tensor
    rings: Tensor
    tokens: PagedTokens

    def convolve(self, new_inputs: Tensor, weights: Tensor) -> Tensor:
        total = new_inputs * weights[-1]
        for step in range(1, len(weights)):
            earlier_inputs = _read_earlier(new_inputs, self.rings, self.tokens, step * self.config.size, before_text=0)
            total += earlier_inputs * weights[-1 - step]
        _keep(new_inputs, self.rings, self.tokens)
        return total


def _read_earlier(new_values: Tensor, rings: Tensor, tokens: PagedTokens, distance: int, before_text: int) -> Tensor:
    """Return the value of the position that is `distance` before each token. A slot's tokens are consecutive."""
    slots = tokens.slots
    positions = tokens.positions - distance
    earlier = rings[slots, positions % rings.shape[1]].to(new_values.dtype)
    by_token = (-1, *[1] * (new_values.ndim - 1))
    if distance < len(slots):
        is_in_pass = (slots[distance:] == slots[:-distance]).view(by_token)
        earlier[distance:] = torch.where(is_in_pass, new_values[:-distance], earlier[distance:])
    return earlier.masked_fill_((positions < 0).view(by_token), before_text)


def _keep(new_values: Tensor, rings: Tensor, tokens: PagedTokens) -> None:
    """Write the tokens' values to their rings. Of two with one place, the earlier goes to the slot of the padding."""
    slots = tokens.slots
    ring_size = rings.shape[1]
    if ring_size < len(slots):
        is_overwritten = slots[ring_size:] == slots[:-ring_size]
        slots = torch.cat([slots[:-ring_size].masked_fill(is_overwritten, len(rings) - 1), slots[-ring_size:]])
    rings[slots, tokens.positions % ring_size] = new_values
