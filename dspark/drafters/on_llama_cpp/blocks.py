"""DSpark and DFlash on llama.cpp, as a `HostDrafter`.

The target's hidden states (taps) become the drafter's keys and values. One pass over the last committed token (the
anchor) and some mask tokens then gives the logits of a whole block of drafts.

`dspark.drafters.kind` describes the methods. A *chain* is a request's drafts in a round.
"""

from collections.abc import Hashable, Iterator, Sequence
from math import log
from typing import cast

import numpy as np

from dspark.drafters.kind import DraftChain, DraftOutput
from dspark.drafters.mtp.network import Hidden, bf16_to_float32
from dspark.drafters.on_llama_cpp.graph import LlamaDrafterGraph, LlamaDrafterType
from dspark.models.engines.llama_cpp.library import NO_TOKEN, DraftContext, TokenSpan
from dspark.models.segments import Logits, Taps

_MIN_PROBABILITY = 1e-6


def block_size(graph: LlamaDrafterGraph) -> int:
    """Return the number of input positions in a block: the anchor and the mask tokens."""
    return cast(int, graph.metadata("block_size", 16))


class LlamaBlockDrafter:
    """A drafter that computes a block of drafts in one pass. Each slot is one sequence of llama.cpp's `context`.

    A block has its trained size at any draft depth, because its positions attend to each other.

    llama.cpp's graph for DSpark conditions each position on the previous position's likeliest token. So DSpark sets
    `has_constant_pass_time` to False, because the worker then drafts exactly those tokens, and samples only a chain's
    last one.
    """

    stop_below = 0.0
    works_ahead = False

    def __init__(self, context: DraftContext, graph: LlamaDrafterGraph) -> None:
        tensors = graph.file.container.tensors
        self._context = context
        self._block_size = block_size(graph)
        self.draft_ids = np.arange(graph.vocab_size, dtype=np.int32)
        self.has_constant_pass_time = graph.drafter_type is not LlamaDrafterType.DSPARK
        self._mask_tokens = [graph.file.container.required("tokenizer.ggml.mask_token_id")] * (self._block_size - 1)
        self._first_draft_index = self._block_size - graph.depth
        self._has_confidence_head = "conf_proj.weight" in tensors
        has_selector = graph.drafter_type is LlamaDrafterType.DFLASH and "selector_hidden.weight" in tensors
        self._candidate_count = cast(int, graph.metadata("selector_top_k", 0)) if has_selector else 0
        self._starts: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        """Each slot's context covers the text's positions from `_starts[slot]` up to `_ends[slot]`."""
        self._pending: list[tuple[TokenSpan, Hidden]] = []
        """The taps that are not in the KV cache yet. They are collected so that one pass serves all requests."""
        self._blocks: dict[int, tuple[Logits, Hidden]] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        self.slide_window(slot, 0)

    def close(self, slot: int) -> None:
        self.slide_window(slot, 0)

    def slide_window(self, slot: int, start: int) -> None:
        self._starts[slot] = self._ends[slot] = start
        self._pending = [(span, states) for span, states in self._pending if span.sequence != slot]
        self._context.truncate(slot)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """Ignore the tokens, because this drafter's context consists of taps."""

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        span = TokenSpan(slot, first - self._starts[slot], [NO_TOKEN] * len(taps))
        self._pending.append((span, bf16_to_float32(taps)))
        self._ends[slot] = first + len(taps)
        if sum(len(states) for _, states in self._pending) >= self._context.max_tokens:
            self.catch_up()

    def catch_up(self) -> bool:
        pending = self._pending
        self._pending = []
        if pending:
            self._context.prefill([span for span, _ in pending], np.concatenate([states for _, states in pending]))
        return False

    def begin(self, chains: Sequence[DraftChain]) -> None:
        """Compute the block of each chain, and remove its KV entries again."""
        self.catch_up()
        context = self._context
        size = self._block_size
        self._blocks = {}
        spans = []
        for chain in chains:
            anchor_position = self._ends[chain.slot] - self._starts[chain.slot]
            spans.append(TokenSpan(chain.slot, anchor_position, [chain.tokens[0], *self._mask_tokens], range(size)))
        blocks_per_pass = context.max_tokens // size
        for first in range(0, len(spans), blocks_per_pass):
            batch = spans[first : first + blocks_per_pass]
            try:
                context.run(batch)
            finally:
                for span in batch:
                    context.truncate(span.sequence, span.start)
            logits = context.logits(size * len(batch))
            states = context.states(size * len(batch))
            if first + blocks_per_pass < len(spans):  # the next pass writes over them
                logits = logits.copy()
                states = states.copy()
            for index, span in enumerate(batch):
                rows = slice(index * size + self._first_draft_index, (index + 1) * size)
                self._blocks[span.sequence] = logits[rows], states[rows]

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput]:
        for chain in chains:
            logits, states = self._blocks[chain.slot]
            row = len(chain.tokens) - 1
            if self._candidate_count:
                yield self._read_selector_candidates(states, row, chain.tokens[-1])
            else:  # With a confidence head, llama.cpp returns the acceptance probability as the row's first state.
                yield DraftOutput(logits[row], _logit(states.item(row, 0)) if self._has_confidence_head else None)

    def _read_selector_candidates(self, states: Hidden, row: int, previous: int) -> DraftOutput:
        """Return DFlash 2's candidates for one position, with their scores after the token `previous`.

        A row of `states` holds the candidates' ids, and then their scores after each candidate of the previous row.
        """
        count = self._candidate_count
        previous_rank = int((states[row - 1, :count] == previous).argmax()) if row else 0
        ids = states[row, :count].astype(np.int32)
        order = ids.argsort()
        return DraftOutput(states[row, count * (1 + previous_rank) :][order], None, ids=ids[order])


def _logit(probability: float) -> float:
    return log(max(probability, _MIN_PROBABILITY) / max(1 - probability, _MIN_PROBABILITY))
