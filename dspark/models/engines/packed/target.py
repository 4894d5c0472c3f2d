"""The packed engine's model behind the `Target` interface that the scheduler calls (`segments.py`).

It replaces `TorchTarget` on CPUs, and needs no torch. The weights stay *packed* in the quantisation of their file, and
one C call runs a whole pass, from token ids to logits and taps.

The kernels are batch-invariant, so the output is the same with and without speculation, alone and in a batch.
"""

from collections.abc import Callable, Mapping, Sequence
from copy import replace
from itertools import accumulate, pairwise

import gguf
import numpy as np

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.description import ModelDescription
from dspark.models.engines import layer_ranges
from dspark.models.engines.packed.assembly import CheckpointTensorNames
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.native_support import obstacle
from dspark.models.engines.packed.network import PackedNetwork, PassResult
from dspark.models.engines.packed.rings import PackedRings
from dspark.models.engines.packed.thread_tuner import ThreadTuner
from dspark.models.engines.packed.weight_cache import MappedWeights
from dspark.models.engines.packed.weight_memory import WeightMemory
from dspark.models.engines.packed.weights import Panels, packed_kind
from dspark.models.engines.shares import RankShare
from dspark.models.files.ngram_table import NgramTable
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.saved import Saved
from dspark.models.segments import Segment
from dspark.models.shapes import check_target
from dspark.native.step_library import INSTRUCTIONS, PANEL_COLUMNS

_PROJECTIONS = frozenset({"q", "k", "v", "out", "gate", "up", "down", "attention_gate", "qkv", "z", "mixer", "ngrams"})
"""The projections that may have 8-bit activations. Sparse attention's indexer is left out.

Its rounding would change which positions a token attends to.
"""


def _list_int8_matrices(head: StoredTensor) -> frozenset[str]:
    """Return the matrices whose activations have 8 bits.

    A Q8_0 LM head keeps 16-bit activations. With 8 bits it would cause a third of the resulting error in the logits,
    which matters only with such precise weights.
    """
    return _PROJECTIONS if packed_kind(head) == gguf.GGMLQuantizationType.Q8_0 else _PROJECTIONS | {"head"}


class PackedTarget:
    """A loaded target. It is not thread-safe, and its results are valid until the next pass.

    Args:
        stored: the tensors, by their Hugging Face names.
        instructions: one of `step_library.usable_instructions()`.
        int8_activations: use them with quantised weights. The logits' error is then about 3 % instead of 0.1 %.
        threads: the threads of a pass, by default `step_library.threads()`.
        kv_bytes: the size of one element of the KV cache.
        int16_kv: store two-byte keys and values as integers instead of fp16. Block-sparse attention does not allow it.
        share: this rank's tensor-parallel shard. `self.config` and the logits then cover only that shard.
        ngram_table: the source's table, which a config with `ngrams` needs.
        layers: the only layers to pack, for the subclass `PackedStage`. `config` then describes only these layers.
        memory: memory for the packed weights, if it was allocated in advance, or else their cached copy.
    """

    def __init__(
        self,
        config: DecoderConfig,
        stored: Mapping[str, StoredTensor],
        *,
        max_positions: int | None = None,
        instructions: str | None = None,
        int8_activations: bool = True,
        threads: int | None = None,
        kv_bytes: int = 2,
        int16_kv: bool = False,
        share: RankShare | None = None,
        ngram_table: NgramTable | None = None,
        layers: range | None = None,
        memory: WeightMemory | MappedWeights | None = None,
    ) -> None:
        if reason := obstacle(config):
            raise ModelConfigError(reason)
        check_target(config, stored)
        if share is not None:
            share = share.aligned_to(stored)
            config = share.sizes(config)
            stored = share.packed(stored)
        self.kv_bytes = kv_bytes
        self.int16_kv = int16_kv
        positions = min(config.max_context, max_positions or config.max_context)
        self.description = ModelDescription.of_decoder(config, kv_bytes, compiled=True, positions=positions)
        if share is not None:  # the messages that start a pass on other ranks carry no images or trees
            self.description = replace(self.description, takes_images=False, computes_trees=False)
        embedding = "model.embed_tokens.weight"
        head = embedding if config.tied_embeddings else "lm_head.weight"
        if config.tied_embeddings:  # some checkpoints have a second copy, for which memory would be faulted in
            stored = {name: tensor for name, tensor in stored.items() if name != "lm_head.weight"}
        int8_matrices = _list_int8_matrices(stored[head]) if int8_activations else frozenset()
        if layers is not None:
            stored = layer_ranges.slice_tensors(config, layers, stored)
            config = layer_ranges.slice_config(config, layers)
        self.config = config
        self._network = PackedNetwork(
            config,
            stored,
            CheckpointTensorNames("model.layers.", embedding, "model.norm.weight", head),
            positions=positions,
            rings=self.description.window > 0,
            int8_matrices=int8_matrices,
            instructions=instructions,
            threads=threads,
            share=share,
            ngram_table=ngram_table,
            memory=memory,
        )
        self.has_kv_transforms = kv_bytes == 1 and self._network.add_kv_transforms()
        self._network.forget_file()
        self._columns = PANEL_COLUMNS[self._network.panels.instruction_set_id]
        self._has_signed_keys = INSTRUCTIONS[self._network.panels.instruction_set_id].startswith("neon")

    @property
    def panels(self) -> Panels:
        return self._network.panels

    def stage_weights_of(self, other: PackedTarget) -> Callable[[], None]:
        """Return the function that makes this target compute with the weights of `other`. Raises ModelConfigError."""
        if other.config != self.config:  # a rank's share is cut at the blocks of its tensors' formats
            raise ModelConfigError("it is quantised differently than the loaded one: save it in the same format")
        network = other._network
        network.threads = self._network.threads
        network.thread_tuner = self._network.thread_tuner

        def commit() -> None:
            self._network = network

        return commit

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> PackedCache:
        """Create a KV cache. `pool` is not needed: each slot reserves addresses, and only written pages take memory."""
        return PackedCache(
            self.config,
            slots,
            length,
            element_bytes=self.kv_bytes,
            columns=self._columns,
            window=self.description.window,
            is_int16=self.int16_kv,
            has_signed_keys=self._has_signed_keys,
        )

    def copy_kv(self, cache: PackedCache, source: int, slot: int, count: int, start: int = 0) -> None:
        cache.copy_rows(source, slot, count, start)

    def restrict_logits(self, ids: np.ndarray) -> None:
        """Compute only these tokens' logits from now on, as `PackedNetwork.restrict_logits` describes."""
        self._network.restrict_logits(ids)

    def saved_bytes(self, cache: PackedCache, count: int) -> int:
        return cache.saved_bytes(count)

    def save_kv(self, cache: PackedCache, slot: int, count: int, start: int = 0) -> Saved:
        return cache.save_rows(slot, count, start)

    def restore_kv(self, cache: PackedCache, saved: Saved, slot: int, count: int, start: int = 0) -> None:
        cache.restore_rows(saved, slot, count, start)

    def save_state(self, cache: PackedCache, slot: int, position: int) -> Saved:
        assert cache.states
        return cache.states.save(slot, position)

    def restore_state(self, cache: PackedCache, state: Saved, slot: int) -> None:
        assert cache.states
        cache.states.restore(state, slot)

    def starts(self, cache: PackedCache, slot: int) -> range:
        assert cache.states
        return cache.states.tracker.starts(slot)

    def free_slot(self, cache: PackedCache, slot: int, keep: int = 0) -> None:
        cache.free_slot(slot, keep)

    def use_threads(self, threads: int) -> None:
        """Set the number of threads for later passes."""
        self._network.threads = threads

    def use_thread_tuner(self, tuner: ThreadTuner | None) -> None:
        """Let `tuner` choose the threads of large batches. With None, they get as many as other passes."""
        self._network.thread_tuner = tuner

    def read_weights(self) -> int:
        """Benchmark reading the weights of a one-token pass, without computing. Return their bytes."""
        return self._network.read_weights()

    def forward(
        self,
        cache: PackedCache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> PassResult:
        """Run all segments, in several native passes if one is too long for the ring buffers."""
        rings = cache.states
        if isinstance(rings, PackedRings) and any(len(s.tokens) > self.config.ring_spare_tokens for s in segments):
            rings.tracker.plan(segments)  # this raises for a bad segment before the first pass changes anything
            return self._run_passes(cache, rings.passes(segments), tap_layers, logit_rows)
        return self._network.run(cache, segments, tap_layers=tap_layers, logit_rows=logit_rows, with_argmax=True)

    def _run_passes(
        self, cache: PackedCache, passes: list[list[Segment]], taps: Sequence[int], logit_rows: Sequence[int] | None
    ) -> PassResult:
        """Run several passes, and join their results. Each result is copied, since the next pass overwrites it."""
        token_counts = (sum(len(segment.tokens) for segment in segments) for segments in passes)
        pass_bounds = list(accumulate(token_counts, initial=0))
        logit_indices = np.arange(pass_bounds[-1]) if logit_rows is None else np.array(logit_rows, np.int64)
        if not ((logit_indices >= 0) & (logit_indices < pass_bounds[-1])).all():
            raise ValueError(f"logits are asked of a row outside the {pass_bounds[-1]} of the pass")
        pass_outputs = []
        logit_orders = []
        for segments, (start, end) in zip(passes, pairwise(pass_bounds), strict=True):
            logit_orders.append(np.flatnonzero((logit_indices >= start) & (logit_indices < end)))
            rows = (logit_indices[logit_orders[-1]] - start).tolist()
            result = self._network.run(cache, segments, tap_layers=taps, logit_rows=rows, with_argmax=True)
            argmaxes = np.array(result.argmax_ids, np.int64)
            pass_outputs.append((result.logits.copy(), result.taps.copy(), result.hidden.copy(), argmaxes))
        logits, all_taps, hidden, argmax_ids = map(np.concatenate, zip(*pass_outputs, strict=True))
        order = np.argsort(np.concatenate(logit_orders))
        hidden = hidden[order]
        return PassResult(logits[order], all_taps, hidden, residual=hidden, argmax_ids=argmax_ids[order].tolist())
