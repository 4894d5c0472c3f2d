"""DSpark and DFlash as a `HostDrafter`: taps become keys and values, and one pass gives the logits of a whole block."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from math import log
from typing import cast

import numpy as np

from dspark.drafters.kind import Chain, Outlook
from dspark.drafters.mtp.network import Hidden, widened
from dspark.drafters.on_llama_cpp.graph import Form, Graph
from dspark.models.engines.llama_cpp.library import DraftContext, Rows
from dspark.models.segments import Logits, Taps

_LEAST_DOUBT = 1e-6


def block_rows(graph: Graph) -> int:
    return cast(int, graph.stated("block_size", 16))


class BlockDrafter:
    """A slot is a sequence of the context. A block has its trained size at any depth, since its rows see each other.

    DSpark's graph conditions each position on the likeliest token of the one before. So it claims no `even_passes`,
    which makes a sampled chain take just those tokens, and draw only its last.
    """

    stop_below = 0.0
    works_ahead = False

    def __init__(self, context: DraftContext, graph: Graph) -> None:
        tensors = graph.file.container.tensors
        self._context = context
        self._size = block_rows(graph)
        self.draft_ids = np.arange(graph.vocab_size, dtype=np.int32)
        self.even_passes = graph.form is not Form.DSPARK
        self._masks = [graph.file.container.required("tokenizer.ggml.mask_token_id")] * (self._size - 1)
        self._first = self._size - graph.depth
        self._has_beliefs = "conf_proj.weight" in tensors
        is_lattice = graph.form is Form.DFLASH and "selector_hidden.weight" in tensors
        self._candidates = cast(int, graph.stated("selector_top_k", 0)) if is_lattice else 0
        self._starts: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        self._waiting: list[tuple[Rows, Hidden]] = []  # so that one pass takes in the rows of all requests
        self._blocks: dict[int, tuple[Logits, Hidden]] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        self.move(slot, 0)

    def close(self, slot: int) -> None:
        self.move(slot, 0)

    def move(self, slot: int, start: int) -> None:
        self._starts[slot] = self._ends[slot] = start
        self._waiting = [one for one in self._waiting if one[0].sequence != slot]
        self._context.cut(slot)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        """It reads none."""

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        self._waiting.append((Rows(slot, first - self._starts[slot], [-1] * len(taps)), widened(taps)))
        self._ends[slot] = first + len(taps)
        if sum(len(rows) for _, rows in self._waiting) >= self._context.rows:
            self.catch_up()

    def catch_up(self) -> bool:
        waiting = self._waiting
        self._waiting = []
        if waiting:
            self._context.take_in([part for part, _ in waiting], np.concatenate([rows for _, rows in waiting]))
        return False

    def begin(self, chains: Sequence[Chain]) -> None:
        self.catch_up()
        context = self._context
        size = self._size
        self._blocks = {}
        parts = [
            Rows(one.slot, self._ends[one.slot] - self._starts[one.slot], [one.tokens[0], *self._masks], range(size))
            for one in chains
        ]
        for at in range(0, len(parts), step := context.rows // size):
            some = parts[at : at + step]
            try:
                context.run(some)
            finally:
                for part in some:
                    context.cut(part.sequence, part.start)
            logits = context.logits(size * len(some))
            states = context.states(size * len(some))
            if at + step < len(parts):  # the next pass writes over them
                logits = logits.copy()
                states = states.copy()
            for place, part in enumerate(some):
                rows = slice(place * size + self._first, (place + 1) * size)
                self._blocks[part.sequence] = logits[rows], states[rows]

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[Outlook]:
        for chain in chains:
            logits, states = self._blocks[chain.slot]
            row = len(chain.tokens) - 1
            if self._candidates:
                yield self._of_lattice(states, row, chain.tokens[-1])
            else:
                yield Outlook(logits[row], _logit(states.item(row, 0)) if self._has_beliefs else None)

    def _of_lattice(self, states: Hidden, row: int, previous: int) -> Outlook:
        """DFlash 2: a row has its candidates, and then their scores after each candidate of the row before."""
        count = self._candidates
        before = int((states[row - 1, :count] == previous).argmax()) if row else 0
        ids = states[row, :count].astype(np.int32)
        order = ids.argsort()
        return Outlook(states[row, count * (1 + before) :][order], None, ids=ids[order])


def _logit(chance: float) -> float:
    return log(max(chance, _LEAST_DOUBT) / max(1 - chance, _LEAST_DOUBT))
