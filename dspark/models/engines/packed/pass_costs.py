"""Counts the weights that a forward pass of the packed (CPU) engine reads, and its multiply-adds.

The thread tuner needs these counts to compare the times of passes with different shapes, and benchmarks to compute
bandwidth. `network` is the C structure that describes the loaded model.
"""

from collections.abc import Iterator, Sequence

from dspark.models.config import DecoderConfig
from dspark.models.segments import Segment
from dspark.native import step_library

_ATTENTION_COST_FACTOR = 2
"""A multiply-add in attention takes about this many times as long as in a matmul, whose numbers have fewer bits."""


def estimate_work(
    config: DecoderConfig, network: step_library.Network, segments: Sequence[Segment], logit_count: int
) -> float:
    """Estimate a pass's work in matmul multiply-adds, including attention, which grows with the context length."""
    lm_head_work = network.lm_head.out_features * network.lm_head.in_features
    work_per_token = sum(outputs * matrix.in_features for matrix, outputs in matrices_per_token(network))
    tokens = sum(len(segment.tokens) for segment in segments)
    matmul_work: int = tokens * (work_per_token - lm_head_work) + logit_count * lm_head_work
    attention_work = 0.0
    for layer in map(config.layer, range(config.layers)):
        if not layer.kv_heads:
            continue
        max_attended = config.indexer.budget_tokens if config.indexer else layer.window
        for segment in segments:
            mean_attended = min(segment.start + len(segment.tokens) / 2, max_attended or config.max_context)
            attention_work += 2 * config.heads * layer.head_dim * mean_attended * len(segment.tokens)
    return matmul_work + _ATTENTION_COST_FACTOR * attention_work


def matrices_per_token(network: step_library.Network) -> Iterator[tuple[step_library.Matrix, int]]:
    """Yield the matrices that one token is multiplied with, and the number of outputs that it uses of each."""
    if network.expert_count:
        for layer in network.layers[: network.layer_count]:
            for matrix in (layer.experts.gate, layer.experts.up, layer.experts.down):
                yield matrix, matrix.out_features // network.expert_count * network.active_experts
    yield from ((matrix, matrix.out_features) for matrix in dense_matrices(network))


def dense_matrices(network: step_library.Network) -> list[step_library.Matrix]:
    """Return the matrices that every pass reads whole, which are all but the routed experts."""
    matrices = [network.lm_head, network.per_layer_projection, network.mtp_projection]
    matrices += [network.last_mixer.down, network.last_mixer.up, network.ngrams.key, network.ngrams.value]
    for layer in network.layers[: network.layer_count]:
        matrices += [layer.q, layer.k, layer.v, layer.out, layer.attention_gate]
        matrices += [layer.gate, layer.up, layer.down, layer.experts.router]
        matrices += [layer.per_layer_gate, layer.per_layer_out]
        matrices += [layer.delta.qkv, layer.delta.z, layer.delta.b, layer.delta.a]
        matrices += [layer.indexer.q, layer.indexer.k]
        for mixer in (layer.attention_mixer, layer.ffn_mixer):
            matrices += [mixer.down, mixer.up]
    return matrices
