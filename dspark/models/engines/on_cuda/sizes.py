"""The sizes that the engine `cuda` and its memory plan share. This module does not import torch."""

from bisect import bisect_left
from copy import replace

from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig, kv_bytes_per_token
from dspark.models.description import ModelDescription

PAGE_TOKENS = 64
"""The positions of one page of the KV cache, which is vLLM's block size."""
MAX_GRAPH_TOKENS = 512
"""The most tokens of a pass that runs in a CUDA graph."""
LOOKAHEAD_TOKENS = 64
"""The positions beyond a sequence's known length that have pages already, for drafts and for results in flight."""
WINDOW_ROLLBACK_TOKENS = PAGE_TOKENS
"""The positions that a slot with a sliding window can be rolled back by, which is more than a round has drafts."""
MTP_KEPT_TAPS = 32
"""The target's last hidden states that an MTP head keeps for each slot. A hybrid rolls back fewer positions."""

_PADDED_COUNTS = (1, 2, 4, 8, 16, 32, 48, 64, 96, 128, 192, 256, 384, MAX_GRAPH_TOKENS)
_SAMPLED_ROWS_PER_SLOT = 16
_BF16_BYTES = 2


def count_pages(tokens: int) -> int:
    return -(-tokens // PAGE_TOKENS)


def count_window_pages(window: int, slots: int = 1, prefill_tokens: int = 0) -> int:
    """Return the most pages that sliding-window layers need, if a pass has at most `prefill_tokens` of prompts.

    A window may begin inside a page. A segment needs further pages only for its tokens beyond the rollback.
    """
    return slots * (count_pages(window + WINDOW_ROLLBACK_TOKENS) + 1) + prefill_tokens // PAGE_TOKENS


def pad_count(count: int) -> int:
    """Return the size of the CUDA graph for this many tokens or requests, or `count` if no graph is that large."""
    return count if count > MAX_GRAPH_TOKENS else _PADDED_COUNTS[bisect_left(_PADDED_COUNTS, count)]


def count_sampled_rows(slots: int) -> int:
    """Return the most tokens of a step that can have logits. Drafts beyond them are not asked for."""
    return min(pad_count(slots * _SAMPLED_ROWS_PER_SLOT + 1), MAX_GRAPH_TOKENS)


def describe_paged_decoder(config: DecoderConfig, window: int = 0) -> ModelDescription:
    """Describe a decoder in bf16 whose slots share the pages of one KV pool. `choose_window` gives the `window`."""
    description = ModelDescription.of_decoder(config, _BF16_BYTES, compiled=False)
    description = replace(description, has_kv_pool=True, shares_cells=True, is_paged=True, cuts_anywhere=True)
    if not window:
        return description
    window_position_bytes = kv_bytes_per_token(config.kv_layers(rings=True, in_rings=True), _BF16_BYTES)
    return replace(
        description,
        position_bytes=description.position_bytes - window_position_bytes,
        slot_bytes=count_window_pages(window) * PAGE_TOKENS * window_position_bytes,
        saved_state_bytes=(window + PAGE_TOKENS) * window_position_bytes,
        saves_states=True,
        window=window,
        rollback=WINDOW_ROLLBACK_TOKENS,
    )


def choose_window(config: DecoderConfig, positions: int | None = None) -> int:
    """Return the window that a target's sliding-window layers keep in slots of this length, or 0 if they keep all."""
    return replace(config, ring_spare_tokens=WINDOW_ROLLBACK_TOKENS).ring_window(positions or config.max_context)


def count_activation_bytes(config: DecoderConfig) -> int:
    """Return an estimate of the most memory that one token of a pass takes for intermediate results."""
    mlp_numbers = 4 * config.intermediate_size  # gate, up, the activation and their product
    if experts := config.experts:  # each choice's activations and output, and an entry in each expert's list
        mlp_numbers += experts.active * (experts.width + config.hidden_size) + 2 * experts.count
    other_numbers = 16 * max(config.hidden_size, config.heads * config.head_dim)  # some of them are in fp32
    if delta_net := config.delta_net:  # the projected inputs, and the steps and outputs in fp32
        other_numbers += 5 * delta_net.channels
    if config.hyper_connections:  # a mixer's inputs and gates, or the n-gram layer's convolution in fp32
        other_numbers += (14 if config.ngrams else 5) * config.residual_width
    layer_input_numbers = 4 * config.layers * config.layer_input_size
    return _BF16_BYTES * (mlp_numbers + other_numbers + layer_input_numbers)


def count_replay_bytes(config: DecoderConfig) -> int:
    """Return the memory for one slot's replayed steps, in fp32. The graphs' pool and eager passes each have some."""
    return 2 * 4 * MAX_REPLAY_TOKENS * config.delta_net.channels if config.delta_net else 0
