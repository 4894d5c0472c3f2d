"""A `llama_context`: one KV cache, and the forward passes that use it.

The terms are llama.cpp's. A cell is the KV entry of one position, and a sequence is the set of cells of one text.
Several sequences can share a cell.

Logits and taps are views of the library's memory, valid until the next forward pass.
"""

import ctypes
import re
import weakref
from collections.abc import Iterable, Sequence
from ctypes import POINTER, c_int32, c_size_t, c_uint8, c_uint32, c_void_p
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.errors import DeviceFailedError
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import messages
from dspark.models.engines.llama_cpp.library.binding import bind, bind_short_call, load_api
from dspark.models.engines.llama_cpp.library.model import LlamaWeights
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES, FLASH_ATTENTION
from dspark.models.saved import allocate
from dspark.models.segments import FINAL_NORM

MAX_SEQUENCES = 256

# Return values of `llama_process`.
_CACHE_FULL = 1
_NO_MEMORY = -2

_IO_MAGIC = 0xAF143CD8
"""The first word of a saved sequence (`io_magic` in llama-context.cpp)."""
_DENSE_FALLBACK = "running DENSE attention"
"""What llama.cpp logs when it falls back to dense attention for a model that was trained with sparse attention."""
_HEADER_WORDS = 4
"""The 32-bit words that a saved sequence begins with: `_IO_MAGIC`, its id, and the numbers of streams and cells."""


class TokenSpan(NamedTuple):
    """Consecutive tokens of one sequence, from position `start` on."""

    sequence: int
    start: int
    tokens: Sequence[int]
    outputs: Sequence[int] = ()
    """The indices into `tokens` for which to compute logits, in ascending order."""


class ImageInput(NamedTuple):
    """The inputs that take the place of a `TokenSpan`'s tokens and positions."""

    embeddings: NDArray[np.float32]
    positions: NDArray[np.int32]
    """An array of shape [tokens, 4]. Without M-RoPE only the first column counts."""


class LlamaEmbd(ctypes.Structure):
    _fields_ = (("data", c_void_p), ("rows", c_size_t), ("width", c_size_t))


class LlamaContext:
    """A KV cache of `cells` positions, which all sequences share. It is not thread-safe.

    If the model `needs_separate_sequences`, each sequence has `cells` positions to itself instead.

    Args:
        sequences: the number of sequences to declare. A sequence with a higher id can hold cells, but runs no pass.
        max_tokens: the maximum number of tokens in one `run`.
        max_outputs: the maximum number of tokens with logits in one `run`.
        snapshots: how many earlier states a recurrent model keeps for rolling back drafts.
        pin_windows: keep the cells that have left a sliding window, which a rollback or a cached prefix needs.
            llama.cpp overwrites them unless two sequences share them, so each sequence gets a second, its twin.
        window_only: give sliding-window layers only one window of cells for each sequence, plus one micro-batch.
        moe_cache_bytes: the VRAM in which to cache experts that stay on the host.
        fields: further fields of `llama_context_params`.

    Raises:
        ModelConfigError: llama.cpp cannot create the context.
    """

    def __init__(
        self,
        model: LlamaWeights,
        sequences: int,
        cells: int,
        *,
        max_tokens: int,
        max_outputs: int,
        snapshots: int = 0,
        pin_windows: bool = False,
        window_only: bool = False,
        moe_cache_bytes: int = 0,
        **fields: Any,
    ) -> None:
        api = load_api()
        setup = model.setup
        self._model = model
        self.has_mrope = model.has_mrope
        self.has_bidirectional_images = setup.has_bidirectional_images
        self._sequence_offsets = (0, sequences) if pin_windows else (0,)  # of a sequence's id, and of its twin's

        params = api.llama_context_default_params()
        params.n_seq_max = sequences * len(self._sequence_offsets)
        self.max_tokens = max(max_tokens, params.n_seq_max)
        self.max_outputs = max(min(max_outputs, max_tokens), params.n_seq_max)
        params.n_ctx = max(cells, self.max_tokens) * (params.n_seq_max if model.needs_separate_sequences else 1)
        params.n_batch = self.max_tokens
        params.n_outputs_max = self.max_outputs
        params.n_threads = params.n_threads_batch = setup.threads
        params.type_k = CACHE_TYPES[setup.key_type]
        params.type_v = CACHE_TYPES[setup.value_type]
        params.flash_attn_type = FLASH_ATTENTION[setup.flash_attention]
        params.n_rs_seq = snapshots
        params.kv_unified = not model.needs_separate_sequences
        params.swa_full = not window_only
        params.no_perf = True
        params.n_ubatch = setup.micro_batch_tokens
        params.moe_cache_size = moe_cache_bytes
        for name, value in fields.items():
            setattr(params, name, value)

        with messages.defer_interrupt(), messages.capture_log() as self.init_log:
            self._handle = api.llama_init_from_model(model.handle, params)
            if not self._handle:
                raise ModelConfigError(self.init_log.reason().rpartition("the context: ")[2])
        self._memory = api.llama_get_memory(self._handle)
        self._batch = api.llama_batch_ext_init(self._handle)
        weakref.finalize(self, _free_context, self._handle, self._batch, model)
        attach_thread_pool = bind("llama_attach_threadpool", None, c_void_p, c_void_p, c_void_p)
        attach_thread_pool(self._handle, model.thread_pool, model.thread_pool)
        if setup.flash_attention == "auto" and any(_DENSE_FALLBACK in line for _, line in self.init_log):
            raise ModelConfigError("its sparse attention needs flash attention, which this device lacks")
        self._declared_sequences: int = params.n_seq_max
        self.cells: int = api.llama_n_ctx(self._handle)
        self.uses_long_rope = 0 < setup.short_context < self.cells
        self.snapshots: int = api.llama_n_rs_seq(self._handle)
        self.is_causal = bool(self._memory and api.llama_get_causal_attn(self._handle))
        self._taps: tuple[int, ...] = ()
        self.taps_only_outputs = False
        """Whether only the tokens with logits get a tap, which lets llama.cpp skip layers for the others.

        Set it before the first `set_taps`, which must then ask for `FINAL_NORM` alone.
        """

    def set_taps(self, layers: Iterable[int]) -> None:
        """Choose the taps that later passes give. A tap that the architecture lacks aborts the process."""
        tap_layers = tuple(layers)
        if tap_layers != self._taps:
            for layer in set(tap_layers) ^ set(self._taps):
                if layer == FINAL_NORM:
                    load_api().llama_set_embeddings_nextn(self._handle, layer in tap_layers, self.taps_only_outputs)
                else:  # a layer's output is the next one's input
                    load_api().llama_set_embeddings_layer_inp(self._handle, layer + 1, layer in tap_layers)
            self._taps = tap_layers

    def run(self, spans: Sequence[TokenSpan]) -> None:
        """Run one forward pass.

        Raises:
            ValueError: llama.cpp refuses a token. The pass has not begun.
            MemoryError: the KV cache is full, or the device is out of memory.
            DeviceFailedError: the pass has failed for another reason.
            GroupBrokenError: an RPC server is lost.
        """
        batch = self._batch
        position = c_int32()  # the loop below assigns its value, and the library reads it by pointer
        add_token = bind_short_call("llama_batch_ext_add_token")
        set_position = bind_short_call("llama_batch_ext_set_pos")
        add_sequence = bind_short_call("llama_batch_ext_add_seq")
        request_logits = bind_short_call("llama_batch_ext_set_output_logits")
        bind_short_call("llama_batch_ext_clear")(batch)
        first_index = 0
        twin_offset = self._sequence_offsets[-1]
        for sequence, start, tokens, outputs in spans:
            for position.value, token in enumerate(tokens, start):
                index = add_token(batch, sequence, token)
                if index < 0:
                    refused_index = first_index + position.value - start
                    raise ValueError(f"llama.cpp refuses token {token} at index {refused_index} of the batch")
                if twin_offset:
                    add_sequence(batch, index, sequence + twin_offset)
                set_position(batch, index, position)
            for index in outputs:
                request_logits(batch, first_index + index, True)
            first_index += len(tokens)
        self._process(load_api().LLAMA_PROCESS_TYPE_DECODE)

    def run_image(self, span: TokenSpan, image: ImageInput) -> None:
        """Run one forward pass over image tokens. It raises the same errors as `run`.

        The direction of attention holds for a whole pass, so an image shares its pass with nothing else.
        """
        api = load_api()
        batch = self._batch
        if self.has_bidirectional_images and len(span.tokens) > api.llama_n_ubatch(self._handle):  # it would abort
            raise ValueError(f"an image of {len(span.tokens)} tokens does not fit one micro-batch")
        add_embedding = bind("llama_batch_ext_add_embd", c_int32, c_void_p, c_int32, LlamaEmbd)
        bind_short_call("llama_batch_ext_clear")(batch)
        for row, position in zip(np.ascontiguousarray(image.embeddings, np.float32), image.positions, strict=True):
            index = add_embedding(batch, span.sequence, LlamaEmbd(row.ctypes.data, 1, len(row)))
            if index < 0:
                raise ValueError(f"llama.cpp refuses an image token with {len(row)} values")
            for offset in self._sequence_offsets[1:]:
                bind_short_call("llama_batch_ext_add_seq")(batch, index, span.sequence + offset)
            bind_short_call("llama_batch_ext_set_pos")(batch, index, position.ctypes.data_as(POINTER(c_int32)))
        for index in span.outputs:
            bind_short_call("llama_batch_ext_set_output_logits")(batch, index, True)
        api.llama_set_causal_attn(self._handle, not self.has_bidirectional_images)
        try:
            self._process(api.LLAMA_PROCESS_TYPE_DECODE)
        finally:
            api.llama_set_causal_attn(self._handle, True)

    def _process(self, process_type: int) -> None:
        """Compute the batch that has been built, and wait for the result."""
        with messages.capture_log() as log:
            status = load_api().llama_process(self._handle, process_type, self._batch)
            if status == _CACHE_FULL:
                raise MemoryError(f"llama.cpp's KV cache is full: {log.reason()}")
            if status == _NO_MEMORY:
                raise MemoryError(f"llama.cpp is out of memory: {log.reason()}")
            if status:
                raise DeviceFailedError(f"a pass of llama.cpp has failed with status {status} ({log.reason()})")
        if self._model.on_gpu:
            load_api().llama_synchronize(self._handle)
            self._model.check()

    def logits(self, outputs: int) -> NDArray[np.float32]:
        """Return the logits of the last pass, as a view of shape [outputs, vocab]."""
        if not outputs:
            return np.empty((0, self._model.vocab_size), np.float32)
        pointer = bind_short_call("llama_get_logits")(self._handle)
        return np.asarray(_FloatView(self, pointer, (outputs, self._model.vocab_size)))

    def read_tap(self, layer: int, token_count: int) -> NDArray[np.float32]:
        """Return one layer's tap from the last pass, as a view of shape [token_count, tap width]."""
        if layer == FINAL_NORM:
            pointer = bind_short_call("llama_get_embeddings_nextn")(self._handle)
        else:
            pointer = bind_short_call("llama_get_embeddings_layer_inp")(self._handle, layer + 1)
        return np.asarray(_FloatView(self, pointer, (token_count, self.tap_width(layer))))

    def tap_width(self, layer: int) -> int:
        """Return the number of values in one token's tap of this layer."""
        return self._model.state_size if layer == FINAL_NORM else self._model.hidden_size

    def truncate(self, sequence: int, length: int = 0) -> bool:
        """Keep only the first `length` positions of a sequence.

        Return False, and change nothing, if a recurrent state cannot be rolled back that far.
        """
        remove = bind_short_call("llama_memory_seq_rm")
        return all(remove(self._memory, sequence + offset, length, -1) for offset in self._sequence_offsets)

    def share(self, source: int, sequence: int, start: int = 0, end: int = -1) -> None:
        """Add the cells [start, end) of `source` to `sequence`, without copying them. The default is all cells.

        A recurrent state is shared too, whatever its position is.
        """
        for offset in self._sequence_offsets:
            bind_short_call("llama_memory_seq_cp")(self._memory, source, sequence + offset, start, end)

    def save(self, sequence: int, *, state_only: bool = False) -> NDArray[np.uint8]:
        """Serialise a sequence's cells that are within their windows, and its recurrent state.

        With `state_only`, the layers with full attention are left out. Raises MemoryError.
        """
        saved = allocate(bind_short_call("llama_state_seq_get_size_ext")(self._handle, sequence, state_only))
        self._transfer(load_api().llama_state_seq_get_data_ext, saved, sequence, state_only)
        return saved

    def save_undeclared(self, sequence: int, cells: int, *, state_only: bool = False) -> NDArray[np.uint8]:
        """Serialise a sequence as `save` does, even if its id is beyond the declared ids.

        The sequence has at most `cells` cells, either in sliding-window layers or in the others, and the model must
        not have M-RoPE. For an undeclared sequence, llama.cpp writes each cell as (position, 0 owners), which it
        would refuse to read back. This method rewrites those entries as (position, 1 owner, sequence).
        """
        if sequence < self._declared_sequences:
            return self.save(sequence, state_only=state_only)
        # Each entry grows by one word. Padding at the front lets the keys and values stay where they are written.
        padding_bytes = 4 * cells
        state_bytes = bind_short_call("llama_state_seq_get_size_ext")(self._handle, sequence, state_only)
        saved = allocate(padding_bytes + state_bytes)
        self._transfer(load_api().llama_state_seq_get_data_ext, saved[padding_bytes:], sequence, state_only)
        words = np.frombuffer(saved, np.int32, len(saved) // 4)
        cell_count = int(words[cells + _HEADER_WORDS - 1])
        original_words = words[cells : cells + _HEADER_WORDS + 2 * cell_count].copy()

        unused_words = cells - cell_count
        rewritten_words = words[unused_words:]
        rewritten_words[:_HEADER_WORDS] = original_words[:_HEADER_WORDS]
        entries = rewritten_words[_HEADER_WORDS : _HEADER_WORDS + 3 * cell_count].reshape(cell_count, 3)
        entries[:, 0] = original_words[_HEADER_WORDS::2]
        entries[:, 1:] = (1, sequence)
        return saved[4 * unused_words :]

    def forget_before(self, sequence: int, position: int) -> None:
        """Remove a sequence's cells before `position`."""
        bind_short_call("llama_memory_seq_rm")(self._memory, sequence, 0, position)

    def forget_window(self, sequence: int) -> None:
        """Remove a sequence's cells in the sliding-window layers, and keep its cells in the other layers."""
        self._restore_invalid_state(sequence, state_only=True)

    def forget_undeclared(self, sequence: int) -> None:
        """Empty an undeclared sequence of a cache with an indexer and a recurrent state, which `truncate` refuses."""
        self._restore_invalid_state(sequence, state_only=False)

    def _restore_invalid_state(self, sequence: int, *, state_only: bool) -> None:
        """Restore a state that claims too many cells.

        When llama.cpp refuses a state, it removes the cells that the state would have replaced. No other call removes
        exactly those.
        """
        invalid_state = (c_uint8 * 16).from_buffer((c_uint32 * 4)(_IO_MAGIC, sequence, 1, 1 << 31))
        with messages.capture_log() as log:
            bind_short_call("llama_state_seq_set_data_ext")(
                self._handle, invalid_state, len(invalid_state), sequence, state_only
            )
            log.clear()

    def restore(self, saved: NDArray[np.uint8], sequence: int, *, state_only: bool = False) -> None:
        """Replace the contents of a sequence with what `save` returned.

        Raises MemoryError, or ValueError if another model saved the bytes.
        """
        self._transfer(load_api().llama_state_seq_set_data_ext, saved, sequence, state_only)

    def _transfer(self, call: Any, data: NDArray[np.uint8], sequence: int, state_only: bool) -> None:
        """Call llama.cpp's function that saves or restores a sequence, and turn its failure into an exception."""
        with messages.capture_log() as log:
            if not call(self._handle, data.ctypes.data_as(POINTER(c_uint8)), len(data), sequence, state_only):
                is_full = re.search("available cells|not enough cells|alloc", log.reason())
                error_type = MemoryError if is_full else ValueError
                raise error_type(f"llama.cpp cannot save or restore the KV cache of a sequence: {log.reason()}")
        self._model.check()


def _free_context(handle: Any, batch: Any, _: LlamaWeights) -> None:
    """Free a context and its batch. The unused last argument keeps the weights alive until then."""
    load_api().llama_batch_ext_free(batch)
    load_api().llama_free(handle)


class _FloatView:
    """An adapter that shows a context's float buffer to numpy. An array made from it keeps the context alive."""

    def __init__(self, owner: LlamaContext, pointer: Any, shape: tuple[int, int]) -> None:
        self._owner = owner
        address = ctypes.addressof(pointer.contents)
        self.__array_interface__ = {"version": 3, "typestr": "<f4", "data": (address, False), "shape": shape}
