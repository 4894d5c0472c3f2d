"""A tiny model of each family that ranks can share."""

from copy import replace

import numpy as np

from dspark.models.config import DeltaNet, HyperConnections, IndexerConfig, MoeConfig, NgramConfig
from dspark.models.engines.packed import quantize
from dspark.models.families import from_hf
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.random_models.tiny_pair import hf_config
from tests.dspark.models.random_sources import source_of

TINY = from_hf(hf_config(hidden_size=96, head_dim=32))
DENSE = replace(TINY, heads=8, kv_heads=4, intermediate_size=160, vocab_size=301, layers=2, max_context=1024)
MOE = MoeConfig(count=6, active=3, width=96)
DELTA_NET = DeltaNet(layers=(0,), key_heads=3, value_heads=6, key_dim=32, value_dim=32, convolution=4)
HYBRID = replace(DENSE, delta_net=DELTA_NET, attention_gate=True, qk_norm=True, rotary_dim=8)
GEMMA3 = replace(DENSE, output_norms=True, gelu=True, embedding_scale=8.0, windows=(9, 0), window_rope_theta=1e4)
GEMMA4 = replace(
    GEMMA3, kv_heads=1, head_dim=64, window_heads=(4, 32), values_from_keys=True, value_norm=True, layer_scalars=True
)
FAMILIES = {
    "qwen2": replace(DENSE, qkv_bias=True, tied_embeddings=True),
    "granite-moe": replace(DENSE, experts=MOE, intermediate_size=0, residual_scale=0.3),
    "qwen3.5": HYBRID,
    "qwen3.5-moe-gguf": replace(
        HYBRID, delta_net=replace(DELTA_NET, tiled=True), experts=replace(MOE, shared_gate=True)
    ),
    "qwen4": replace(
        HYBRID,
        delta_net=replace(DELTA_NET, sigmoid_gate=True),
        experts=replace(MOE, shared_gate=True),
        hyper_connections=HyperConnections(streams=4, rank=32),
        ngrams=NgramConfig(layer=0, size=3, heads_per_size=2, head_dim=32, convolution=4, end_id=11, image_id=11),
        indexer=IndexerConfig(heads=4, head_dim=32, block_tokens=4, budget_tokens=16),
    ),
    "gpt-oss": replace(
        DENSE,
        experts=replace(MOE, biases=True, limit=1.0),
        intermediate_size=0,
        sinks=True,
        output_bias=True,
        windows=(9, 0),
    ),
    "gemma3": GEMMA3,
    "gemma4": GEMMA4,
    "gemma4-moe": replace(GEMMA4, experts=replace(MOE, own_norms=True)),
    "muse-glimmer": replace(
        DENSE,
        embedding_norm=True,
        weightless_qk_norm=True,
        attention_gate=True,
        windows=(9, 0),
        unrotated_layers=(1,),
        output_norms=True,
        output_norm_eps=0.5,
        logit_scale=0.5,
        logit_cap=3.0,
    ),
}
PROMPT = [(37 * n * n + 11) % 301 for n in range(101)]
"""Tokens for two whole slices of the prefill's overlap, and a short one."""


def tensors_of(config, quantization="none"):
    stored = dict(source_of(config).stored())
    for name, tensor in stored.items():
        if name.endswith("decay.weight"):
            stored[name] = from_floats(-np.abs(as_floats(tensor)))
        if name.endswith(("layer_scalar.weight", "expert_scales.weight")):
            stored[name] = from_floats(1 + as_floats(tensor))
    return dict(quantize.quantized(stored.items(), quantization))


def relative_error(found, expected):
    """Leave out the worst tenth of the tokens, since rounding can make a token choose another expert."""
    return np.quantile(np.linalg.norm(found - expected, axis=1) / np.linalg.norm(expected, axis=1), 0.9)
