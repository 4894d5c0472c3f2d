"""Launches the sampler's kernels. No launch depends on what the tensors hold, so a CUDA graph can capture them.

`verify` alternates between kernels with one program for each block of a row, and kernels with one for each row:

1. `scanning` edits the logits and finds the argmax, which is all that a greedy row needs.
2. `truncation` finds the cutoff of top-k and top-p, and sums the tickets of each block.
3. `verdicts` applies the acceptance rule, and draws.

A program returns at once if its row does not need it.
"""

import torch
from torch import Tensor
from torch.overrides import wrap_torch_function

from dspark.sampling.on_device import sizes
from dspark.sampling.on_device.buffers import Scratch, Tables, allocate
from dspark.sampling.on_device.kernels import drafts, logprobs, processed_logits, scanning, truncation, verdicts

OPTIONS = {"enable_fp_fusion": False, "num_warps": 4, "num_stages": 1}
"""The launch options. Without fused multiply-adds, the penalties have the CPU's bits."""
SCAN_OPTIONS = OPTIONS | {"maxnreg": 64}
"""The options of `scan_blocks`, which needs many programs on a multiprocessor to hide the latency of memory."""


class Kernels:
    """The `Operations` in Triton."""

    def __init__(self, tables: Tables, device: torch.device) -> None:
        slots, vocab_size = tables.token_states.shape
        self._tables = tables
        self._device = device
        self._max_depth = tables.proposal_ids.shape[1]
        self.scratch = Scratch(**allocate(sizes.lay_out_scratch(slots, vocab_size, len(tables.banned_bits)), device))

    @wrap_torch_function(lambda self, logits, *others: (logits,))
    def draw_drafts(
        self, logits: Tensor, draft_ids: Tensor | None, records: Tensor, index: int, forced_tokens: Tensor | None
    ) -> Tensor:
        if index >= self._max_depth:
            raise ValueError(f"the sampler has space for {self._max_depth} drafts, and not for number {index}")
        records = records.contiguous()
        tokens = records.new_empty(len(records))
        group_peaks = self.scratch.group_peaks
        tile_count = -(-logits.shape[1] // (sizes.SUPPORT_SIZE * drafts.MEMBERS_PER_TILE.value))
        with torch.cuda.device(self._device):
            drafts.find_group_peaks[tile_count, len(records)](
                *_describe_rows(logits), records, index, group_peaks, **OPTIONS
            )
            drafts.draw_from_groups[(len(records),)](
                group_peaks, *_pass_optional(draft_ids, records), records, index,
                *_pass_optional(forced_tokens, records), self._tables.proposal_ids, self._tables.proposal_counts,
                self._max_depth, tokens, **OPTIONS,
            )  # fmt: skip
        return tokens

    @wrap_torch_function(lambda self, logits, row_tokens, row_requests, records, *, out: (logits,))
    def verify(self, logits: Tensor, row_tokens: Tensor, row_requests: Tensor, records: Tensor, *, out: Tensor) -> None:
        tables = self._tables
        scratch = self.scratch
        row_tokens = row_tokens.contiguous()
        records = records.contiguous()
        rows = _describe_rows(logits)
        batch = *rows, row_tokens, row_requests.contiguous(), records
        edited_rows = *rows, scratch.edited_logits, scratch.row_states
        proposals = tables.proposal_ids, tables.proposal_counts, self._max_depth
        peaks = scratch.block_raw_peaks, scratch.block_peaks
        histogram = scratch.bin_masses, scratch.bin_sizes
        per_row = (len(logits),)
        per_block = sizes.count_blocks(logits.shape[1]), len(logits)
        with torch.cuda.device(self._device):
            scanning.scan_blocks[per_block](
                *batch, tables.token_states, tables.bias_values, tables.banned_bits, scratch.edited_logits, *peaks,
                **SCAN_OPTIONS,
            )  # fmt: skip
            scanning.start_rows[per_row](
                *batch, *proposals, scratch.edited_logits, *peaks, scratch.row_states, *histogram, **OPTIONS
            )
            truncation.weigh_blocks[per_block](*edited_rows, *histogram, **OPTIONS)
            for step in range(3):
                if step > 0:
                    truncation.collect_bins[per_block](*edited_rows, scratch.bin_keys, **OPTIONS)
                truncation.cut_rows[per_row](*edited_rows, *histogram, scratch.bin_keys, step, **OPTIONS)
            truncation.sum_tickets[per_block](*edited_rows, scratch.block_tickets, **OPTIONS)
            verdicts.judge_rows[per_row](
                *batch, *proposals, scratch.edited_logits, scratch.row_states, scratch.block_tickets, **OPTIONS
            )
            verdicts.choose_verdicts[(len(records),)](row_tokens, records, scratch.row_states, out, **OPTIONS)

    @wrap_torch_function(lambda self, logits, queries: (logits,))
    def compute_logprobs(self, logits: Tensor, queries: Tensor) -> Tensor:
        width = queries.shape[1] - 4
        block_count = sizes.count_blocks(logits.shape[1])
        summaries = queries.new_empty((len(queries), block_count, logprobs.SUMMARY_WORDS.value))
        results = queries.new_empty((len(queries), 2 + 2 * width), dtype=torch.float64)
        arguments = *_describe_rows(logits), queries, width, summaries
        with torch.cuda.device(self._device):
            logprobs.summarise_blocks[len(queries), block_count](*arguments, **OPTIONS)
            logprobs.answer_queries[(len(queries),)](*arguments, results, **OPTIONS)
        return results

    @wrap_torch_function(lambda self, logits, rows: (logits,))
    def process_logits(self, logits: Tensor, rows: Tensor) -> Tensor:
        """Return a tensor in which some rows of the last `verify` are as `processors.process_logits` makes them.

        `rows` is int64 [count, 2]: a row that appears once, and whether it is truncated. A greedy row must have edits.
        """
        scratch = self.scratch
        with torch.cuda.device(self._device):
            processed_logits.process_blocks[sizes.count_blocks(logits.shape[1]), len(rows)](
                *_describe_rows(logits), scratch.edited_logits, scratch.row_states, rows, **OPTIONS
            )
        return scratch.edited_logits


def _describe_rows(logits: Tensor) -> tuple[Tensor, int, int]:
    """Return the logits, the stride of their rows, and their length, as the kernels take them."""
    if logits.stride(1) != 1:
        logits = logits.contiguous()
    return logits, logits.stride(0), logits.shape[1]


def _pass_optional(tensor: Tensor | None, placeholder: Tensor) -> tuple[Tensor, int]:
    """Return a pointer and whether it may be read. Passing None would compile another variant of the kernel."""
    return (placeholder, 0) if tensor is None else (tensor.contiguous(), 1)
