"""The network of DSpark and DFlash drafters on the packed engine, which is dspark's C code for CPUs.

It replaces torch's `DrafterNetwork`, whose module explains the architecture. It turns taps into KV entries, computes
all draft positions (a block) in one pass, and applies the Markov head or DFlash 2's selector for each draft.

Matrices in floats are quantised to 8 bits while they load. That changes the acceptance rate a little, but not
the output, because the verifier receives the distribution that each draft was actually sampled from.

*Base logits* are the pass's logits, before the Markov head's bias.
"""

import ctypes
from collections.abc import Mapping, Sequence
from copy import replace
from itertools import accumulate

import gguf
import numpy as np

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.packed_layers import BlockCache, complete_layers, decoder_config, engine_name
from dspark.drafters.blocks.packed_selector import CODEBOOKS, PackedSelector
from dspark.drafters.blocks.shapes import check_drafter
from dspark.models.config import ModelConfigError
from dspark.models.engines.packed import network as packed_network
from dspark.models.engines.packed.assembly import CheckpointTensorNames
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.quantize import is_stored_as_floats
from dspark.models.engines.packed.weights import AlignedBuffer
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.segments import Segment
from dspark.models.shapes import EMBED
from dspark.native import step_library
from dspark.native.kernels import address_of
from dspark.native.step_library import BLOCK, PANEL_COLUMNS, padded

_MARKOV_IN = "markov_head.markov_w1.weight"
_MARKOV_OUT = "markov_head.markov_w2.weight"
_CONFIDENCE_TENSOR_NAMES = ("confidence_head.proj.weight", "confidence_head.proj.bias")
_INT8_INPUT_MATRICES = frozenset({"q", "k", "v", "out", "gate", "up", "down", "head"})
"""The matrices whose input activations may have 8 bits."""
BUFFERED_PROMPT_ROWS = 256
"""The prompt tokens whose taps `PackedContexts` can buffer, in addition to one round's taps of every request."""


def is_supported(config: DrafterConfig) -> bool:
    """Return whether the C kernels support this drafter, and this machine has the library."""
    return (
        packed_network.is_supported(config.decoder)
        and not (config.markov_rank % BLOCK or config.tap_width % BLOCK)
        and config.markov_head == "vanilla"
    )


class NativeHeads(ctypes.Structure):
    """Mirrors `Heads` in native/chain.c, which documents the fields."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("markov", "table", "matmul", "logits")),
        *((name, ctypes.c_void_p) for name in ("confidence_weights", "confidence_biases")),
        *((name, ctypes.c_int64) for name in ("instructions", "threads", "hidden_size", "padded_vocab_size")),
    )


class PackedDrafter:
    """A loaded drafter. Not thread-safe. Arrays that methods return are valid until the next call.

    `stored` holds the checkpoint's tensors and the target's embedding `EMBED`. `native_heads` is None unless the
    drafter has both a Markov head and a confidence head.
    """

    def __init__(
        self,
        config: DrafterConfig,
        stored: Mapping[str, StoredTensor],
        *,
        max_positions: int | None = None,
        instructions: str | None = None,
        share: RankShare | None = None,
    ) -> None:
        check_drafter(config, stored, embedding=True)
        if share is not None:
            if config.convolution:
                raise ModelConfigError("ranks cannot share DFlash 2's convolutions: give --tensor-parallel-size 1")
            config = share.sizes(config)
            stored = share.packed(stored)
        self.config = config
        packed = {
            engine_name(config, name): _mark_for_q8(name, tensor)
            for name, tensor in stored.items()
            if name not in (*_CONFIDENCE_TENSOR_NAMES, *CODEBOOKS)
        }
        self._network = PackedNetwork(
            decoder_config(config),
            packed,
            CheckpointTensorNames("layers.", EMBED, "norm.weight", "lm_head.weight"),
            positions=(max_positions or config.max_context) + config.block_rows,
            rings=bool(config.windows),
            int8_matrices=_INT8_INPUT_MATRICES,
            instructions=instructions,
            share=share,
        )
        complete_layers(self._network, config)
        self._taps_to_hidden = self._network.panels.matrix("fc.weight")
        self._hidden_norm = self._network.vector("hidden_norm.weight")
        self._markov = _MarkovHead(self._network) if config.markov_rank else None
        self._selector = PackedSelector(self._network, stored, config.selector.candidates) if config.selector else None
        self._confidence = _fold_confidence_head(config, stored)
        self.native_heads = (
            self._markov.with_confidence(*self._confidence) if self._markov and self._confidence else None
        )
        self._network.forget_file()  # All weights are packed now.

    def new_contexts(self, slots: int, length: int) -> PackedContexts:
        """Allocate the KV cache for `slots` contexts of `length` tokens."""
        columns = PANEL_COLUMNS[self._network.panels.instruction_set_id]
        cache = BlockCache(self._network.config, slots, length + self.config.block_rows, columns=columns)
        return PackedContexts(self, cache, min(length, self._network.positions))

    def extend(self, cache: BlockCache, places: Sequence[tuple[int, int, int]], taps: np.ndarray) -> None:
        """Write KV entries for each (slot, first position, count) in `places`. `taps` holds bf16 values as uint16."""
        self._network.extend(cache, places, taps, self._taps_to_hidden, self._hidden_norm)

    def blocks(
        self, cache: BlockCache, places: Sequence[tuple[int, int, int]], depths: Sequence[int]
    ) -> list[tuple[np.ndarray, np.ndarray]]:
        """Run the forward pass for each (slot, context length, last committed token) in `places`.

        Return each request's base logits [depth, draft vocabulary] and hidden states [depth, d].
        """
        block_rows = self.config.block_rows
        first_row = self.config.first_row
        mask_token_id = self.config.mask_token_id
        segments = [Segment(slot, end, [anchor] + [mask_token_id] * (block_rows - 1)) for slot, end, anchor in places]
        logit_rows = [
            index * block_rows + first_row + row for index, depth in enumerate(depths) for row in range(depth)
        ]
        result = self._network.run(cache, segments, logit_rows=logit_rows)
        parts = [slice(end - depth, end) for end, depth in zip(accumulate(depths), depths, strict=True)]
        return [(result.logits[part], result.hidden[part]) for part in parts]

    def draft_logits(
        self, block: tuple[np.ndarray, np.ndarray], previous: Sequence[int], top_k: int = 0, extra_draft_id: int = -1
    ) -> np.ndarray:
        """Return the logits after the tokens `previous`: the base logits, adjusted by the Markov head or the selector.

        `block` is one result of `blocks`. Only a sharded network uses `top_k` and `extra_draft_id`.
        """
        row = len(previous) - 1
        base_logits, hidden = block
        base: np.ndarray = base_logits[row]
        if self._selector is not None:
            return self._selector.logits(base, hidden[row], previous[-1])
        if self._markov is None:
            return base.copy()  # the caller writes to it
        return self._markov.logits(base, previous[-1])

    def confidence_logit(self, hidden: np.ndarray, previous: int) -> float | None:
        """Return the log-odds that this position's draft is accepted, or None without a confidence head."""
        if self._confidence is None:
            return None
        weight, token_biases = self._confidence
        return float(hidden.dot(weight)) + float(token_biases.item(previous))


class _MarkovHead:
    """Adds the low-rank bigram bias W2 @ W1[previous] to base logits, in one C call with preallocated buffers."""

    def __init__(self, network: PackedNetwork) -> None:
        self._panels = network.panels
        self._threads = network.threads
        self._table = self._panels.matrix(_MARKOV_IN)
        weight = self._panels.matrix(_MARKOV_OUT, int8_activations=True)
        self._row = AlignedBuffer(np.float32)
        self._scratch = AlignedBuffer(np.uint8)
        out = AlignedBuffer(np.float32)
        self._row.take(weight.in_features)
        self._logits = out.take(padded(weight.out_features))[: weight.out_features]
        self._padded_shape = (padded(weight.out_features),)
        self._matmul_args = step_library.MatmulArgs(weight, self._row.address, out.address, out.address, rows=1)
        """The arguments of the matmul with W2, whose output `y` is `_logits`."""

    def logits(self, base: np.ndarray, previous: int) -> np.ndarray:
        if not 0 <= previous < self._table.out_features:
            raise ValueError("a token id is outside the vocabulary")
        if base.shape == self._padded_shape and base.dtype == np.float32 and base.flags.carray:
            # A copy would pull every thread's part of the logits into this core's cache.
            base_address = address_of(base)
        else:
            self._logits[:] = base
            base_address = self._matmul_args.y
        # The threads are still awake from the previous call, and each finds its share of W2 in its core's cache.
        markov = self._panels.native.dspark_step_markov
        code = self._panels.instruction_set_id
        while scratch_bytes := markov(code, self._table, previous, base_address, self._matmul_args, self._threads):
            self._scratch.attach_as_scratch(self._matmul_args, scratch_bytes)
        return self._logits

    def with_confidence(self, hidden_weights: np.ndarray, token_biases: np.ndarray) -> NativeHeads:
        """Return both heads for C. The result is valid as long as this object and the two arrays live."""
        self.logits(np.zeros_like(self._logits), 0)  # The first call allocates the matmul's scratch memory.
        markov = ctypes.cast(self._panels.native.dspark_step_markov, ctypes.c_void_p)
        addresses = ctypes.addressof(self._table), ctypes.addressof(self._matmul_args), self._matmul_args.y
        sizes = self._panels.instruction_set_id, self._threads, len(hidden_weights), *self._padded_shape
        return NativeHeads(markov, *addresses, address_of(hidden_weights), address_of(token_biases), *sizes)


def _fold_confidence_head(
    config: DrafterConfig, stored: Mapping[str, StoredTensor]
) -> tuple[np.ndarray, np.ndarray] | None:
    """Return the confidence head's weights for the hidden state, and its precomputed bias for each previous token."""
    if not all(name in stored for name in _CONFIDENCE_TENSOR_NAMES):
        return None
    weight, bias = (as_floats(stored[name]).reshape(-1) for name in _CONFIDENCE_TENSOR_NAMES)
    hidden_weights, markov_weights = np.split(weight, [config.hidden_size])
    if len(markov_weights):
        token_biases = as_floats(stored[_MARKOV_IN]) @ markov_weights
    else:
        token_biases = np.zeros(config.vocab_size, np.float32)
    # In float64 it does not matter that C and numpy add in different orders.
    return hidden_weights.astype(np.float64), token_biases + bias[0]


class PackedContexts:
    """The drafter's KV cache, with `length` positions for each slot.

    New taps are buffered until `blocks` or `catch_up`, as far as they fit. One pass then computes the KV entries of all
    requests, and reads its weights only once.
    """

    def __init__(self, drafter: PackedDrafter, cache: BlockCache, length: int) -> None:
        self._drafter = drafter
        self._cache = cache
        self._length = length
        rows = cache.slots * (drafter.config.block_rows + 1) + BUFFERED_PROMPT_ROWS
        self._taps = np.empty((rows, drafter.config.tap_width), np.uint16)
        self._pending: dict[int, tuple[int, int, int]] = {}
        """The (slot, first position, count) of each slot's buffered taps."""
        self._pending_rows = 0

    def extend(self, slot: int, first: int, taps: np.ndarray) -> None:
        """Add the taps of the positions from `first` on. Raises ValueError if they do not fit the slot."""
        tail = self._drafter.config.sliding_window
        if tail is not None and first >= 0 and len(taps) > tail:  # no block will attend to the earlier ones
            first += len(taps) - tail
            taps = taps[-tail:]
        step = self._cache.max_extension
        for start in range(0, len(taps) or 1, step):
            self._add(slot, first + start, taps[start : start + step])

    def _add(self, slot: int, first: int, taps: np.ndarray) -> None:
        count = len(taps)
        if slot in self._pending or self._pending_rows + count > len(self._taps):
            self.catch_up()
        buffer = self._taps[self._pending_rows : self._pending_rows + count]
        is_in_bounds = 0 <= slot < self._cache.slots and 0 <= first < first + count <= self._length
        if is_in_bounds and (taps.shape, taps.dtype) == (buffer.shape, buffer.dtype):
            buffer[:] = taps
            self._pending[slot] = (slot, first, count)
            self._pending_rows += count
        else:  # a long prompt, or invalid taps, whose error must not fail the other requests
            self._drafter.extend(self._cache, [(slot, first, count)], taps)

    def blocks(
        self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]
    ) -> list[tuple[np.ndarray, np.ndarray]]:
        """Compute the waiting KV entries, and then the blocks as in `PackedDrafter.blocks`."""
        self.catch_up()
        return self._drafter.blocks(self._cache, places, depths)

    def free(self, slot: int) -> None:
        """Return the slot's memory to the system."""
        self.catch_up()
        self._cache.free_slot(slot)

    def catch_up(self) -> None:
        """Compute the KV entries of the buffered taps."""
        if self._pending:
            self._drafter.extend(self._cache, list(self._pending.values()), self._taps[: self._pending_rows])
            self._pending = {}
            self._pending_rows = 0


def _mark_for_q8(name: str, tensor: StoredTensor) -> StoredTensor:
    """Mark a matrix for quantisation to Q8_0.

    The target's embedding keeps its stored format. So does a matrix that is quantised already, which would only grow.
    """
    if len(tensor.shape) != 2 or name == EMBED or not is_stored_as_floats(tensor):
        return tensor
    return replace(tensor, packed_kind=int(gguf.GGMLQuantizationType.Q8_0))
