"""One pipeline stage of a model on the packed (CPU) engine: some consecutive layers, and their KV cache.

The residual stream enters and leaves in fp32, so the pipeline stages together compute the same bits as one process. The
last stage also has the embedding and the LM head.

A *tap* is a layer's output that a drafter reads. It is written by the stage that has the next layer, because with
hyper-connections that layer mixes it from the residual streams. Qwen4's n-gram table is read by the stage that has the
n-gram layer, because the hash needs a request's last tokens, which are part of that stage's recurrent state.
"""

from collections.abc import Mapping, Sequence
from copy import replace
from typing import Any

import numpy as np

from dspark.models.config import DecoderConfig
from dspark.models.description import ModelDescription
from dspark.models.engines import layer_ranges
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.network import PassResult
from dspark.models.engines.packed.rings import PackedRings
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weights import AlignedBuffer
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Segment


class PackedStage(PackedTarget):
    """The `layers` of a target. It packs only their tensors, and takes the other arguments of `PackedTarget`.

    `whole` describes the whole target, and `description` differs from it in the sizes of the KV cache. All pipeline
    stages of a target therefore have the same rules for rollbacks and saved states, whatever kinds of layer they have.
    """

    def __init__(
        self, config: DecoderConfig, stored: Mapping[str, StoredTensor], layers: range, **options: Any
    ) -> None:
        if not 0 <= layers.start < layers.stop <= config.layers:
            raise ValueError(f"the model has no layers from {layers.start} to {layers.stop}")
        super().__init__(config, stored, layers=layers, **options)
        self.layers = layers
        self.is_last = layers.stop == config.layers
        self.whole = replace(self.description, computes_trees=False)
        stage_description = ModelDescription.of_decoder(
            self.config, self.kv_bytes, compiled=True, positions=self._network.positions
        )
        self.description = replace(
            self.whole,
            position_bytes=stage_description.position_bytes,
            slot_bytes=stage_description.slot_bytes,
            saved_state_bytes=stage_description.saved_state_bytes,
        )
        self._output = AlignedBuffer(np.float32)

    @property
    def input_width(self) -> int:
        """The width of this stage's input. The first stage takes embeddings, not several residual streams."""
        return self.config.residual_width if self.layers.start else self.config.hidden_size

    def embed(self, cache: PackedCache, segments: Sequence[Segment]) -> np.ndarray:
        """Return the input of the first pipeline stage, as [tokens, hidden]. Only the last stage has the embedding."""
        if not self.is_last:
            raise ValueError("only the last pipeline stage has the embedding")
        return self._network.embed(cache, segments)

    def forward(
        self,
        cache: PackedCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
        residual: np.ndarray | None = None,
    ) -> PassResult:
        """Run these layers on `residual`, which is fp32 [tokens, `input_width`]. Images need no embeddings here.

        `tap_layers` are layer indices in the whole model. The result has the taps that `layer_ranges.select_taps`
        names. The last pipeline stage returns logits. Every other stage returns the next stage's input as `residual`.
        """
        row_count = sum(len(segment.tokens) for segment in segments)
        if residual is None or residual.shape != (row_count, self.input_width):
            raise ValueError(f"a pipeline stage needs an input of {self.input_width} floats for each token")
        if isinstance(cache.states, PackedRings) and len(cache.states.passes(segments)) > 1:
            raise ValueError("a micro-batch is too long for the ring buffers of the sliding windows")
        width = self.config.residual_width
        if self.input_width < width:
            residual = np.tile(residual, width // self.input_width)
        residual = np.require(residual, np.float32, ["C_CONTIGUOUS", "ALIGNED"])
        output = None if self.is_last else self._output.take(row_count * width).reshape(row_count, width)
        stage_taps = layer_ranges.select_taps(self.whole.layers, self.layers, tap_layers)
        self._network.connect_residual(residual, output)
        result = self._network.run(
            cache,
            segments,
            tap_layers=[tap - self.layers.start for tap in stage_taps],
            logit_rows=logit_rows if self.is_last else (),
            with_argmax=self.is_last,
        )
        return result if output is None else replace(result, residual=output)
