"""Splits one `Target.forward` into as many llama.cpp passes as the context's limits require, and joins the results.

A token's *index* is its place among the tokens of all segments. Logits and taps are returned by index, in whatever
order the passes have run. *Replayed* tokens only rebuild a recurrent state, so they have no index and give no results.

An image span gets passes of its own.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.models.engines.llama_cpp.library import ImageInput, LlamaContext, TokenSpan
from dspark.models.engines.llama_cpp.slot_images import SlotImages
from dspark.models.segments import FINAL_NORM, ForwardResult, ImageSpan, Logits, Taps


class SlotChunk(NamedTuple):
    """Consecutive tokens of one slot, from position `start` on."""

    slot: int
    start: int
    tokens: Sequence[int]
    first_index: int = 0
    """The index of the first token that is not replayed."""
    replayed: int = 0
    """The number of leading tokens that are replayed."""
    images: SlotImages = SlotImages()

    def part(self, begin: int, end: int) -> SlotChunk:
        """Return the chunk that holds `tokens[begin:end]`."""
        first_index = self.first_index + max(0, begin - self.replayed)
        replayed = max(0, min(end, self.replayed) - begin)
        return SlotChunk(self.slot, self.start + begin, self.tokens[begin:end], first_index, replayed, self.images)


class LlamaPasses:
    """The passes of one `forward` over `token_count` tokens. If one pass is enough, its logits are not copied."""

    def __init__(
        self,
        context: LlamaContext,
        token_count: int = 0,
        logit_indices: Sequence[int] = (),
        tap_layers: Sequence[int] = (),
    ) -> None:
        self._context = context
        self._logit_indices = list(logit_indices)
        self._tap_layers = tap_layers
        self._sorted_logit_indices = sorted(set(logit_indices))
        self._taps: Taps = np.empty((token_count, sum(map(context.tap_width, tap_layers))), np.uint16)
        self._logits: list[Logits] = []
        self._computed_indices: list[int] = []  # the token that each row of `_logits` belongs to

    def run(self, chunks: Sequence[SlotChunk]) -> None:
        """Run the chunks in order, with as many in each pass as fit. Raises the errors of `LlamaContext.run`."""
        text_chunks = []
        for chunk in chunks:
            if not chunk.images.spans:
                text_chunks.append(chunk)
                continue
            for start, end, span in chunk.images.split(chunk.start, chunk.start + len(chunk.tokens)):
                part = chunk.part(start - chunk.start, end - chunk.start)
                if span is None:
                    text_chunks.append(part)
                else:
                    self._run_text(text_chunks)
                    text_chunks = []
                    self._run_image(part, span)
        self._run_text(text_chunks)

    def result(self) -> ForwardResult:
        """Return the logits in the order in which they were requested, and the taps of all tokens."""
        parts = self._logits or [self._context.logits(outputs=0)]
        logits = parts[0] if len(parts) == 1 else np.concatenate(parts)
        if self._computed_indices != self._logit_indices:
            row_of = {index: row for row, index in enumerate(self._computed_indices)}
            logits = logits[[row_of[index] for index in self._logit_indices]]
        return ForwardResult(logits, self._taps)

    def _run_image(self, chunk: SlotChunk, span: ImageSpan) -> None:
        parts = list(self._split(chunk))
        if self._context.has_bidirectional_images and len(parts) > 1:
            raise ValueError(f"an image of {len(chunk.tokens)} tokens, or its logits, do not fit one pass")
        for part in parts:
            self._run_batch([part], part.images.make_input(span, part.start, part.start + len(part.tokens)))

    def _run_text(self, chunks: Sequence[SlotChunk]) -> None:
        batch = list[SlotChunk]()
        token_count = 0
        output_count = 0
        for chunk in chain.from_iterable(map(self._split, chunks)):
            chunk_output_count = len(self._logit_indices_in(chunk))
            if (
                token_count + len(chunk.tokens) > self._context.max_tokens
                or output_count + chunk_output_count > self._context.max_outputs
            ):
                self._run_batch(batch)
                batch = []
                token_count = 0
                output_count = 0
            batch.append(chunk)
            token_count += len(chunk.tokens)
            output_count += chunk_output_count
        if batch:
            self._run_batch(batch)

    def _split(self, chunk: SlotChunk) -> Iterator[SlotChunk]:
        """Yield parts of a chunk that each fit one pass.

        The chunk stays whole if it can, because the snapshots of a recurrent state cover only the last pass.
        """
        context = self._context
        token_count = len(chunk.tokens)
        max_part_tokens = context.max_tokens
        if len(self._logit_indices_in(chunk)) > context.max_outputs:
            max_part_tokens = min(max_part_tokens, context.max_outputs)
        for begin in range(0, token_count, max_part_tokens):
            yield chunk if token_count <= max_part_tokens else chunk.part(begin, begin + max_part_tokens)

    def _logit_indices_in(self, chunk: SlotChunk) -> list[int]:
        indices = self._sorted_logit_indices
        end = chunk.first_index + len(chunk.tokens) - chunk.replayed
        return indices[bisect_left(indices, chunk.first_index) : bisect_left(indices, end)]

    def _run_batch(self, batch: list[SlotChunk], image: ImageInput | None = None) -> None:
        if self._logits:
            self._logits[-1] = self._logits[-1].copy()  # the last pass's logits are a view, which this pass overwrites
        spans = []
        computed_before = len(self._computed_indices)
        for chunk in batch:
            logit_indices = self._logit_indices_in(chunk)
            index_offset = chunk.replayed - chunk.first_index
            start = chunk.images.translate(chunk.start)
            spans.append(TokenSpan(chunk.slot, start, chunk.tokens, [index + index_offset for index in logit_indices]))
            self._computed_indices += logit_indices
        if image is None:
            self._context.run(spans)
        else:
            self._context.run_image(spans[0], image)
        if len(self._computed_indices) > computed_before:
            self._logits.append(self._context.logits(len(self._computed_indices) - computed_before))
        if self._tap_layers and self._context.taps_only_outputs:
            self._store_output_taps(batch, self._computed_indices[computed_before:])
        elif self._tap_layers:
            self._store_taps(batch)

    def _store_output_taps(self, batch: list[SlotChunk], logit_indices: list[int]) -> None:
        """Store the taps of the tokens with logits, and zeros for the other tokens."""
        for chunk in batch:
            self._taps[chunk.first_index : chunk.first_index + len(chunk.tokens) - chunk.replayed] = 0
        if logit_indices:
            self._taps[logit_indices] = _bf16_bits(self._context.read_tap(FINAL_NORM, len(logit_indices)))

    def _store_taps(self, batch: list[SlotChunk]) -> None:
        token_count = sum(len(chunk.tokens) for chunk in batch)
        first_row = 0
        tap_bits = _bf16_bits(np.hstack([self._context.read_tap(layer, token_count) for layer in self._tap_layers]))
        for chunk in batch:
            new_taps = tap_bits[first_row + chunk.replayed : first_row + len(chunk.tokens)]
            self._taps[chunk.first_index : chunk.first_index + len(new_taps)] = new_taps
            first_row += len(chunk.tokens)


def _bf16_bits(values: NDArray[np.float32]) -> NDArray[np.uint32]:
    """Round to bf16, to nearest with ties to even, and return the bits. This overwrites `values`."""
    bits = values.view(np.uint32)
    bits += 0x7FFF + (bits >> 16 & 1)
    bits >>= 16
    return bits
