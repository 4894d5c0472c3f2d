"""Packed targets with Qwen4's arithmetic and random weights, which need neither files nor torch."""

from copy import replace
from functools import cache

import numpy as np

from dspark.models.config import DecoderConfig, DeltaNet, HyperConnections, IndexerConfig, MoeConfig, NgramConfig
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import as_floats, from_floats
from tests.dspark.models.random_sources import source_of, table_of

END_ID = 95
CONFIG = DecoderConfig(
    vocab_size=96,
    hidden_size=64,
    layers=4,
    heads=10,  # five for each KV head, which fill no whole tile of queries
    kv_heads=2,
    head_dim=32,
    intermediate_size=64,
    rms_eps=1e-6,
    max_context=1024,
    tied_embeddings=False,
    qk_norm=True,
    attention_gate=True,
    rotary_dim=16,
    experts=MoeConfig(count=6, active=2, width=64, shared_gate=True),
    delta_net=DeltaNet((0, 2), 2, 4, key_dim=32, value_dim=32, convolution=4, sigmoid_gate=True),
    hyper_connections=HyperConnections(streams=4, rank=32),
    ngrams=NgramConfig(layer=2, size=3, heads_per_size=2, head_dim=24, convolution=4, end_id=END_ID, image_id=1),
    indexer=IndexerConfig(heads=2, head_dim=32, block_tokens=4, budget_tokens=16),
)
"""With two heads in the indexer, many blocks tie at a score of zero."""
DENSE = replace(CONFIG, experts=None, ngrams=None)


def text_of(length, seed=0):
    """Return random tokens, among which the end token is frequent."""
    return np.minimum(np.random.default_rng(seed).integers(0, 102, length), END_ID).tolist()


@cache
def tensors_of(config, quantization):
    stored = dict(source_of(config).stored())
    for name, tensor in stored.items():
        if name.endswith("decay.weight"):
            stored[name] = from_floats(-np.abs(as_floats(tensor)))
    return dict(quantize.quantized(stored.items(), quantization))


def packed(config=CONFIG, quantization="int8", stored=None, **options):
    stored = stored or tensors_of(config, quantization)
    return PackedTarget(config, stored, ngram_table=table_of(config), **{"threads": 1} | options)
