"""A model's sizes, memory needs and capabilities, independent of its architecture and its engine.

The scheduler, the prefix cache and the memory planner know a model through this description. An engine provides it
before any weights are loaded.

To *save* is to offload to host memory. `segments.py` has the classes and methods that are named here.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Literal

from dspark.models.config import MAX_REPLAY_TOKENS, RING_SPARE_TOKENS, DecoderConfig, TargetSizes, kv_bytes_per_token

FINAL_NORM = 0xFFFF
"""The layer number that stands for the tap after the final norm, which is the input of the LM head."""
EMBEDDING_TAP = -1
"""The layer number that stands for the tap of the embedding, which is the input of the first layer."""
STREAM_MEAN = 0x4000
"""An offset that is added to a layer's number to ask for the mean of the residual streams after that layer.

The plain number asks for the mix of the streams that the next layer reads. Only a model with hyper-connections has both
taps.
"""
TapStreams = Literal["mixed", "mean"]
"""The two ways in which several residual streams become one tap."""
PANEL = 32
"""The largest block size, in positions, in which an engine saves KV entries."""
MAX_WHOLE_SPAN_TOKENS = RING_SPARE_TOKENS
"""The longest image span that an engine computes in one pass, unless its options ask for more."""


def layer_of_tap(tap: int) -> int:
    """Return a tap's number without `STREAM_MEAN`."""
    return tap - STREAM_MEAN if STREAM_MEAN + EMBEDDING_TAP <= tap < 2 * STREAM_MEAN + EMBEDDING_TAP else tap


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelDescription(TargetSizes):
    """What a model needs and what it can do. By default, a capability is absent."""

    max_context: int
    has_constant_pass_time: bool
    """Whether a pass's time is independent of the token ids. This is false for MoE models, and if unknown."""
    position_bytes: int
    """The bytes of KV cache for each position of each slot."""
    slot_bytes: int = 0
    """The bytes that each slot takes at any length: a recurrent state, or the ring buffers of sliding windows."""
    saved_state_bytes: int = 0
    """The bytes of host memory for each result of `save_state`."""
    spare_bytes: int = 0
    """The bytes that a KV cache takes with any number of slots, for states and entries that belong to no request."""
    cache_grows: bool = False
    """Whether the KV cache takes its memory as sequences grow, rather than all at the start."""
    has_kv_pool: bool = False
    """Whether the slots share a KV pool, so that `position_bytes` counts for the `pool` of `new_cache`.

    Otherwise it counts for every slot at full length.
    """
    has_uncentred_key_bias: bool = False
    """Whether an 8-bit KV cache would hold the keys with a bias, which can be so large that other channels are lost."""
    eos_ids: tuple[int, ...] = ()
    """The tokens that end an answer, in addition to the tokenizer's."""
    suppressed_ids: tuple[int, ...] = ()
    """The tokens whose logits are always minus infinity. `ModelEngine.load` enforces that for every engine."""
    tap_layers: Collection[int] = ()
    """The layers whose outputs a pass can give."""
    tap_streams: tuple[TapStreams, ...] = ()
    """The ways in which a pass can reduce several residual streams to one tap. It is empty for a single stream."""
    head_width: int = 0
    """The width of the tap `FINAL_NORM`, for models in which it may differ from `hidden_size`."""
    rollback: int | None = 0
    """The most positions by which a slot can be rolled back, though never below `Segment.rollback_floor`.

    None means any number, regardless of that floor, as with a plain KV cache. A segment may always start at 0.
    """
    replays: bool = False
    """Whether a rollback costs a further pass, over the accepted tokens of the round."""
    copies_prefixes: bool = False
    """Whether a new sequence can reuse any prefix of a slot, either in place or in another slot after `copy_kv`."""
    saves_prefixes: bool = False
    """Whether the model is a `SavingTarget`, so that a prefix can outlast its slot. It needs `copies_prefixes`."""
    saves_states: bool = False
    """Whether the model is a `RecurrentTarget`. A prefix can then be reused only if its state was saved."""
    window: int = 0
    """The length of the sliding window, if the state of `saves_states` is just the KV entries in that window.

    While a sequence is no longer than `ring_positions`, a segment may start anywhere. A state that is saved within the
    first window also serves every earlier position. `Segment.rollback_floor` is ignored.
    """
    layout: str = ""
    """Everything except the weights that the bytes of saved KV entries depend on.

    It is set only for a loaded target whose saved entries can be written to a file.
    """
    earlier_layout: str = ""
    """The `layout` under which dspark 0.8.0 stored this target's prefixes, if it differs. They still restore."""
    has_group_layout: bool = False
    """Whether the `layout` depends on how ranks divide the model, so that no other division can use its prefixes."""
    cuts_anywhere: bool = False
    """Whether prefill chunks and cached prefixes may end at any position.

    That holds if the boundaries never change the bits of a result, or if fixed boundaries would not preserve them
    either.
    """
    needs_warmup: bool = False
    """Whether the first pass of each batch size is slower than later passes, as it is with RPC servers."""
    reuses_graph: bool = False
    """Whether a pass is faster if it has the size of the passes before it, as with llama.cpp's graphs on a GPU."""
    verifies_separately: bool = False
    """Whether each request with drafts takes a pass of its own, as with llama.cpp's snapshots of a recurrent state."""
    shares_cells: bool = False
    """Whether `copy_kv` shares the source's memory instead of copying it, so that the KV pool counts it once."""
    is_paged: bool = False
    """Whether shared cells are copied before a slot writes to them, so that `copy_kv` of any length takes no time."""
    computes_trees: bool = False
    """Whether the forward pass reads `Segment.tree`."""
    takes_images: bool = False
    """Whether the forward pass reads `Segment.images`."""
    needs_whole_image_spans: bool = False
    """Whether no segment, cached prefix or saved state may begin or end inside an image span.

    That is so if the tokens of a span attend to each other in both directions, or share one position in the KV cache.
    """
    max_image_span_tokens: int | None = None
    """The longest image span that the engine takes, or None if it may divide a span among several passes."""
    pipeline_stages: int = 1
    """The number of pipeline stages that work on a pass at the same time. Each needs a prefill chunk to stay busy."""
    host_cache_share: float = 1.0
    """The share of the bytes of KV entries that is in this process. Other pipeline stages hold the rest."""

    @property
    def ring_positions(self) -> int:
        """The number of positions that a slot keeps in its sliding-window layers, or 0 without a `window`."""
        return self.window + (self.rollback or 0) if self.window else 0

    def state_bytes(self, position: int) -> int:
        """Return the size of a state that is saved after `position` tokens, which may not fill a window yet."""
        filled_fraction = min((position + PANEL) / self.window, 1) if self.window else 1
        return math.ceil(self.saved_state_bytes * filled_fraction)

    @classmethod
    def of_decoder(
        cls, config: DecoderConfig, number_bytes: int, *, compiled: bool, positions: int | None = None
    ) -> ModelDescription:
        """Describe a decoder on one of dspark's engines: the packed engine if `compiled`, otherwise torch.

        `number_bytes` is the size of one element of the KV cache. `positions` is the maximum length of a slot.
        """
        delta_net = config.delta_net
        state_bytes = 4 * delta_net.slot_numbers if delta_net else 0
        if ngrams := config.ngrams:
            state_bytes += 4 * (ngrams.ring_rows * config.residual_width + ngrams.ring_tokens)
        window = config.ring_window(positions or config.max_context) if compiled else 0
        ring_position_bytes = kv_bytes_per_token(config.kv_layers(window > 0, in_rings=True), number_bytes)
        kv_bytes = kv_bytes_per_token(config.kv_layers(window > 0), number_bytes)
        padded_window = window + -window % PANEL
        rollback = None
        if delta_net:
            rollback = MAX_REPLAY_TOKENS
        elif window:
            rollback = config.ring_spare_tokens
        return cls(
            config.hidden_size,
            config.vocab_size,
            config.layers,
            config.tied_embeddings,
            gemma=config.embedding_scale == config.hidden_size**0.5,
            max_context=config.max_context,
            has_constant_pass_time=config.experts is None,
            position_bytes=kv_bytes + config.index_bytes_per_token(number_bytes),
            slot_bytes=state_bytes + (padded_window + config.ring_spare_tokens) * ring_position_bytes,
            saved_state_bytes=state_bytes + (padded_window + PANEL) * ring_position_bytes,
            cache_grows=compiled,
            has_kv_pool=compiled,
            eos_ids=config.eos_ids,
            tap_layers=(EMBEDDING_TAP, *range(config.layers), FINAL_NORM),
            tap_streams=("mixed", "mean") if config.hyper_connections else (),
            head_width=config.residual_width if config.hyper_connections else 0,
            rollback=rollback,
            copies_prefixes=True,
            saves_prefixes=True,
            saves_states=bool(delta_net or window),
            window=window,
            cuts_anywhere=compiled,
            computes_trees=compiled and rollback is None and config.indexer is None,
            takes_images=compiled,
            needs_whole_image_spans=config.image_attention != "causal",
            max_image_span_tokens=None if config.image_attention == "causal" else config.ring_spare_tokens,
        )
