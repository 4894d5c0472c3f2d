"""MTP heads and EAGLE-3 on llama.cpp: the drafters that have a KV cache and take one pass for each draft.

Both pair taps at position p with the token at p + 1, so both are an `MtpNetwork` under an `MtpDrafter`. A round's first
pass ends with the last committed token (the anchor).

A slot is one llama.cpp sequence. `dspark.drafters.mtp.network` describes the networks' methods.
"""

from collections.abc import Hashable, Sequence
from typing import Any

import numpy as np

from dspark.drafters.kind import DraftChain, DraftOutput
from dspark.drafters.mtp.drafter import MtpDrafter
from dspark.drafters.mtp.network import HeadRows, Hidden
from dspark.drafters.on_llama_cpp import top_k
from dspark.models.engines.llama_cpp.library import NO_TOKEN, DraftContext, TokenSpan
from dspark.models.segments import Logits, Taps

_NO_STATES = np.empty((0, 0), np.float32)


class _Network:
    """The KV cache and the passes that both networks have in common. Each slot is one sequence of `context`.

    Without `can_share_prefixes`, a prefix of another slot is copied by saving and restoring it.
    """

    _position_offset = 0
    """The number of KV entries that a sequence has before its slot's position 0."""

    def __init__(self, context: DraftContext, *, can_share_prefixes: bool = True) -> None:
        self._context = context
        self._can_share_prefixes = can_share_prefixes
        self._output_count = 0

    def new_cache(self, slots: int, length: int) -> None:
        """Do nothing, because the context already has its KV cache."""

    def free_slot(self, cache: None, slot: int, keep: int = 0) -> None:
        self._context.truncate(slot, keep + self._position_offset if keep else 0)

    def copy_kv(self, cache: None, source: int, slot: int, count: int) -> None:
        self._context.truncate(slot)
        if self._can_share_prefixes:
            self._context.share(source, slot, 0, count + self._position_offset)
        else:
            self._context.restore(self._context.save(source), slot)
            self._context.truncate(slot, count + self._position_offset)

    def logits(self, ids: Sequence[range]) -> Logits:
        """Return the last pass's `DraftContext.draft_logits`. They cover the whole vocabulary, whatever `ids`."""
        return self._context.draft_logits(self._output_count)

    def _run(
        self, spans: Sequence[TokenSpan], states: Hidden, *, split_last: bool, skip_outputs: bool = False
    ) -> Hidden:
        """Run the spans, which replace what their sequences hold from their start on.

        With `split_last`, each span's last token runs in a separate pass, and its hidden state is returned. That is
        because most of llama.cpp's graphs return the states of a batch's first tokens, regardless of which were
        requested. With `skip_outputs`, the passes are split in the same way, but compute no outputs.
        """
        context = self._context
        self._output_count = len(spans) if split_last and not skip_outputs else 0
        for span in spans:
            context.truncate(span.sequence, span.start)
        if not split_last:
            context.prefill(spans, states)
            return _NO_STATES
        if len(states) > len(spans):
            last_indices = np.cumsum([len(span.tokens) for span in spans]) - 1
            without_last = [span._replace(tokens=span.tokens[:-1]) for span in spans]
            context.prefill(without_last, np.delete(states, last_indices, 0))
            states = states[last_indices]
        outputs = () if skip_outputs else (0,)
        last_tokens = [
            TokenSpan(span.sequence, span.start + len(span.tokens) - 1, span.tokens[-1:], outputs) for span in spans
        ]
        context.run_with_states(last_tokens, states)
        return _NO_STATES if skip_outputs else context.states(len(spans))


class HeadNetwork(_Network):
    """The MTP heads of a model.

    As in llama-server, a sequence begins with an extra entry for the first token and a hidden state of zeros. If there
    are several `heads`, each gives one draft, and needs its own keys and values for all earlier positions.
    """

    _position_offset = 1

    def __init__(self, context: DraftContext, heads: int, *, can_share_prefixes: bool) -> None:
        super().__init__(context, can_share_prefixes=can_share_prefixes)
        self._head_count = heads
        self._draft_inputs: dict[int, list[tuple[int, Hidden]]] = {}
        """The token and the input state of each position after the anchor, by slot."""

    def forward(
        self, cache: None, segments: Sequence[HeadRows], input_hidden: Hidden, output_rows: Sequence[int]
    ) -> Hidden:
        spans = [TokenSpan(segment.slot, segment.start + 1, segment.tokens) for segment in segments]
        if draft_count := segments[0].draft_count:
            return self._run(*self._prepare_draft_pass(spans, input_hidden, draft_count), split_last=True)
        if new_sequence_indices := [index for index, segment in enumerate(segments) if not segment.start]:
            first_indices = np.cumsum([0, *(len(segment.tokens) for segment in segments)])
            input_hidden = np.insert(input_hidden, first_indices[new_sequence_indices], 0, axis=0)
            for index in new_sequence_indices:
                segment = segments[index]
                spans[index] = TokenSpan(segment.slot, 0, [segment.first_token, *segment.tokens])
        # All heads get the same batches, so that a position has the same KV cache cell in all of them.
        for head in reversed(range(self._head_count)):
            self._context.use_head(head)
            hidden = self._run(spans, input_hidden, split_last=bool(output_rows), skip_outputs=head > 0)
        return hidden

    def _prepare_draft_pass(
        self, spans: list[TokenSpan], input_hidden: Hidden, draft_count: int
    ) -> tuple[list[TokenSpan], Hidden]:
        """Select the head for this draft, and return its inputs, including the earlier drafts that it has not seen."""
        if self._head_count == 1:
            return spans, input_hidden
        self._context.use_head(draft_count)
        for span, state in zip(spans, input_hidden, strict=True):
            self._draft_inputs.setdefault(span.sequence, [])[draft_count - 1 :] = [(span.tokens[0], state)]
        chains = [self._draft_inputs[span.sequence] for span in spans]
        spans = [
            TokenSpan(span.sequence, span.start + 1 - draft_count, [token for token, _ in chain])
            for span, chain in zip(spans, chains, strict=True)
        ]
        return spans, np.stack([state for chain in chains for _, state in chain])


class EagleNetwork(_Network):
    """EAGLE-3, whose encoder fuses the three taps of a position into one hidden state.

    `encoder_sequence` is the number of a spare sequence for the encoder's passes.
    """

    def __init__(self, context: DraftContext, encoder_sequence: int) -> None:
        super().__init__(context)
        self._encoder_sequence = encoder_sequence

    def forward(
        self, cache: None, segments: Sequence[HeadRows], input_hidden: Hidden, output_rows: Sequence[int]
    ) -> Hidden:
        step = self._context.max_tokens
        if not segments[0].draft_count:  # The inputs are the target's taps.
            encoded = [self._encode(input_hidden[first : first + step]) for first in range(0, len(input_hidden), step)]
            input_hidden = np.concatenate(encoded)
        spans = [TokenSpan(segment.slot, segment.start, segment.tokens) for segment in segments]
        return self._run(spans, input_hidden, split_last=bool(output_rows))

    def _encode(self, taps: Hidden) -> Hidden:
        span = TokenSpan(self._encoder_sequence, 0, [NO_TOKEN] * len(taps), range(len(taps)))
        self._context.run_with_states([span], taps, encode=True)
        return self._context.states(len(taps)).copy()


class HeadDrafter(MtpDrafter):
    """An `MtpDrafter` whose llama.cpp context may return only the top-k logits. `arguments` go to the base class."""

    def __init__(self, context: DraftContext, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._context = context

    def begin(self, chains: Sequence[DraftChain]) -> None:
        top_k.prepare_round(self._context, chains)
        super().begin(chains)

    def _predict(self, chain: DraftChain, batch_logits: Logits) -> DraftOutput:
        return top_k.make_draft_output(batch_logits, chain.policy, self._scratch)


class EagleDrafter(MtpDrafter):
    """An `MtpDrafter` that fills in the tokens which the server does not send for EAGLE-3.

    The server sends every token only to a drafter that taps the final norm, which EAGLE-3 does not. It leaves out the
    tokens that the drafting process already knows, such as the anchors.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._tap_ends: dict[int, int] = {}  # the position after each slot's last tap
        self._anchors: dict[int, dict[int, int]] = {}  # each slot's last anchor, as {position: token}

    def open(self, slot: int, scope: Hashable) -> None:
        # The server also names no cache scope for this drafter, so a new object keeps requests from sharing KV entries.
        super().open(slot, object())
        self._tap_ends[slot] = 0
        self._anchors[slot] = {}

    def slide_window(self, slot: int, start: int) -> None:
        self._fill_missing_tokens(slot, start)
        anchors = self._anchors[slot]
        super().slide_window(slot, start)
        self._tap_ends[slot] = start
        self._anchors[slot] = anchors

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        super().add_taps(slot, first, taps)
        self._tap_ends[slot] = first + len(taps)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        self._fill_missing_tokens(slot, first)
        super().add_tokens(slot, first, tokens)

    def begin(self, chains: Sequence[DraftChain]) -> None:
        for chain in chains:
            end = self._tap_ends[chain.slot]
            self._fill_missing_tokens(chain.slot, end)
            self._anchors[chain.slot] = {end: chain.tokens[0]}
        super().begin(chains)

    def _fill_missing_tokens(self, slot: int, end: int) -> None:
        """Add the tokens before `end` that have not arrived: the last anchor, and 0 for any other token.

        Flow control may keep tokens from arriving. A wrong token only makes the drafts worse.
        """
        request = self._requests[slot]
        known_end = request.start + request.token_count
        if known_end < end:
            tokens = [self._anchors[slot].get(position, 0) for position in range(known_end, end)]
            super().add_tokens(slot, known_end, tokens)
