"""The sizes that the engine `cuda` and its memory plan share. This module does not import torch."""

from bisect import bisect_left
from copy import replace

from dspark.models.config import MAX_REPLAY_TOKENS, DecoderConfig
from dspark.models.description import ModelDescription

PAGE_TOKENS = 64
"""The positions of one page of the KV cache, which is vLLM's block size."""
MAX_GRAPH_TOKENS = 512
"""The most tokens of a pass that runs in a CUDA graph."""
LOOKAHEAD_TOKENS = 64
"""The positions beyond a sequence's known length that have pages already, for drafts and for results in flight."""
MTP_KEPT_TAPS = 32
"""The target's last hidden states that an MTP head keeps for each slot. A hybrid rolls back fewer positions."""

_PADDED_COUNTS = (1, 2, 4, 8, 16, 32, 48, 64, 96, 128, 192, 256, 384, MAX_GRAPH_TOKENS)
_SAMPLED_ROWS_PER_SLOT = 16
_BF16_BYTES = 2


def pad_count(count: int) -> int:
    """Return the size of the CUDA graph for this many tokens or requests, or `count` if no graph is that large."""
    return count if count > MAX_GRAPH_TOKENS else _PADDED_COUNTS[bisect_left(_PADDED_COUNTS, count)]


def count_sampled_rows(slots: int) -> int:
    """Return the most tokens of a step that can have logits. Drafts beyond them are not asked for."""
    return min(pad_count(slots * _SAMPLED_ROWS_PER_SLOT + 1), MAX_GRAPH_TOKENS)


def describe_paged_decoder(config: DecoderConfig) -> ModelDescription:
    """Describe a decoder in bf16 whose slots share the pages of one KV pool."""
    description = ModelDescription.of_decoder(config, _BF16_BYTES, compiled=False)
    return replace(description, has_kv_pool=True, shares_cells=True, is_paged=True, cuts_anywhere=True)


def count_activation_bytes(config: DecoderConfig) -> int:
    """Return an estimate of the most memory that one token of a pass takes for intermediate results."""
    mlp_numbers = 4 * config.intermediate_size  # gate, up, the activation and their product
    if experts := config.experts:  # each choice's activations and output, and an entry in each expert's list
        mlp_numbers += experts.active * (experts.width + config.hidden_size) + 2 * experts.count
    other_numbers = 16 * max(config.hidden_size, config.heads * config.head_dim)  # some of them are in fp32
    if delta_net := config.delta_net:  # the projected inputs, and the steps and outputs in fp32
        other_numbers += 5 * delta_net.channels
    layer_input_numbers = 4 * config.layers * config.layer_input_size
    return _BF16_BYTES * (mlp_numbers + other_numbers + layer_input_numbers)


def count_replay_bytes(config: DecoderConfig) -> int:
    """Return the memory for one slot's replayed steps, in fp32. The graphs' pool and eager passes each have some."""
    return 2 * 4 * MAX_REPLAY_TOKENS * config.delta_net.channels if config.delta_net else 0
