"""One layer of a decoder with hyper-connections, such as Qwen4, on torch.

Such a model has several residual *streams*, which a pass keeps as one tensor [tokens, streams * hidden]. A *mixer*
gates them into the input of an attention or MLP, and says how much of the output each stream gets.
`config.HyperConnections` has the formulas.
"""

from dataclasses import dataclass

from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.decoder_layer import SelfAttention
from dspark.models.engines.on_torch.delta_layer import DeltaLayer
from dspark.models.engines.on_torch.delta_mixer import RecurrentPass
from dspark.models.engines.on_torch.feed_forward import Mlp, MoeLayer, all_reduce
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.ngram_layer import NgramLayer, NgramPass
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.on_torch.sparse_attention import BlockIndexer, BlockSelector
from dspark.models.engines.shares import NetworkRanks


@dataclass(frozen=True, slots=True)
class PassInputs:
    """What the layers read of a pass besides its streams. Each engine supplies the parts that use its cache."""

    angles: tuple[Tensor, Tensor]
    select_blocks: BlockSelector
    recurrence: RecurrentPass | None = None
    ngrams: NgramPass | None = None


class HyperConnectionMixer:
    """The mixer whose tensors are called `name`. All mixers have write gates (`injects`), except the LM head's."""

    def __init__(self, config: DecoderConfig, name: str, weights: LayerWeights, *, injects: bool = True) -> None:
        assert config.hyper_connections is not None
        self._operators = weights.operators.streams
        self._stream_count = config.hyper_connections.streams
        self._low_rank = config.hyper_connections.rank
        self._norm = weights.stream_norm(f"{name}.norm", self._stream_count)
        self._down = weights.linear(f"{name}.down_inject" if injects else f"{name}.down")
        self._up = weights.linear(f"{name}.up")

    def __call__(self, streams: Tensor) -> Tensor:
        """Return the mixed input [tokens, hidden]."""
        return self.read(streams)[0]

    def read(self, streams: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mixed input, and the write gates [tokens, streams] for `StreamOperators.inject`."""
        normed = self._norm(streams)
        down_output = self._down(normed.flatten(1))
        up_input, write_gates = self._operators.activate(down_output, self._low_rank, self._stream_count)
        return self._operators.mix(normed, self._up(up_input)), write_gates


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
        self._inject = weights.operators.streams.inject
        has_ngrams = config.ngrams is not None and config.ngrams.layer == index
        self._ngrams = NgramLayer(config, weights) if has_ngrams else None
        self._attention_mixer = HyperConnectionMixer(config, "attention_mixer", weights)
        is_recurrent = config.is_recurrent(index)
        self._attention = _DeltaNet(config, index, weights) if is_recurrent else _Sparse(config, index, weights, rope)
        self._mlp_mixer = HyperConnectionMixer(config, "mlp_mixer", weights)
        self._feed_forward = (Mlp if config.experts is None else MoeLayer)(config, weights, ranks)

    def __call__(self, streams: Tensor, inputs: PassInputs) -> tuple[Tensor, Tensor]:
        """Return the streams after this layer, and its attention's input, which drafters may read."""
        streams, attention_input = self.add_attention(streams, inputs)
        mlp_input, write_gates = self._mlp_mixer.read(streams)
        return self._inject(streams, self._feed_forward(mlp_input), write_gates), attention_input

    def add_attention(self, streams: Tensor, inputs: PassInputs) -> tuple[Tensor, Tensor]:
        """Run only the layer's first half, which is all that writes to the cache. The results are as for a call."""
        if self._ngrams is not None:
            assert inputs.ngrams is not None
            streams = streams + self._ngrams(streams, inputs.ngrams)
        attention_input, write_gates = self._attention_mixer.read(streams)
        attended = all_reduce(self._attention(attention_input, inputs), self._ranks)
        return self._inject(streams, attended, write_gates), attention_input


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
        attention = inputs.select_blocks(self._indexer, self._indexer.project(x), inputs.angles)
        return self._layer(x, inputs.angles, attention)
