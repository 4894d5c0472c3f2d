"""The torch implementation of the decoder, for every model family.

Its layers are in `decoder_layer`, or in `hyper_layer` for a model with several residual streams (hyper-connections).

A forward pass takes a *segment* for each request: its *slot* in the KV cache, the position of its first new token, and
the new tokens, which are a prefill chunk, or the last committed token and any drafts. All segments share the matrix
products. On a CPU, attention runs per segment, so that a request's results do not depend on the rest of the batch. On a
GPU, segments attend together (`attention`).

Rejected drafts need no rollback, except in recurrent layers (`recurrent_cache`). The next pass overwrites their KV
entries before any query can see them, because a causal mask ends at the segment's last token.

The same pass captures taps. A tap's number is the zero-based index of the layer whose *output* it is, as in DSpark's
checkpoints. `description.py` defines the special numbers. `EMBEDDING_TAP` comes first in the result and `FINAL_NORM`
last. With hyper-connections, that is all streams, unmixed.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.description import STREAM_MEAN
from dspark.models.engines.on_torch.attention import Attention, lay_out
from dspark.models.engines.on_torch.decoder_layer import DecoderLayer, LayerInputs
from dspark.models.engines.on_torch.delta_mixer import RecurrentPass
from dspark.models.engines.on_torch.hyper_layer import HyperConnectionMixer, HyperLayer, PassInputs
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.layer_weights import LayerWeights
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.ngram_layer import NgramPass, SegmentNgrams
from dspark.models.engines.on_torch.operators import PLAIN_TORCH, Operators
from dspark.models.engines.on_torch.placing import joined_weights
from dspark.models.engines.on_torch.ragged_attention import RaggedAttention
from dspark.models.engines.on_torch.recurrence import Recurrence
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.engines.on_torch.sparse_attention import BlockSelector, SegmentSelector
from dspark.models.engines.on_torch.staging import DeviceStaging
from dspark.models.engines.shares import RankShare
from dspark.models.files.ngram_table import NgramTable
from dspark.models.segments import EMBEDDING_TAP, FINAL_NORM, Segment


@dataclass(frozen=True, slots=True)
class NetworkResult:
    """The outputs of a pass, on the device.

    `logits` [tokens, vocab] and `hidden` [tokens, hidden] cover the tokens whose logits were requested. `taps` is [all
    tokens, tap layers * hidden] in bf16. On a GPU, `finite` says whether all hidden states are finite. If they are not,
    the caller adds the slots to `KVCache.slots_with_nan`.
    """

    logits: Tensor
    taps: Tensor | None
    hidden: Tensor
    finite: Tensor | None = None


class TargetModel:
    """The network of a loaded target. It is not thread-safe.

    `weights` are the tensors of `target_shapes`, in any float dtype or as a `Matrix`. From an iterator, they
    move to the device one by one, and are never all in host memory. With tensor parallelism, `config` and `weights`
    describe only this rank's `share`. A config with `ngrams` needs its `ngram_table`.

    Raises ModelConfigError naming a tensor that is missing, has another shape, or has no place in this network.
    """

    def __init__(
        self,
        config: DecoderConfig,
        weights: Mapping[str, Tensor | Matrix] | Iterable[tuple[str, Tensor | Matrix]],
        *,
        device: str = "cpu",
        dtype: torch.dtype = torch.float32,
        max_positions: int | None = None,
        share: RankShare | None = None,
        ngram_table: NgramTable | None = None,
        operators: Operators = PLAIN_TORCH,
    ) -> None:
        if config.ngrams and ngram_table is None:
            raise ValueError("a model with n-grams needs its table")
        self.share = share
        self.operators = operators
        self.ngram_table = ngram_table
        self.config = config
        self.device = torch.device(device)
        self.dtype = dtype
        named_weights = weights.items() if isinstance(weights, Mapping) else weights
        placed = joined_weights(config, named_weights, self.device, dtype)
        self.placed_weights = {} if self.device.type == "cpu" else dict(placed)
        """The tensors that a GPU computes with, into which `in_place` copies new weights. A CPU's are repacked."""
        self.staging = DeviceStaging(self.device, grows=True)
        self._embedding_scale = torch.tensor(config.embedding_scale, dtype=dtype).item()  # rounded, as in training
        self._embedding_norm = operators.norm(None, config.rms_eps) if config.embedding_norm else None
        model_weights = LayerWeights(placed, "model.", config.rms_eps, operators)
        self.embed = model_weights.embedding
        has_streams = config.hyper_connections is not None
        self._norm = (  # with hyper-connections, a last mixer replaces the final norm
            HyperConnectionMixer(config, "head_mixer", model_weights, injects=False)
            if has_streams
            else model_weights.norm("norm")
        )
        self._layer_inputs = LayerInputs(config, model_weights) if config.layer_input_size else None
        length = min(config.max_context, max_positions or config.max_context)
        self.max_positions = length
        self._rope = RopeTable(
            config.rotated_numbers, config.rope_theta, length, self.device, dtype, config.rope_scaling
        )
        window_theta = config.window_rope_theta
        _, window_head_dim = config.window_heads or (0, config.head_dim)
        self._window_rope = (
            RopeTable(window_head_dim, window_theta, length, self.device, dtype) if window_theta else None
        )
        ranks = share.ranks if share else None
        self._layers: list[DecoderLayer] = []
        self._hyper_layers: list[HyperLayer] = []
        for index in range(config.layers):
            layer_weights = LayerWeights(placed, f"model.layers.{index}.", config.rms_eps, operators)
            if has_streams:
                self._hyper_layers.append(HyperLayer(config, index, layer_weights, self._rope, ranks))
            else:
                self._layers.append(DecoderLayer(config, index, layer_weights, ranks))
        head = self.embed if config.tied_embeddings else placed["lm_head.weight"]
        self.lm_head = operators.lm_head(head if isinstance(head, Matrix) else Matrix(head))

    def new_cache(self, slots: int, length: int) -> KVCache:
        return KVCache(self.config, slots, length, self.device, self.dtype)

    @torch.inference_mode()
    def forward(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> NetworkResult:
        """Run all segments in one pass.

        `logit_rows` are the indices of the tokens whose logits are wanted, in that order. None means all tokens.
        Raises ValueError if a slot's recurrent state cannot be rolled back to the start of its segment.
        """
        finite = None
        stretches = cache.recurrent.begin(segments) if cache.recurrent else []
        recurrence = Recurrence(cache.recurrent, stretches) if cache.recurrent else None
        if self._hyper_layers:
            x, taps = self._run_hyper_connections(cache, segments, tap_layers, logit_rows, recurrence)
        elif self.device.type == "cpu":
            ids = torch.tensor([t for s in segments for t in s.tokens])
            positions = torch.tensor([s.start + i for s in segments for i in range(len(s.tokens))])
            if recurrence:
                recurrence.place([torch.from_numpy(table) for table in recurrence.tables])
            x, taps = self.run_layers(ids, positions, RaggedAttention(cache, segments), tap_layers, recurrence)
            if logit_rows is not None and list(logit_rows) != list(range(len(ids))):
                x = x[torch.tensor(list(logit_rows), dtype=torch.int64)]
        else:
            x, taps, finite = self._run_on_gpu(cache, segments, tap_layers, logit_rows, recurrence)
        logits, hidden = self.head(x)
        if cache.recurrent:
            cache.recurrent.finish(segments, stretches)
        return NetworkResult(logits, taps, hidden, finite)

    def head(self, x: Tensor) -> tuple[Tensor, Tensor]:
        """Apply the final norm and the LM head. Return the logits, and the normed hidden states."""
        hidden = self._norm(x)
        scale = self.config.logit_scale
        cap = self.config.logit_cap
        logits = self.lm_head(hidden)
        if scale != 1:
            logits *= scale
        if cap:
            logits.div_(cap).tanh_().mul_(cap)
        return logits, hidden

    def _run_on_gpu(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        tap_layers: Sequence[int],
        logit_rows: Sequence[int] | None,
        recurrence: Recurrence | None,
    ) -> tuple[Tensor, Tensor | None, Tensor]:
        """Return the last hidden states and the taps in the caller's order, and whether all those states are finite."""
        inputs = lay_out(cache, segments, logit_rows, self.staging, recurrence.tables if recurrence else ())
        if recurrence:
            recurrence.place(inputs.extra_arrays, inputs.new_indices)
        x, taps = self.run_layers(inputs.ids, inputs.positions, inputs.attention, tap_layers, recurrence)
        output_states = x[inputs.logit_indices]
        if taps is not None:
            taps = taps[inputs.new_indices]
        return output_states, taps, x.isfinite().all()

    def _run_hyper_connections(
        self,
        cache: KVCache,
        segments: Sequence[Segment],
        tap_layers: Sequence[int],
        logit_rows: Sequence[int] | None,
        recurrence: Recurrence | None,
    ) -> tuple[Tensor, Tensor | None]:
        """Run a model with several residual streams. Return the streams of the tokens with logits, and the taps."""
        tokens = np.array([(token, s.start + i) for s in segments for i, token in enumerate(s.tokens)], np.int64).T
        host_logit_indices = np.arange(tokens.shape[1]) if logit_rows is None else np.array(logit_rows, np.int64)
        (ids, positions), logit_indices, ngram_embeddings, *tables = self.staging.upload(
            tokens, host_logit_indices, self._embed_ngrams(cache, segments), *(recurrence.tables if recurrence else ())
        )
        if recurrence:
            recurrence.place(tables)
        ngrams = None
        if self.config.ngrams and cache.recurrent:
            rings = cache.recurrent.ngram_inputs
            ngrams = SegmentNgrams(self.config.ngrams, ngram_embeddings.to(self.dtype), rings, segments)
        select_blocks = SegmentSelector(cache, segments)
        streams, taps = self.run_streams(ids, positions, select_blocks, tap_layers, recurrence, ngrams)
        return streams[logit_indices], taps

    def run_streams(
        self,
        ids: Tensor,
        positions: Tensor,
        select_blocks: BlockSelector,
        tap_layers: Sequence[int],
        recurrence: RecurrentPass | None,
        ngrams: NgramPass | None,
    ) -> tuple[Tensor, Tensor | None]:
        """Do what `run_layers` does, for a model with several residual streams."""
        inputs = PassInputs(self._rope.at(positions), select_blocks, recurrence, ngrams)
        streams = self._embed_tokens(ids).repeat(1, self.config.residual_width // self.config.hidden_size)
        taps = [self._average_streams(streams)] if STREAM_MEAN + EMBEDDING_TAP in tap_layers else []
        for index, layer in enumerate(self._hyper_layers):
            streams, mixed_input = layer(streams, inputs)
            if index - 1 in tap_layers:
                taps.append(mixed_input)
            if STREAM_MEAN + index in tap_layers:
                taps.append(self._average_streams(streams))
        if self.config.layers - 1 in tap_layers:
            taps.append(self._norm(streams))
        if FINAL_NORM in tap_layers:
            taps.append(streams)
        return streams, torch.cat([tap.to(torch.bfloat16) for tap in taps], dim=-1) if taps else None

    def _average_streams(self, streams: Tensor) -> Tensor:
        return streams.reshape(len(streams), -1, self.config.hidden_size).mean(1, dtype=torch.float32)

    def _embed_ngrams(self, cache: KVCache, segments: Sequence[Segment]) -> np.ndarray:
        """Read the n-gram embeddings of a pass from the table. The result is empty for a model without one."""
        context = cache.recurrent.ngram_context if cache.recurrent else None
        if self.ngram_table is None or context is None:
            return np.empty(0, np.float32)
        return self.ngram_table.embed(context.windows(segments))

    def run_layers(
        self,
        ids: Tensor,
        positions: Tensor,
        attention: Attention,
        tap_layers: Sequence[int],
        recurrence: RecurrentPass | None = None,
    ) -> tuple[Tensor, Tensor | None]:
        """Run the embedding and all layers. Return the residual stream before the final norm, and the taps."""
        assert not self._hyper_layers, "a model with several residual streams needs `run_streams`"
        angles = self._rope.at(positions)
        window_angles = self._window_rope.at(positions) if self._window_rope else angles
        x = self._embed_tokens(ids)
        if self._embedding_scale != 1:
            x *= self._embedding_scale
        if self._embedding_norm is not None:
            x = self._embedding_norm(x)
        taps = [x.to(torch.bfloat16)] if EMBEDDING_TAP in tap_layers else []
        inputs = self._layer_inputs(ids, x) if self._layer_inputs else None
        for index, layer in enumerate(self._layers):
            layer_input = None if inputs is None else inputs[:, index]
            x = layer(x, window_angles if self.config.window(index) else angles, attention, layer_input, recurrence)
            if index in tap_layers:
                taps.append(x.to(torch.bfloat16))
        if FINAL_NORM in tap_layers:
            taps.append(self._norm(x).to(torch.bfloat16))
        return x, torch.cat(taps, dim=-1) if taps else None

    def _embed_tokens(self, ids: Tensor) -> Tensor:
        if self.share is None or (local_ids := self.share.embedding_rows) is None:
            return self.embed[ids]
        clamped_ids = ids.clamp(local_ids.start, local_ids.stop - 1)
        local_rows = self.embed[clamped_ids - local_ids.start].masked_fill_((clamped_ids != ids)[:, None], 0)
        return self.share.ranks.sum_tensor(local_rows)
