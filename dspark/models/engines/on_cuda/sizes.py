"""The sizes that the engine `cuda` and its memory plan share. This module does not import torch."""

from copy import replace

from dspark.models.config import DecoderConfig
from dspark.models.description import ModelDescription

PAGE_TOKENS = 64
"""The positions of one page of the KV cache, which is vLLM's block size."""
MAX_GRAPH_TOKENS = 512
"""The most tokens of a pass that runs in a CUDA graph."""
LOOKAHEAD_TOKENS = 64
"""The positions beyond a sequence's known length that have pages already, for drafts and for results in flight."""

_BF16_BYTES = 2


def describe_paged_decoder(config: DecoderConfig) -> ModelDescription:
    """Describe a dense decoder in bf16 whose slots share the pages of one KV pool."""
    description = ModelDescription.of_decoder(config, _BF16_BYTES, compiled=False)
    return replace(description, has_kv_pool=True, shares_cells=True, cuts_anywhere=True)


def count_activation_bytes(config: DecoderConfig) -> int:
    """Return an estimate of the most memory that one token of a pass takes for intermediate results."""
    mlp_numbers = 4 * config.intermediate_size  # gate, up, the activation and their product
    other_numbers = 16 * max(config.hidden_size, config.heads * config.head_dim)  # some of them are in fp32
    return _BF16_BYTES * (mlp_numbers + other_numbers)
