"""The sampler's tensors on the device. They outlive every CUDA graph, and `sizes` has their shapes."""

import torch
from msgspec import Struct
from torch import Tensor

from dspark.sampling.on_device.sizes import Layouts


class Tables(Struct, frozen=True):
    """What the kernels and the reference both read and write.

    Fields:
        token_states, bias_values: by slot; see `edit_tables`.
        banned_bits: the mask of each row of the pass; see `edit_tables`.
        proposal_ids, proposal_counts: q, by slot and draft. The ids are in no order, and a count may be zero.
        verdicts: the accepted drafts, the token after them and a `Status`, by the index of the request's record.
    """

    token_states: Tensor
    bias_values: Tensor
    banned_bits: Tensor
    proposal_ids: Tensor
    proposal_counts: Tensor
    verdicts: Tensor


class Scratch(Struct, frozen=True):
    """What one kernel leaves for the next. All but `group_peaks` are by row of the pass.

    Fields:
        edited_logits: written only for requests with edits.
        row_states: the words that `kernels.layout` names.
        block_raw_peaks, block_peaks: the largest key of each block, before and after the edits.
        block_tickets: the sum of each block's tickets, without the leftover.
        bin_masses, bin_sizes: the histogram for top-k and top-p.
        bin_keys: the keys in the bin that is being cut, in no order.
        group_peaks: by slot, how far the largest key in each group of the drafter's logits is above
            `BELOW_ALL_KEYS`. It is zero between calls.
    """

    edited_logits: Tensor
    row_states: Tensor
    block_peaks: Tensor
    block_raw_peaks: Tensor
    block_tickets: Tensor
    bin_masses: Tensor
    bin_sizes: Tensor
    bin_keys: Tensor
    group_peaks: Tensor


def allocate(layouts: Layouts, device: torch.device) -> dict[str, Tensor]:
    """Return a tensor of zeros for each layout."""
    return {
        name: torch.zeros(shape, dtype=getattr(torch, dtype), device=device) for name, (shape, dtype) in layouts.items()
    }
