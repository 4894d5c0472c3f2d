"""One layer of a decoder with hyper-connections, such as Qwen4, on torch.

Such a model has several residual *streams*, which a pass keeps as one tensor [tokens, streams * hidden]. A *mixer*
gates them into the input of an attention or MLP, and says how much of the output each stream gets.
`config.HyperConnections` has the formulas.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce

import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.activations import sigmoid, silu
from dspark.models.engines.on_torch.decoder_layer import SelfAttention
from dspark.models.engines.on_torch.delta_layer import DeltaLayer
from dspark.models.engines.on_torch.feed_forward import Mlp, MoeLayer, all_reduce
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.ngram_layer import NgramLayer
from dspark.models.engines.on_torch.recurrence import Recurrence
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.on_torch.sparse_attention import BlockIndexer
from dspark.models.engines.shares import NetworkRanks
from dspark.models.segments import Segment


@dataclass(frozen=True, slots=True)
class PassInputs:
    """What the layers read of a pass besides its streams. The tokens are in the order of the `segments`."""

    cache: KVCache
    segments: Sequence[Segment]
    angles: tuple[Tensor, Tensor]
    recurrence: Recurrence | None = None
    ngram_embeddings: Tensor | None = None


class HyperConnectionMixer:
    """The mixer whose tensors are called `name`. All mixers have write gates (`injects`), except the LM head's."""

    def __init__(self, config: DecoderConfig, name: str, weights: LayerWeights, *, injects: bool = True) -> None:
        assert config.hyper_connections is not None
        self._stream_count = config.hyper_connections.streams
        self._low_rank = config.hyper_connections.rank
        self._norm = weights.stream_norm(f"{name}.norm", self._stream_count)
        self._down = weights.linear(f"{name}.down_inject" if injects else f"{name}.down")
        self._up = weights.linear(f"{name}.up")

    def __call__(self, streams: Tensor) -> Tensor:
        """Return the mixed input [tokens, hidden]."""
        return self.read(streams)[0]

    def read(self, streams: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mixed input, and the write gates [tokens, streams] for `inject`."""
        normed = self._norm(streams)
        down_output = self._down(normed.flatten(1)) / self._stream_count
        read_gates = sigmoid(self._up(silu(down_output[:, : self._low_rank])))
        gated = read_gates.view_as(normed) * normed
        mixed_input = reduce(torch.add, gated.unbind(1)) / self._stream_count
        return mixed_input, 2 * sigmoid(down_output[:, self._low_rank :])


def inject(streams: Tensor, output: Tensor, write_gates: Tensor) -> Tensor:
    """Add the `output` [tokens, hidden] of an attention or MLP to every stream."""
    return streams + (write_gates[:, :, None] * output[:, None]).flatten(1)


class HyperLayer:
    """One layer. With `ranks`, attention and MLP are tensor-parallel shards, and the rest is replicated."""

    def __init__(
        self,
        config: DecoderConfig,
        index: int,
        weights: LayerWeights,
        rope: RopeTable,
        ranks: NetworkRanks | None = None,
    ) -> None:
        self._ranks = ranks
        has_ngrams = config.ngrams is not None and config.ngrams.layer == index
        self._ngrams = NgramLayer(config, weights) if has_ngrams else None
        self._attention_mixer = HyperConnectionMixer(config, "attention_mixer", weights)
        is_recurrent = config.is_recurrent(index)
        self._attention = _DeltaNet(config, index, weights) if is_recurrent else _Sparse(config, index, weights, rope)
        self._mlp_mixer = HyperConnectionMixer(config, "mlp_mixer", weights)
        self._feed_forward = (Mlp if config.experts is None else MoeLayer)(config, weights, ranks)

    def __call__(self, streams: Tensor, inputs: PassInputs) -> tuple[Tensor, Tensor]:
        """Return the streams after this layer, and its attention's input, which drafters may read."""
        if self._ngrams is not None:
            assert inputs.ngram_embeddings is not None
            streams = streams + self._ngrams(streams, inputs.ngram_embeddings, inputs.cache, inputs.segments)
        attention_input, write_gates = self._attention_mixer.read(streams)
        streams = inject(streams, all_reduce(self._attention(attention_input, inputs), self._ranks), write_gates)
        mlp_input, write_gates = self._mlp_mixer.read(streams)
        return inject(streams, self._feed_forward(mlp_input), write_gates), attention_input


class _DeltaNet:
    def __init__(self, config: DecoderConfig, index: int, weights: LayerWeights) -> None:
        assert config.delta_net is not None
        self._layer = DeltaLayer(config.delta_net, index, weights)

    def __call__(self, x: Tensor, inputs: PassInputs) -> Tensor:
        assert inputs.recurrence is not None
        return self._layer(x, inputs.recurrence)


class _Sparse:
    def __init__(self, config: DecoderConfig, index: int, weights: LayerWeights, rope: RopeTable) -> None:
        assert config.indexer is not None
        self._indexer = BlockIndexer(config.indexer, index, weights, rope)
        self._layer = SelfAttention(config, index, weights)

    def __call__(self, x: Tensor, inputs: PassInputs) -> Tensor:
        return self._layer(x, inputs.angles, self._indexer(x, inputs.angles, inputs.cache, inputs.segments))
