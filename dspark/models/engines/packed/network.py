"""Calls dspark's C kernels for a decoder's forward pass on a CPU. Targets and drafters both build on this.

The weights stay *packed*: they keep the quantisation of their file, and are reordered into *panels*, the kernels'
interleaved SIMD layout (`dspark/native/step/matmul/weight_layout.h`). Activations are integers in blocks of 32, and
keys and values are floats or integers. A token's results do not depend on the rest of the batch.

The C code checks no bounds, so this module validates every input.
"""

import ctypes
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from dspark.models.config import DecoderConfig
from dspark.models.description import layer_of_tap
from dspark.models.engines.packed import mixers, pass_costs
from dspark.models.engines.packed.assembly import CheckpointTensorNames, NetworkBuilder
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.image_inputs import ImageInputArrays, gather_image_inputs
from dspark.models.engines.packed.kv_transforms import KvTransforms
from dspark.models.engines.packed.quantize import is_quantized
from dspark.models.engines.packed.thread_tuner import MIN_LARGE_BATCH_TOKENS, BatchShape, ThreadTuner
from dspark.models.engines.packed.tree_inputs import TreeInputArrays
from dspark.models.engines.packed.weight_cache import MappedWeights
from dspark.models.engines.packed.weight_memory import WeightMemory
from dspark.models.engines.packed.weights import AlignedBuffer, Panels
from dspark.models.engines.shares import RankShare, compact_code_bytes
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import ForwardResult, Segment
from dspark.native import kernels, step_library
from dspark.native.step_library import BLOCK, padded
from dspark.system import MUST_COMMIT


@dataclass(frozen=True, slots=True)
class PassResult(ForwardResult):
    """A `ForwardResult` with `hidden`, the input of the LM head: [tokens whose logits were requested, hidden]."""

    hidden: np.ndarray
    residual: np.ndarray
    """The hidden states that an MTP head continues from, for the same tokens.

    With several residual streams (hyper-connections), it holds every stream, not yet merged. Otherwise it is `hidden`.
    """


def is_supported(config: DecoderConfig) -> bool:
    """Return whether the C kernels support this model's sizes, and are installed."""
    head_dims = [config.layer(index).head_dim for index in range(config.layers)]
    head_dims += [config.indexer.head_dim] if config.indexer else []
    widths = [config.hidden_size, config.intermediate_size, config.layer_input_size, *head_dims]
    widths += [config.experts.width] if config.experts else []
    widths += [config.delta_net.key_dim, config.delta_net.value_dim] if config.delta_net else []
    widths += [config.hyper_connections.rank] if config.hyper_connections else []
    widths += [config.ngrams.width] if config.ngrams else []
    if max(head_dims) > step_library.MAX_HEAD_DIM or any(width % BLOCK for width in widths):
        return False
    return config.key_elements_per_token > 0 and step_library.library() is not None


class PackedNetwork:
    """The packed weights, and the native calls that use them. It is not thread-safe.

    Args:
        stored: the tensors of the checkpoint.
        positions: the maximum context length.
        rings: whether sliding-window layers keep only their window, in ring buffers.
        int8_matrices: the projections, by name, that may read 8-bit activations instead of 16. "head" is the LM head.
        instructions: the CPU instruction set, out of `step_library.usable_instructions()`.
        threads: the threads of a pass, by default `step_library.threads()`.
        share: this rank's tensor-parallel shard. `config` and `stored` then describe only that shard.
        ngram_table: the table of a config with `ngrams`.
        memory: memory for the packed weights, if it was allocated in advance, or else their cached copy.
    """

    def __init__(
        self,
        config: DecoderConfig,
        stored: Mapping[str, StoredTensor],
        names: CheckpointTensorNames,
        *,
        positions: int,
        rings: bool = False,
        int8_matrices: frozenset[str] = frozenset(),
        instructions: str | None = None,
        threads: int | None = None,
        share: RankShare | None = None,
        ngram_table: NgramTable | None = None,
        memory: WeightMemory | MappedWeights | None = None,
    ) -> None:
        if config.ngrams and ngram_table is None:
            raise ValueError("a network with n-grams needs their table")
        if config.hyper_connections:
            stored = mixers.rearranged(stored, config.hyper_connections.streams)
        self._ngram_table = ngram_table
        self.config = config
        self.positions = positions
        self.threads = threads or step_library.threads()
        self.thread_tuner: ThreadTuner | None = None
        self.panels = Panels(stored, instructions, memory)
        self._builder = NetworkBuilder(config, stored, self.panels, int8_matrices)
        self._int32_arguments = AlignedBuffer(np.int32)
        self._segment_table = AlignedBuffer(np.int64)
        """Each segment's slot, start, first row, token count, and its state's position before and after the pass."""
        self._scratch = AlignedBuffer(np.uint8)
        self._taps = AlignedBuffer(np.uint16)
        self._logits = AlignedBuffer(np.float32)
        self._hidden = AlignedBuffer(np.float32)
        self._streams = AlignedBuffer(np.float32)
        self._pass_args = step_library.PassArgs()
        self._images: ImageInputArrays | None = None
        self._rank_share = share
        if share is not None:
            self._shard_bounds = np.array(share.bounds, np.int64)
            self._routing_digest = np.zeros(1, np.int64)
            has_int8_activations = bool(int8_matrices) and any(map(is_quantized, stored.values()))
            group = step_library.RankGroup(
                *share.ranks.native_collectives(),
                bounds=self._shard_bounds.ctypes.data,
                routing_digest=self._routing_digest.ctypes.data,
                rank=share.ranks.rank,
                size=share.ranks.size,
                split_embedding=share.embedding_rows is not None,
                quant_bytes=compact_code_bytes(config, narrow=has_int8_activations) if share.compact else 0,
            )
            self._pass_args.group = ctypes.pointer(group)
        self._network = self._builder.build(names, positions, rings)
        self.layers: list[step_library.DecoderLayer] = [self._network.layers[index] for index in range(config.layers)]
        """The layers' C structures, in which a DSpark or DFlash drafter sets further fields."""

    def add_kv_transforms(self) -> bool:
        """Even out key outliers, after which only 8-bit KV caches may be used. Return whether any head needed that."""
        self._kv_transforms = KvTransforms(self.config, self._network, self.panels, self._builder.rotations)
        return self._kv_transforms.head_count > 0

    def forget_file(self) -> None:
        """Release the file's tensors, once all weights are packed."""
        self._builder.forget_file()
        self.panels.forget_file()

    def restrict_logits(self, ids: np.ndarray) -> None:
        """Let later passes compute only the logits of these tokens, in this order. Argmaxes then index `ids`.

        `ids` must come in aligned runs of `BLOCK`, because the kernels read whole panels. The last run may be shorter.
        """
        starts = ids[::BLOCK]
        if (starts % BLOCK).any() or not 0 <= starts.min() <= starts.max() < self.config.vocab_size:
            raise ValueError(f"logits can be restricted only to aligned runs of {BLOCK} tokens of the vocabulary")
        self._logit_ids = np.ascontiguousarray(ids, np.int32)
        self._network.logit_ids = kernels.address_of(self._logit_ids)
        self._network.lm_head.out_features = self._network.vocab_size = len(ids)

    def run(
        self,
        cache: PackedCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
        with_argmax: bool = False,
        mtp_hidden: np.ndarray | None = None,
    ) -> PassResult:
        """Run one pass over all segments, with logits for `logit_rows` or for every token.

        With `with_argmax`, the pass also finds their argmaxes. For an MTP head, `mtp_hidden` is the hidden state that
        goes with each token, as fp32 [tokens, `residual_width`]. It may be the `residual` of the last pass.
        """
        pass_args = self._pass_args
        self._prepare_segments(cache, [(s.slot, s.start, len(s.tokens)) for s in segments])
        tokens = self._prepare_tokens_and_images(segments)
        tree = TreeInputArrays(segments) if any(segment.tree for segment in segments) else None
        pass_args.tree = ctypes.pointer(tree.description) if tree else None
        rows = len(tokens)
        hidden_size = self.config.hidden_size
        residual_width = self.config.residual_width
        vocab_size = self._network.vocab_size
        if self._network.mtp_projection.out_features:
            if mtp_hidden is None or mtp_hidden.shape != (rows, residual_width):
                raise ValueError(f"an MTP head needs a hidden state of {residual_width} for each of the {rows} rows")
            mtp_hidden = np.ascontiguousarray(mtp_hidden, np.float32)
            pass_args.mtp_hidden = kernels.address_of(mtp_hidden)
        logit_indices = range(rows) if logit_rows is None else logit_rows
        if self._rank_share is not None and (local_ids := self._rank_share.embedding_rows) is not None:
            tokens = [token - local_ids.start if token in local_ids else -1 for token in tokens]
        elif min(tokens) < 0 or max(tokens) >= self.config.vocab_size:
            raise ValueError("a token id is outside the vocabulary")
        if logit_indices and not 0 <= min(logit_indices) <= max(logit_indices) < rows:
            raise ValueError(f"logits are asked of a row outside the {rows} of the pass")
        int32_inputs = [*tokens, *logit_indices, *tap_layers]
        logit_count = len(logit_indices)
        input_count = len(int32_inputs)
        buffer = self._int32_arguments.take(input_count + logit_count)
        buffer[:input_count] = int32_inputs
        padded_vocab_size = padded(vocab_size)
        base_address = self._int32_arguments.address
        tapped_layers = map(layer_of_tap, tap_layers)
        taps_width = sum(hidden_size if layer < self.config.layers else residual_width for layer in tapped_layers)
        taps = self._taps.take(rows * taps_width).reshape(rows, -1)
        logits = self._logits.take(logit_count * padded_vocab_size).reshape(logit_count, padded_vocab_size)
        hidden = self._hidden.take(logit_count * hidden_size).reshape(logit_count, hidden_size)
        residual = hidden
        if self.config.hyper_connections and mtp_hidden is not None:
            residual = self._streams.take(logit_count * residual_width).reshape(logit_count, residual_width)
            pass_args.streams = self._streams.address
        # Token ids, logit rows, tap layers and argmaxes lie one after the other, in int32.
        pass_args.tokens = base_address
        pass_args.logit_rows = base_address + 4 * rows
        pass_args.tap_layers = base_address + 4 * (rows + logit_count)
        pass_args.taps = self._taps.address
        pass_args.logits = self._logits.address
        pass_args.last_hidden = self._hidden.address
        pass_args.tap_count = len(tap_layers)
        pass_args.logit_count = logit_count
        pass_args.argmax_tokens = base_address + 4 * input_count if with_argmax else None
        if self.thread_tuner is not None and rows >= MIN_LARGE_BATCH_TOKENS:
            shape = BatchShape(rows, pass_costs.estimate_work(self.config, self._network, segments, logit_count))
            self.thread_tuner.run(shape, lambda threads: self._compute(cache, segments, threads))
        else:
            self._compute(cache, segments, self.threads)
        if self._rank_share is not None:
            self._rank_share.ranks.check()
            if self.config.experts:
                self._rank_share.ranks.agree(self._routing_digest, "choice of experts")
        argmax_ids = buffer[input_count:].tolist() if with_argmax else None
        return PassResult(logits[:, :vocab_size], taps, hidden, residual, argmax_ids=argmax_ids)

    def connect_residual(self, given: np.ndarray | None, output: np.ndarray | None) -> None:
        """Let later passes start from `given` instead of the embedding, and end in `output` instead of the LM head.

        Each is contiguous fp32 [tokens, `residual_width`], which the caller keeps alive, or None for the default.
        """
        self._pass_args.residual_input = None if given is None else given.ctypes.data
        self._pass_args.residual_output = None if output is None else output.ctypes.data

    def embed(self, cache: PackedCache, segments: Sequence[Segment]) -> np.ndarray:
        """Return the input of the first layer for all tokens and images, as fp32 [tokens, hidden]."""
        pass_args = self._pass_args
        self._prepare_segments(cache, [(s.slot, s.start, len(s.tokens)) for s in segments])
        embedded = np.empty((pass_args.rows, self.config.hidden_size), np.float32)
        self.connect_residual(None, embedded)
        tokens = self._prepare_tokens_and_images(segments)
        if min(tokens) < 0 or max(tokens) >= self.config.vocab_size:
            raise ValueError("a token id is outside the vocabulary")
        self._int32_arguments.take(len(tokens))[:] = tokens
        pass_args.tokens = self._int32_arguments.address
        pass_args.tap_count = 0
        pass_args.logit_count = 0
        without_layers = step_library.Network(
            embedding=self._network.embedding,
            hidden_size=self._network.hidden_size,
            embedding_scale=self._network.embedding_scale,
            embedding_norm=self._network.embedding_norm,
            epsilon=self._network.epsilon,
        )
        run = self.panels.native.dspark_step_pass
        instructions = self.panels.instruction_set_id
        while scratch_bytes := run(instructions, without_layers, cache.description, pass_args, None, self.threads):
            self._scratch.attach_as_scratch(pass_args, scratch_bytes)
        return embedded

    def extend(
        self,
        cache: PackedCache,
        places: Sequence[tuple[int, int, int]],
        taps: np.ndarray,
        fc: step_library.Matrix,
        norm: int,
    ) -> None:
        """Compute a drafter's keys and values from the target's taps. `places` holds (slot, start, token count).

        `taps` is [tokens, taps * d], in bf16 as uint16. `fc` projects them to hidden states, and `norm` is the address
        of the weights that these hidden states are normed with.
        """
        self._prepare_segments(cache, places)
        if len(taps) != self._pass_args.rows:
            raise ValueError(f"{len(taps)} rows of taps for {self._pass_args.rows} positions")
        if taps.shape[1] * taps.itemsize != 2 * fc.in_features:
            raise ValueError(f"a row of taps has {taps.shape[1]} values of {taps.dtype}, not {fc.in_features} of bf16")
        taps = np.ascontiguousarray(taps)
        self._call_native(cache, step_library.TapInputs(fc, norm, kernels.address_of(taps)), self.threads)

    def read_weights(self) -> int:
        """Benchmark reading the weights of a one-token pass, without computing. Return their bytes."""
        size = sum(outputs * matrix.column_bytes for matrix, outputs in pass_costs.matrices_per_token(self._network))
        self.read_bytes(size)
        return size

    def read_bytes(self, size: int) -> None:
        """Read `size` bytes of the panels and compute nothing. The read wraps around at the end of the panels."""
        for start in range(0, size, self.panels.size):
            self.panels.native.dspark_step_benchmark_read(
                self.panels.base, min(size - start, self.panels.size), self.threads
            )

    def vector(self, name: str) -> int:
        """Return the address of a vector's fp32 copy, which lives as long as this network."""
        return self._builder.vector(name)

    def _prepare_segments(self, cache: PackedCache, segment_ranges: Sequence[tuple[int, int, int]]) -> None:
        """Validate each segment's (slot, start, count), and write it into the arguments of the C pass."""
        max_positions = min(cache.length, self.positions)
        rows = 0
        fields: list[int] = []
        for slot, start, count in segment_ranges:
            if not (0 <= slot < cache.slots and start >= 0 and count and start + count <= max_positions):
                raise ValueError(f"slot {slot}, positions {start} to {start + count} do not fit the cache")
            self._builder.rotations.fill_to(start + count)
            if MUST_COMMIT:
                cache.commit_memory(slot, start + count)
            fields += (slot, start, rows, count, 0, 0)
            rows += count
        self._segment_table.take(len(fields))[:] = fields
        self._pass_args.segments = self._segment_table.address
        self._pass_args.segment_count = len(segment_ranges)
        self._pass_args.rows = rows

    def _prepare_tokens_and_images(self, segments: Sequence[Segment]) -> list[int]:
        """Hand the segments' images to the pass, if there are any, and return the token ids that it should read."""
        if any(segment.images for segment in segments):
            is_embedded = bool(self._pass_args.residual_input)
            self._images = gather_image_inputs(self.config, segments, self._builder.rotations, is_embedded=is_embedded)
            self._pass_args.images = ctypes.pointer(self._images.describe())
            return self._images.tokens
        if self._images is not None:
            self._images = self._pass_args.images = None
        return [token for segment in segments for token in segment.tokens]

    def _compute(self, cache: PackedCache, segments: Sequence[Segment], threads: int) -> None:
        """Make the native call of a prepared pass, and record how it has advanced the slots' states."""
        if not cache.states:
            self._call_native(cache, None, threads)
            return
        advances = cache.states.tracker.plan(segments)
        self._segment_table.array[: 6 * len(segments)].reshape(-1, 6)[:, 4:] = advances
        if cache.ngram_context and self._ngram_table:
            embeddings = self._ngram_table.embed(cache.ngram_context.windows(segments))
            self._pass_args.ngram_embeddings = kernels.address_of(embeddings)
        self._call_native(cache, None, threads)
        cache.states.tracker.commit(segments, advances)
        if cache.ngram_context:
            cache.ngram_context.commit(segments)

    def _call_native(self, cache: PackedCache, tap_inputs: step_library.TapInputs | None, threads: int) -> None:
        run = self.panels.native.dspark_step_pass
        pass_args = self._pass_args
        instructions = self.panels.instruction_set_id
        while scratch_bytes := run(instructions, self._network, cache.description, pass_args, tap_inputs, threads):
            self._scratch.attach_as_scratch(pass_args, scratch_bytes)
