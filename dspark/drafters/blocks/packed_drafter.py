"""The drafter in native passes: context rows, the block and its base logits, and the Markov head's part of each draft.

It takes the place of torch's `DrafterNetwork` on CPUs. The matrices of the checkpoint become 8-bit codes while they are
loaded; what is drafted is drawn from the rows that travel, so this moves acceptance a little and no text at all.
"""

from __future__ import annotations

import ctypes
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate

import gguf
import numpy as np

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import check_drafter
from dspark.models.engines.packed import network as packed_network
from dspark.models.engines.packed.assembly import Names
from dspark.models.engines.packed.cache import PackedCache
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.weights import Buffer
from dspark.models.engines.shares import Share
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.segments import Segment
from dspark.models.shapes import EMBED
from dspark.native import step_library
from dspark.native.kernels import address_of
from dspark.native.step_library import BLOCK, PANEL_COLUMNS, padded

_MARKOV_IN = "markov_head.markov_w1.weight"
_MARKOV_OUT = "markov_head.markov_w2.weight"
_CONFIDENCE = ("confidence_head.proj.weight", "confidence_head.proj.bias")
_NARROW = frozenset({"q", "k", "v", "out", "gate", "up", "down", "head"})
WAITING_PROMPT_ROWS = 256
"""The capacity for one chunk of a prompt's taps, in addition to a round's taps of every request."""


def is_supported(config: DrafterConfig, max_positions: int | None = None) -> bool:
    """Whether the native passes have code for this drafter, and this machine has the library."""
    positions = max_positions or config.max_context
    if config.window_slides:
        positions += config.block_rows
    return (
        packed_network.is_supported(config.decoder)
        and not (config.markov_rank % BLOCK or config.tap_width % BLOCK)
        and config.qwen_arithmetic
        and config.markov_head == "vanilla"
        and len(config.causal) in (0, config.layers)
        and all(window >= positions for window in config.windows if window)
    )


class NativeHeads(ctypes.Structure):
    """`Heads` of native/chain.c."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("markov", "table", "product", "logits", "of_hidden", "by_token")),
        *((name, ctypes.c_int64) for name in ("instructions", "threads", "hidden", "padded_vocab")),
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
        share: Share | None = None,
    ) -> None:
        check_drafter(config, stored, embedding=True)
        if share is not None:
            config = share.sizes(config)
            stored = share.packed(stored)
        self.config = config
        packed = {name: _in_bytes(name, tensor) for name, tensor in stored.items() if name not in _CONFIDENCE}
        self._network = PackedNetwork(
            config.decoder,
            packed,
            Names("layers.", EMBED, "norm.weight", "lm_head.weight"),
            positions=(max_positions or config.max_context) + config.block_rows,
            whole_block=not config.causal,
            narrow=_NARROW,
            instructions=instructions,
            share=share,
        )
        self._taps_to_hidden = self._network.panels.matrix("fc.weight")
        self._hidden_norm = self._network.vector("hidden_norm.weight")
        self._markov = _MarkovHead(self._network) if config.markov_rank else None
        self._confidence = _confidence_parts(config, stored)
        self.native_heads = (
            self._markov.with_confidence(*self._confidence) if self._markov and self._confidence else None
        )
        self._network.forget_file()

    def new_contexts(self, slots: int, length: int) -> PackedContexts:
        """Allocate the KV cache for `slots` contexts of `length` tokens."""
        columns = PANEL_COLUMNS[self._network.panels.code]
        cache = PackedCache(self.config.decoder, slots, length + self.config.block_rows, columns=columns)
        return PackedContexts(self, cache, min(length, self._network.positions))

    def extend(self, cache: PackedCache, places: Sequence[tuple[int, int, int]], taps: np.ndarray) -> None:
        """Context rows at places (slot, first position, count): taps [rows, taps * d] in bf16, as uint16."""
        self._network.extend(cache, places, taps, self._taps_to_hidden, self._hidden_norm)

    def blocks(
        self, cache: PackedCache, places: Sequence[tuple[int, int, int]], depths: Sequence[int]
    ) -> list[tuple[np.ndarray, np.ndarray]]:
        """Base logits [depth, draft vocabulary] and hidden rows [depth, d] of one block per place.

        A place is a slot, where its context ends, and the anchor, which stands there.
        """
        size = self.config.block_rows
        first = self.config.first_row
        mask = self.config.mask_token_id
        segments = [Segment(slot, end, [anchor] + [mask] * (size - 1)) for slot, end, anchor in places]
        wanted = [index * size + first + row for index, depth in enumerate(depths) for row in range(depth)]
        found = self._network.run(cache, segments, logit_rows=wanted)
        parts = [slice(end - depth, end) for end, depth in zip(accumulate(depths), depths, strict=True)]
        return [(found.logits[part], found.hidden[part]) for part in parts]

    def draft_logits(
        self, block: tuple[np.ndarray, np.ndarray], previous: Sequence[int], best: int = 0, also: int = -1
    ) -> np.ndarray:
        """Logits of the draft after the anchor and drafts `previous`: its base logits with the Markov head's bias."""
        base: np.ndarray = block[0][len(previous) - 1]
        if self._markov is None:
            return base.copy()  # the caller writes to it
        return self._markov.logits(base, previous[-1])

    def confidence_logit(self, hidden: np.ndarray, previous: int) -> float | None:
        """Logit of the confidence that the draft at this hidden row is accepted; None without a confidence head."""
        if self._confidence is None:
            return None
        weight, by_token = self._confidence
        return float(hidden.dot(weight)) + float(by_token.item(previous))


class _MarkovHead:
    """base + W2 . W1[previous] in one native call, in memory that stays."""

    def __init__(self, network: PackedNetwork) -> None:
        self._panels = network.panels
        self._threads = network.threads
        self._table = self._panels.matrix(_MARKOV_IN)
        weight = self._panels.matrix(_MARKOV_OUT, narrow=True)
        self._row = Buffer(np.float32)
        self._scratch = Buffer(np.uint8)
        out = Buffer(np.float32)
        self._row.take(weight.inputs)
        self._logits = out.take(padded(weight.outputs))[: weight.outputs]
        self._whole_panels = (padded(weight.outputs),)
        self._work = step_library.Product(weight, self._row.address, out.address, out.address, rows=1)

    def logits(self, base: np.ndarray, previous: int) -> np.ndarray:
        if not 0 <= previous < self._table.outputs:
            raise ValueError("a token id is outside the vocabulary")
        if base.shape == self._whole_panels and base.dtype == np.float32 and base.flags.carray:
            base_at = address_of(base)  # a copy would draw every thread's share to this core
        else:
            self._logits[:] = base
            base_at = self._work.y
        # The threads are still awake from the previous call, and each finds its share of W2 in its core's cache.
        markov = self._panels.native.dspark_step_markov
        code = self._panels.code
        while needed := markov(code, self._table, previous, base_at, self._work, self._threads):
            self._scratch.lend(self._work, needed)
        return self._logits

    def with_confidence(self, of_hidden: np.ndarray, by_token: np.ndarray) -> NativeHeads:
        """Return both heads for C. The result is valid as long as this object and the two arrays live."""
        self.logits(np.zeros_like(self._logits), 0)  # the first call gives the product its scratch
        markov = ctypes.cast(self._panels.native.dspark_step_markov, ctypes.c_void_p)
        addresses = ctypes.addressof(self._table), ctypes.addressof(self._work), self._work.y
        sizes = self._panels.code, self._threads, len(of_hidden), *self._whole_panels
        return NativeHeads(markov, *addresses, address_of(of_hidden), address_of(by_token), *sizes)


def _confidence_parts(
    config: DrafterConfig, stored: Mapping[str, StoredTensor]
) -> tuple[np.ndarray, np.ndarray] | None:
    """The confidence head's weights for a hidden row, and what it adds to that for each previous token."""
    if not all(name in stored for name in _CONFIDENCE):
        return None
    weight, bias = (as_floats(stored[name]).reshape(-1) for name in _CONFIDENCE)
    of_hidden, of_markov = np.split(weight, [config.hidden_size])
    by_token = as_floats(stored[_MARKOV_IN]) @ of_markov if len(of_markov) else np.zeros(config.vocab_size, np.float32)
    return of_hidden.astype(np.float64), by_token + bias[0]  # in doubles, C and numpy may add in any order


class PackedContexts:
    """The drafter with the memory of its contexts, of `length` positions each.

    New taps wait in a buffer for `blocks` or `catch_up`, as far as they fit. The weights that turn taps into keys
    and values are then read once for all requests.
    """

    def __init__(self, drafter: PackedDrafter, cache: PackedCache, length: int) -> None:
        self._drafter = drafter
        self._cache = cache
        self._length = length
        rows = cache.slots * (drafter.config.block_rows + 1) + WAITING_PROMPT_ROWS
        self._taps = np.empty((rows, drafter.config.tap_width), np.uint16)
        self._waiting: dict[int, tuple[int, int, int]] = {}
        self._rows = 0

    def extend(self, slot: int, first: int, taps: np.ndarray) -> None:
        """Context rows at positions first, first + 1, ... Raises ValueError for those that do not fit."""
        count = len(taps)
        if slot in self._waiting or self._rows + count > len(self._taps):
            self.catch_up()
        buffer = self._taps[self._rows : self._rows + count]
        inside = 0 <= slot < self._cache.slots and 0 <= first < first + count <= self._length
        if inside and (taps.shape, taps.dtype) == (buffer.shape, buffer.dtype):
            buffer[:] = taps
            self._waiting[slot] = (slot, first, count)
            self._rows += count
        else:  # a long prompt; or rows that are refused, which must not fail those of other requests
            self._drafter.extend(self._cache, [(slot, first, count)], taps)

    def blocks(
        self, places: Sequence[tuple[int, int, int]], depths: Sequence[int]
    ) -> list[tuple[np.ndarray, np.ndarray]]:
        """Compute the waiting KV entries, and then the blocks as in `PackedDrafter.blocks`."""
        self.catch_up()
        return self._drafter.blocks(self._cache, places, depths)

    def free(self, slot: int) -> None:
        """Give its memory back to the system."""
        self.catch_up()
        self._cache.free_slot(slot)

    def catch_up(self) -> None:
        """Compute the KV entries of the buffered taps."""
        if self._waiting:
            self._drafter.extend(self._cache, list(self._waiting.values()), self._taps[: self._rows])
            self._waiting = {}
            self._rows = 0


def _in_bytes(name: str, tensor: StoredTensor) -> StoredTensor:
    """A matrix to be packed in 8 bits; the target's embedding as its file has it."""
    is_matrix = len(tensor.shape) == 2 and name != EMBED
    return replace(tensor, packed_kind=int(gguf.GGMLQuantizationType.Q8_0)) if is_matrix else tensor
