"""What an `Engine` is built from in a world: a target of table rows, a tokenizer and a drafter's description."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from dspark.drafter_kinds.dspark_checkpoint import CheckpointSpec
from dspark.lab.sim.options import Options
from dspark.lab.sim.toy_models import TAP_LAYERS, TAP_WIDTH, ToyModels, tap_row
from dspark.models.config import DecoderConfig
from dspark.models.drafters.drafter_config import DrafterConfig
from dspark.models.segments import ForwardResult, Segment
from dspark.speculative import ResolvedDrafter

_LAYERS = max(TAP_LAYERS) + 2


class ToyTarget:
    """A `Target` whose cache holds tokens in the place of keys and values.

    attend: is shown a slot and the cached tokens that a segment follows; answers with the slot's session.
    """

    cut_invariant = True

    def __init__(self, models: ToyModels, max_context: int, attend: Callable[[int, list[int]], int]) -> None:
        self.config = DecoderConfig(
            vocab_size=models.vocab,
            hidden_size=TAP_WIDTH,
            layers=_LAYERS,
            heads=1,
            kv_heads=1,
            head_dim=TAP_WIDTH,
            intermediate_size=1,
            rms_eps=1.0,
            rope_theta=1.0,
            max_context=max_context,
            tied_embeddings=True,
            qk_norm=False,
        )
        self._models, self._attend = models, attend

    def new_cache(self, slots: int, length: int) -> list[list[int]]:
        return [[-1] * length for _ in range(slots)]

    def copy_rows(self, cache: list[list[int]], source: int, slot: int, count: int) -> None:
        cache[slot][:count] = cache[source][:count]

    def free_slot(self, cache: list[list[int]], slot: int) -> None:
        cache[slot] = [-1] * len(cache[slot])

    def forward(
        self,
        cache: list[list[int]],
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        rows, taps = [], []
        for segment in segments:
            cached = cache[segment.slot]
            session = self._attend(segment.slot, cached[: segment.start])
            for position, token in enumerate(segment.tokens, segment.start):
                cached[position] = token
                rows.append(self._models.target_index(token, position + 1))
                taps.append(tap_row(session, position, token))
        logits = self._models.logits[rows if logit_rows is None else [rows[row] for row in logit_rows]]
        return ForwardResult(logits, np.frombuffer(b"".join(taps), np.uint16).reshape(len(rows), -1))


class ToyTokenizer:
    """A token is the byte of its id, and none ends a text."""

    eos_ids: tuple[int, ...] = ()

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        return bytes(token_ids)


def toy_drafter(options: Options) -> ResolvedDrafter:
    """Of the network's sizes the engine reads only those of the taps."""
    config = DrafterConfig(
        hidden_size=TAP_WIDTH,
        layers=1,
        heads=1,
        kv_heads=1,
        head_dim=TAP_WIDTH,
        intermediate_size=1,
        vocab_size=options.vocab,
        draft_vocab_size=options.vocab,
        rms_eps=1.0,
        rope_theta=1.0,
        max_context=options.context_max,
        target_layer_ids=TAP_LAYERS,
        num_target_layers=_LAYERS,
        mask_token_id=0,
        block_size=options.depth,
        markov_rank=1,
        confidence_head=False,
        confidence_with_markov=False,
    )
    return ResolvedDrafter(CheckpointSpec(Path(), config), options.depth, None, int(options.support), options.rule)
