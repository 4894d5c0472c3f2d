"""An MTP head's network on torch, for any device. Its logits are copied to the host.

The head projects a token's embedding together with the previous hidden state ("join"), and applies one decoder layer.

In a model with several residual *streams*, a *mixer* combines them for the LM head. `network.py` describes the methods.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional as F

from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.on_torch.attention import Attention, lay_out
from dspark.models.engines.on_torch.decoder_layer import DecoderLayer
from dspark.models.engines.on_torch.hyper_layer import HyperConnectionMixer, HyperLayer, PassInputs
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import EMBEDDING, LayerWeights
from dspark.models.engines.on_torch.loading import DTYPES, as_tensor
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.operators import PLAIN_TORCH, Operators
from dspark.models.engines.on_torch.placing import joined_weights
from dspark.models.engines.on_torch.ragged_attention import RaggedAttention
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.on_torch.sparse_attention import SegmentSelector
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Logits, Segment
from dspark.models.shapes import HEAD

_JOIN_PREFIX = "model.join"


class _Outputs(NamedTuple):
    """The hidden states and the LM head's inputs at a pass's output rows, and whether all its rows are finite."""

    hidden: Tensor
    head_input: Tensor
    is_finite: Tensor


class HeadLayers:
    """The layers of a head like Qwen3.5's, whose hidden state is the output of its last `norm`."""

    def __init__(
        self, config: DecoderConfig, weights: dict[str, Tensor | Matrix], operators: Operators = PLAIN_TORCH
    ) -> None:
        outer_weights = LayerWeights(weights, "model.", config.rms_eps, operators)
        self._embedding = outer_weights.embedding
        self._embedding_norm = outer_weights.norm("join_embedding_norm")
        self._hidden_norm = outer_weights.norm("join_hidden_norm")
        self._join = outer_weights.linear("join")
        self.layer = DecoderLayer(config, 0, LayerWeights(weights, "model.layers.0.", config.rms_eps, operators))
        self.norm = outer_weights.norm("norm")

    def join(self, ids: Tensor, input_hidden: Tensor) -> Tensor:
        """Return the input of `layer`, for tokens and the hidden states before them."""
        parts = self._embedding_norm(self._embedding[ids]), self._hidden_norm(input_hidden)
        return self._join(torch.cat(parts, dim=1))


class _OneStream:
    """A pass over `HeadLayers`."""

    def __init__(
        self, config: DecoderConfig, weights: dict[str, Tensor | Matrix], rope: RopeTable, staging: DeviceStaging
    ) -> None:
        self._layers = HeadLayers(config, weights)
        self._rope = rope
        self._staging = staging

    def __call__(
        self, cache: KVCache, segments: Sequence[Segment], input_hidden: Tensor, output_rows: Sequence[int]
    ) -> _Outputs:
        attention: Attention
        if input_hidden.device.type == "cpu":
            ids, positions, rows = map(torch.from_numpy, _in_segment_order(segments, output_rows))
            attention = RaggedAttention(cache, segments)
        else:
            # On a GPU, `lay_out` reorders the tokens for batched attention, so the hidden states must follow them.
            ids, positions, attention, batch_indices, rows, _ = lay_out(cache, segments, output_rows, self._staging)
            input_hidden = torch.empty_like(input_hidden).index_copy_(0, batch_indices, input_hidden)
        x = self._layers.layer(self._layers.join(ids, input_hidden), self._rope.at(positions), attention, None)
        hidden = self._layers.norm(x[rows])
        return _Outputs(hidden, hidden, x.isfinite().all())


class StreamHeadLayers:
    """The layers of a head like Qwen4's, whose hidden state is its residual streams before the last `mixer`."""

    def __init__(
        self,
        config: DecoderConfig,
        weights: dict[str, Tensor | Matrix],
        rope: RopeTable,
        operators: Operators = PLAIN_TORCH,
    ) -> None:
        assert config.hyper_connections is not None
        outer_weights = LayerWeights(weights, "model.", config.rms_eps, operators)
        self._embedding = outer_weights.embedding
        self._embedding_norm = outer_weights.norm("join_embedding_norm")
        self._hidden_norm = outer_weights.stream_norm("join_hidden_norm", config.hyper_connections.streams)
        self._join = outer_weights.linear("join")
        self.mixer = HyperConnectionMixer(config, "head_mixer", outer_weights, injects=False)
        self.layer = HyperLayer(config, 0, LayerWeights(weights, "model.layers.0.", config.rms_eps, operators), rope)

    def join(self, ids: Tensor, input_hidden: Tensor) -> Tensor:
        """Return the input of `layer`, for tokens and the hidden states before them. Each stream is joined alone."""
        normed = self._hidden_norm(input_hidden)
        embedded = self._embedding_norm(self._embedding[ids])[:, None].expand_as(normed)
        return self._join(torch.cat([embedded, normed], dim=-1).flatten(0, 1)).reshape(input_hidden.shape)


class _SeveralStreams:
    """A pass over `StreamHeadLayers`."""

    def __init__(
        self, config: DecoderConfig, weights: dict[str, Tensor | Matrix], rope: RopeTable, staging: DeviceStaging
    ) -> None:
        self._layers = StreamHeadLayers(config, weights, rope)
        self._rope = rope
        self._staging = staging

    def __call__(
        self, cache: KVCache, segments: Sequence[Segment], input_hidden: Tensor, output_rows: Sequence[int]
    ) -> _Outputs:
        ids, positions, rows = self._staging.upload(*_in_segment_order(segments, output_rows))
        inputs = PassInputs(self._rope.at(positions), SegmentSelector(cache, segments))
        streams, _ = self._layers.layer(self._layers.join(ids, input_hidden), inputs)
        hidden = streams[rows]
        return _Outputs(hidden, self._layers.mixer(hidden), streams.isfinite().all())


def _in_segment_order(segments: Sequence[Segment], output_rows: Sequence[int]) -> list[NDArray[np.int64]]:
    """Return the token ids, the positions and the output rows of a pass, as arrays."""
    ids = [token for segment in segments for token in segment.tokens]
    positions = [segment.start + offset for segment in segments for offset in range(len(segment.tokens))]
    return [np.array(values, np.int64) for values in (ids, positions, output_rows)]


def place_weights(
    config: DecoderConfig, tensors: Iterable[tuple[str, Tensor]], device: torch.device, dtype: torch.dtype
) -> dict[str, Tensor | Matrix]:
    """Place a head's weights as `joined_weights` does, which knows all but those of the join."""
    join_weights = {}

    def list_decoder_tensors() -> Iterator[tuple[str, Tensor]]:
        for name, tensor in tensors:
            if name.startswith(_JOIN_PREFIX):
                join_weights[name] = tensor.to(device=device, dtype=dtype)
            else:
                yield name, tensor

    return joined_weights(config, list_decoder_tensors(), device, dtype) | join_weights


class TorchMtp:
    """An `MtpNetwork` with one residual stream, or with several if the model has hyper-connections."""

    def __init__(
        self, config: DecoderConfig, stored: Mapping[str, StoredTensor], options: ModelEngineOptions, positions: int
    ) -> None:
        self._config = config
        self._device = torch.device(options.device)
        self._dtype = DTYPES[options.dtype]
        weights = place_weights(config, ((name, as_tensor(stored[name])) for name in stored), self._device, self._dtype)
        head = weights.get(HEAD, weights[EMBEDDING])
        assert isinstance(head, Tensor)
        self._head = head
        rope = RopeTable(
            config.rotated_numbers, config.rope_theta, positions, self._device, self._dtype, config.rope_scaling
        )
        self._hidden_staging, self._logit_staging = (DeviceStaging(self._device, grows=True) for _ in range(2))
        layers_class = _OneStream if config.hyper_connections is None else _SeveralStreams
        self._layers = layers_class(config, weights, rope, self._logit_staging)
        self._head_input = self._head[:0]

    def new_cache(self, slots: int, length: int) -> KVCache:
        return KVCache(self._config, slots, length, self._device, self._dtype)

    @torch.inference_mode()
    def copy_kv(self, cache: KVCache, source: int, slot: int, count: int) -> None:
        cache.copy(source, slot, count)

    @torch.inference_mode()
    def forward(
        self, cache: KVCache, segments: Sequence[Segment], input_hidden: np.ndarray, output_rows: Sequence[int]
    ) -> np.ndarray:
        (uploaded,) = self._hidden_staging.upload(input_hidden)
        outputs = self._layers(cache, segments, uploaded.to(self._dtype), output_rows)
        self._head_input = outputs.head_input
        hidden, is_finite = self._hidden_staging.download(outputs.hidden.float(), outputs.is_finite)
        if not is_finite:  # These slots may now hold NaNs, and must be cleared before they are reused.
            cache.slots_with_nan.update(segment.slot for segment in segments)
        return hidden

    @torch.inference_mode()
    def logits(self, ids: Sequence[range]) -> Logits:
        parts = [F.linear(self._head_input, self._head[id_range.start : id_range.stop]) for id_range in ids]
        return self._logit_staging.download(torch.cat(parts, dim=1).float())[0]
