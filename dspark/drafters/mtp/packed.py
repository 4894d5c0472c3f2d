"""An MTP head's network on the packed engine, which is dspark's C code for CPUs. `network.py` describes the methods.

For tokens whose output is not needed, a pass computes only the keys and values. The LM head costs more than the head's
one layer, so `logits` runs it separately, for only some ranges of the vocabulary.
"""

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise

import numpy as np

from dspark.models.config import DecoderConfig
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed import quantize
from dspark.models.engines.packed.assembly import CheckpointTensorNames
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.weights import AlignedBuffer
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Logits, Segment
from dspark.models.shapes import HEAD
from dspark.native.kernels import address_of
from dspark.native.step_library import BLOCK, PANEL_COLUMNS, MatmulArgs, Matrix, padded

_EMBEDDING = "model.embed_tokens.weight"
_INT8_INPUT_MATRICES = frozenset({"q", "k", "v", "attention_gate", "out", "gate", "up", "down", "head", "mixer"})
"""The matrices whose input activations may have 8 bits."""


class PackedMtp(PackedNetwork):
    """A head whose float weights are quantised to 8 bits, unless fp32 is requested.

    That halves the time of a pass. It can change the acceptance rate, but not the output.
    """

    def __init__(
        self, config: DecoderConfig, stored: Mapping[str, StoredTensor], options: ModelEngineOptions, positions: int
    ) -> None:
        float_tensors = ((name, tensor) for name, tensor in stored.items() if quantize.is_stored_as_floats(tensor))
        converted_tensors = (
            quantize.quantized(float_tensors, "int8") if options.packed else quantize.expanded(stored.items())
        )
        super().__init__(
            config,
            {**stored, **dict(converted_tensors)},
            CheckpointTensorNames(
                "model.layers.", _EMBEDDING, "model.norm.weight", _EMBEDDING if config.tied_embeddings else HEAD
            ),
            positions=positions,
            int8_matrices=_INT8_INPUT_MATRICES if options.packed else frozenset(),
            threads=options.threads,
        )
        self.forget_file()
        self._kv_element_bytes = 2 if options.packed else 4
        # A pass always computes logits with its hidden states. So it gets a minimal LM head, and `_head` the real one.
        self._head = Matrix.from_buffer_copy(self._network.lm_head)
        self._network.lm_head.out_features = self._network.vocab_size = min(BLOCK, config.vocab_size)
        self._matmul_args = MatmulArgs(self._head)
        self._matmul_scratch = AlignedBuffer(np.uint8)
        self._range_logits = AlignedBuffer(np.float32)
        self._joined_logits = AlignedBuffer(np.float32)

    def new_cache(self, slots: int, length: int) -> PackedCache:
        columns = PANEL_COLUMNS[self.panels.instruction_set_id]
        return PackedCache(self.config, slots, length, element_bytes=self._kv_element_bytes, columns=columns)

    def copy_kv(self, cache: PackedCache, source: int, slot: int, count: int) -> None:
        cache.copy_rows(source, slot, count)

    def free_slot(self, cache: PackedCache, slot: int, keep: int) -> None:
        cache.free_slot(slot, keep)

    def forward(
        self, cache: PackedCache, segments: Sequence[Segment], input_hidden: np.ndarray, output_rows: Sequence[int]
    ) -> np.ndarray:
        result = self.run(cache, segments, logit_rows=output_rows, mtp_hidden=input_hidden)
        if output_rows:
            self._matmul_args.x = address_of(result.hidden)
            self._matmul_args.rows = len(output_rows)
        return result.residual

    def logits(self, ids: Sequence[range]) -> Logits:
        """Run the LM head for these ranges of token ids only, with one matmul for each range."""
        matmul_args = self._matmul_args
        lm_head = self._head
        multiply = self.panels.native.dspark_step_matmul
        rows = matmul_args.rows
        lm_head_slice = matmul_args.weight
        starts = [0, *accumulate(rows * padded(len(id_range)) for id_range in ids)]
        output_buffer = self._range_logits.take(starts[-1])
        width = sum(map(len, ids))
        for id_range, start in zip(ids, starts, strict=False):
            lm_head_slice.panels = lm_head.panels + id_range.start * lm_head.column_bytes
            lm_head_slice.out_features = len(id_range)
            matmul_args.y = self._range_logits.address + 4 * start
            while scratch_bytes := multiply(self.panels.instruction_set_id, matmul_args, self.threads):
                self._matmul_scratch.attach_as_scratch(matmul_args, scratch_bytes)
        if rows == 1:  # only the last range can have padding
            return output_buffer[None, :width]
        range_logits = [output_buffer[start:end].reshape(rows, -1) for start, end in pairwise(starts)]
        joined = self._joined_logits.take(starts[-1]).reshape(rows, -1)
        return np.concatenate(range_logits, axis=1, out=joined)[:, :width]
