"""All calls into llama.cpp, through one release of its binding. Importing this module loads neither.

Structures are passed by value and change between releases, so that another one would fail silently.
"""

from __future__ import annotations

import copy
import ctypes
import faulthandler
import importlib.util
import os
import re
import weakref
from collections.abc import Callable, Iterable, Sequence
from contextlib import nullcontext, suppress
from ctypes import POINTER, c_bool, c_char_p, c_int, c_int32, c_size_t, c_uint8, c_uint32, c_void_p
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark import system
from dspark.errors import DeviceFailedError
from dspark.models.config import RING_ROWS, ModelConfigError
from dspark.models.engines.device import RPC, Device
from dspark.models.engines.llama_cpp import messages
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import CACHE_TYPES, FLASH_ATTENTION, MOST_DEVICES, Setup
from dspark.models.saved import fresh
from dspark.models.segments import FINAL_NORM
from dspark.process import huge_pages

PINNED = "0.3.38"
SWITCH = "DSPARK_LLAMA_CPP"
MOST_SEQUENCES = 256
UNKNOWN, UNUSED, CONTROL, USER_DEFINED, STRIPS_LEFT, STRIPS_RIGHT = 1, 2, 8, 16, 128, 256
"""Attributes of a token."""
_KINDS = ("cpu", "gpu", "igpu", "accel", "meta")
_CACHE_FULL = 1
_NO_MEMORY = -2
_STATE_MARK = 0xAF143CD8
_remote_devices: set[int] = set()


def obstacle() -> str | None:
    """Why the library cannot be used, as far as that shows without loading it."""
    if os.environ.get(SWITCH) == "0":
        return f"{SWITCH}=0 switches llama.cpp off"
    spec = importlib.util.find_spec("llama_cpp")
    if spec is None or spec.origin is None:
        return "llama-cpp-python is not installed"
    stated = re.search(r'__version__ = "(.*)"', Path(spec.origin).read_text("utf-8"))
    if (release := stated[1] if stated else "of no release") != PINNED:
        return f"llama-cpp-python {release} is installed, and dspark works only with {PINNED}"
    return None


@cache
def _api() -> Any:
    """The binding. It is loaded late, because OpenMP reads its environment then. Raises ModelConfigError."""
    if reason := obstacle():
        raise ModelConfigError(reason)
    try:
        from llama_cpp import llama_cpp as api
    except (ImportError, OSError, RuntimeError, AttributeError) as error:
        raise ModelConfigError(f"llama-cpp-python does not load ({error}): install it again") from None
    api.dspark_callbacks = api.llama_log_callback(messages.relay), ctypes.CFUNCTYPE(None, c_char_p)(messages.aborted)
    api.llama_log_set(api.dspark_callbacks[0], None)
    # Its static destructors outlive the interpreter. Made first, this runs after all models have been freed.
    weakref.finalize(api, api.llama_log_set, api.llama_log_callback(), None)
    ctypes.CFUNCTYPE(c_void_p, c_void_p)(_export(api, "ggml_set_abort_callback"))(api.dspark_callbacks[1])
    if not faulthandler.is_enabled():  # a crash would else leave no word of where it happened
        with suppress(OSError, ValueError, RuntimeError, AttributeError):
            faulthandler.enable()
    with messages.deferred_interrupt():
        api.llama_backend_init()
    return api


def _export(api: Any, name: str) -> tuple[str, ctypes.CDLL]:
    """ggml's functions lie in libraries of their own."""
    return name, system.find_exporting_library(api._lib, name)


def _unbound(name: str, result: Any, *arguments: Any) -> Any:
    """A function that the binding leaves out."""
    return ctypes.CFUNCTYPE(result, *arguments)(_export(_api(), name))


@cache
def _quick(name: str) -> Any:
    """A short call. It keeps the interpreter lock, which a round could wait milliseconds to get back.

    But one that may wait for an RPC server lets go of it, since the thread that passes its requests on needs it.
    """
    bound = getattr(_api(), name)
    if _remote_devices and not name.startswith(("llama_batch", "llama_vocab", "llama_token")):
        return bound
    return ctypes.PYFUNCTYPE(bound.restype, *bound.argtypes)(_export(_api(), name))


def version() -> str:
    """Of the binding and of the library in it. Raises ModelConfigError."""
    return f"llama-cpp-python {PINNED}, llama.cpp {_api().llama_version().decode()}"


def instructions() -> str:
    """The features of the processor that its kernels use."""
    features = _api().llama_print_system_info().decode().rpartition("CPU :")[2]
    return " ".join(re.findall(r"(\w+) = [1-9]", features)).lower()


def devices() -> list[Device]:
    """All that this build can compute on. Raises ModelConfigError."""
    found = []
    for index in range(_unbound("ggml_backend_dev_count", c_size_t)()):
        handle = _unbound("ggml_backend_dev_get", c_void_p, c_size_t)(index)
        kind = _KINDS[_unbound("ggml_backend_dev_type", c_int, c_void_p)(handle)]
        name, description = (_text(f"ggml_backend_dev_{what}", handle) for what in ("name", "description"))
        backend = _text("ggml_backend_reg_name", _backend(handle))
        found.append(Device(name, description, kind, *_memory(handle), backend))
    return found


def _memory(device: int) -> tuple[int, int]:
    """Free bytes, and all."""
    free = c_size_t()
    total = c_size_t()
    _unbound("ggml_backend_dev_memory", None, c_void_p, POINTER(c_size_t), POINTER(c_size_t))(device, free, total)
    return free.value, total.value


def gpus() -> list[Device]:
    """Those that take layers. As in llama.cpp, integrated ones do only where there is no other."""
    found = devices()
    return [one for one in found if one.kind == "gpu"] or [one for one in found if one.kind == "igpu"]


def _text(function: str, handle: int) -> str:
    text: bytes = _unbound(function, c_char_p, c_void_p)(handle)
    return text.decode(errors="replace").strip()


def _backend(device: int) -> int:
    return int(_unbound("ggml_backend_dev_backend_reg", c_void_p, c_void_p)(device))


def _of_rpc(name: str, result: Any, *arguments: Any) -> Any:
    """A function of the RPC back end. Raises ModelConfigError."""
    if not (backend := _unbound("ggml_backend_reg_by_name", c_void_p, c_char_p)(b"RPC")):
        raise ModelConfigError("llama.cpp does not load its RPC back end: install it again")
    address = _unbound("ggml_backend_reg_get_proc_address", c_void_p, c_void_p, c_char_p)(backend, name.encode())
    return ctypes.CFUNCTYPE(result, *arguments)(address)


def _handle(device: Device) -> int | None:
    if device.backend != RPC:
        handle: int | None = _unbound("ggml_backend_dev_by_name", c_void_p, c_char_p)(device.name.encode())
        return handle
    conduit = servers.conduit(device.description)
    if device.name not in (names := [one.name for one in conduit.devices]):
        raise ModelConfigError(f"{conduit.title} has other devices than at the start: start this server again")
    if not (server := _of_rpc("ggml_backend_rpc_add_server", c_void_p, c_char_p)(conduit.endpoint.encode())):
        raise ModelConfigError(f"llama.cpp does not reach {conduit.title} through {conduit.endpoint}")
    handle = int(_unbound("ggml_backend_reg_dev_get", c_void_p, c_void_p, c_size_t)(server, names.index(device.name)))
    _remote_devices.add(handle)
    _quick.cache_clear()
    return handle


def serve_rpc(endpoint: str, on: Sequence[Device], threads: int) -> None:
    """Be an RPC server, with no cache of its own. It returns only if it cannot listen."""
    start = _of_rpc("ggml_backend_rpc_start_server", None, c_char_p, c_char_p, c_size_t, c_size_t, c_void_p)
    start(endpoint.encode(), None, threads, len(on), (c_void_p * len(on))(*map(_handle, on)))


def _load(
    path: Path, *, in_huge_pages: bool = False, show: Callable[[float], bool] | None = None, **fields: Any
) -> Any:
    """show: takes the share that is done, and says whether to go on."""
    params = _api().llama_model_default_params()
    before = huge_pages.large_allocations() if in_huge_pages else None

    def goes_on(share: float, _: object) -> bool:
        """It is called before each tensor is read: at first, the weights' memory is there and still untouched."""
        nonlocal before
        if before is not None:
            huge_pages.prefer(huge_pages.large_allocations() - before)
            before = None
        return (show is None or show(share)) and not interrupted.is_set()

    for name, value in {**fields, "progress_callback": _api().llama_progress_callback(goes_on)}.items():
        setattr(params, name, value)
    with messages.deferred_interrupt() as interrupted, messages.listening() as heard:
        if not (model := _api().llama_model_load_from_file(bytes(path), params)):
            reason = heard.reason().rpartition("error loading model: ")[2]
            raise ModelConfigError(f"llama.cpp cannot load {path} ({reason})")
    return model


class _TeamParams(ctypes.Structure):
    """ggml_threadpool_params."""

    _fields_ = (
        ("cpumask", c_bool * 512),
        ("n_threads", c_int),
        ("prio", c_int),
        ("poll", c_uint32),
        ("strict_cpu", c_bool),
        ("paused", c_bool),
    )


def _team(owner: object, threads: int) -> int:
    """Threads that last as long as their owner. Between passes they sleep: a worker may need their cores."""
    cpu = _backend(_unbound("ggml_backend_dev_by_type", c_void_p, c_int)(_KINDS.index("cpu")))
    address = _unbound("ggml_backend_reg_get_proc_address", c_void_p, c_void_p, c_char_p)
    make = ctypes.CFUNCTYPE(c_void_p, POINTER(_TeamParams))(address(cpu, b"ggml_threadpool_new"))
    team = int(make(_TeamParams(n_threads=threads, poll=0)))
    weakref.finalize(owner, ctypes.CFUNCTYPE(None, c_void_p)(address(cpu, b"ggml_threadpool_free")), team)
    return team


class Model:
    """A GGUF's weights. on: the GPUs that may take layers. hollow: check names and shapes, and read no weights.

    path: of a split file, the first part. in_huge_pages: read it, and map nothing. Raises ModelConfigError.
    state_size: of the hidden state that it gives to an MTP head, or to its own next pass as a drafter.
    """

    def __init__(
        self, path: Path, setup: Setup, on: Sequence[Device] = (), *, hollow: bool = False, in_huge_pages: bool = False
    ) -> None:
        api = _api()
        self.setup = setup
        self.on = on
        self.on_gpu = bool(on)
        self._conduits = [*dict.fromkeys(servers.conduit(one.description) for one in on if one.backend == RPC)]
        # The library keeps these pointers. Each list ends with a null.
        handles = (c_void_p * (len(on) + 1))(*map(_handle, on))
        shares = (ctypes.c_float * MOST_DEVICES)(*setup.tensor_split)
        layers = "|".join(map(str, range(min(setup.cpu_experts, 1024))))
        experts = ctypes.create_string_buffer(rf"blk\.({layers})\.ffn_(up|down|gate|gate_up)_(ch|)exps".encode())
        overrides = (c_void_p * 4)(ctypes.addressof(experts), _unbound("ggml_backend_cpu_buffer_type", c_void_p)())
        self._kept: object = handles, shares, experts, overrides
        with servers.loading(self._conduits) if self._conduits else nullcontext() as show:
            self.handle = _load(
                path,
                show=show,
                devices=ctypes.addressof(handles),
                n_gpu_layers=setup.gpu_layers if on else 0,
                tensor_split=shares,
                tensor_buft_overrides=ctypes.addressof(overrides) if on and layers else None,
                no_alloc=hollow,
                load_mtp=setup.with_head,
                load_mode=api.LLAMA_LOAD_MODE_NONE if hollow or in_huge_pages else api.LLAMA_LOAD_MODE_AUTO,
                in_huge_pages=in_huge_pages,
            )
            weakref.finalize(self, api.llama_model_free, self.handle)
            for handle in _remote_devices.intersection(handles):  # only an answer shows that all weights have arrived
                _memory(handle)
        self.team = _team(self, setup.threads)
        self.vocab_size: int = api.llama_vocab_n_tokens(api.llama_model_get_vocab(self.handle))
        self.hidden_size: int = api.llama_model_n_embd(self.handle)
        self.state_size: int = api.llama_model_n_embd_out(self.handle)
        self.layers: int = api.llama_model_n_layer(self.handle)
        self.max_context: int = api.llama_model_n_ctx_train(self.handle)
        self.window: int = api.llama_model_n_swa(self.handle)
        self.recurrent: bool = api.llama_model_is_recurrent(self.handle) or api.llama_model_is_hybrid(self.handle)
        self.has_plain_cells: bool = api.llama_model_rope_type(self.handle) <= api.LLAMA_ROPE_TYPE_NEOX
        self.continues_text = not (
            api.llama_model_has_encoder(self.handle) or api.llama_model_is_diffusion(self.handle)
        )

    def check(self) -> None:
        """Raises GroupBrokenError once an RPC server is lost: what llama.cpp gets from then on is blank."""
        for conduit in self._conduits:
            conduit.check()

    def with_cache_of(self, other: Setup) -> Model:
        """The same weights, for a context with other types of keys and values."""
        twin = copy.copy(self)
        twin.setup = replace(self.setup, key_type=other.key_type, value_type=other.value_type)
        twin._kept = self
        return twin

    def ends(self) -> list[tuple[int, str]]:
        """See `Vocabulary.ends`."""
        return _ends(_api().llama_model_get_vocab(self.handle))


class Rows(NamedTuple):
    """Tokens of one sequence from position `start` on. outputs: those of them to give logits of, ascending."""

    sequence: int
    start: int
    tokens: Sequence[int]
    outputs: Sequence[int] = ()


class Context:
    """One cache of `cells` positions for all sequences. Not thread-safe. Raises ModelConfigError.

    rows, outputs: the most in one `run`. snapshots: states of a recurrent model to keep for taking drafts back.
    pinned: llama.cpp overwrites positions that have left a sliding window, although a rollback or a prefix needs them,
    unless two sequences share them: so each sequence gets a twin. rings: layers with a window have cells only for a
    window of each sequence, and for `RING_ROWS`. Sequences beyond the stated ones can hold cells, but have no passes.
    fields: further ones of the library's parameters.
    """

    def __init__(
        self,
        model: Model,
        sequences: int,
        cells: int,
        *,
        rows: int,
        outputs: int,
        snapshots: int = 0,
        pinned: bool = False,
        rings: bool = False,
        **fields: Any,
    ) -> None:
        api = _api()
        setup = model.setup
        self._model = model
        self._offsets = (0, sequences) if pinned else (0,)
        params = api.llama_context_default_params()
        params.n_seq_max = sequences * len(self._offsets)
        self.rows = max(rows, params.n_seq_max)
        self.outputs = max(min(outputs, rows), params.n_seq_max)
        params.n_ctx = max(cells, self.rows)
        params.n_batch = self.rows
        params.n_outputs_max = self.outputs
        params.n_threads = params.n_threads_batch = setup.threads
        params.type_k = CACHE_TYPES[setup.key_type]
        params.type_v = CACHE_TYPES[setup.value_type]
        params.flash_attn_type = FLASH_ATTENTION[setup.flash_attention]
        params.n_rs_seq = snapshots
        params.kv_unified = True
        params.swa_full = not rings
        params.no_perf = True
        params.n_ubatch = RING_ROWS
        for name, value in fields.items():
            setattr(params, name, value)
        with messages.deferred_interrupt(), messages.listening() as self.heard:
            self._handle = api.llama_init_from_model(model.handle, params)
            if not self._handle:
                raise ModelConfigError(self.heard.reason().rpartition("the context: ")[2])
        self._memory, self._batch = api.llama_get_memory(self._handle), api.llama_batch_ext_init(self._handle)
        weakref.finalize(self, _free_context, self._handle, self._batch, model)
        _unbound("llama_attach_threadpool", None, c_void_p, c_void_p, c_void_p)(self._handle, model.team, model.team)
        self._sequences: int = params.n_seq_max
        self.cells: int = api.llama_n_ctx(self._handle)
        self.rotates_slowly = 0 < setup.short_context < self.cells
        self.snapshots: int = api.llama_n_rs_seq(self._handle)
        self.is_causal = bool(self._memory and api.llama_get_causal_attn(self._handle))
        self._taps: tuple[int, ...] = ()
        self.taps_only_outputs = False
        """Set before the first `tap`, which must be `FINAL_NORM` alone: only rows with logits have it, and the library
        may skip layers for the others."""

    def tap(self, layers: Iterable[int]) -> None:
        """Passes give these taps from now on. One that the architecture lacks aborts the process."""
        if (wanted := tuple(layers)) != self._taps:
            for layer in set(wanted) ^ set(self._taps):
                if layer == FINAL_NORM:
                    _api().llama_set_embeddings_nextn(self._handle, layer in wanted, self.taps_only_outputs)
                else:  # a layer's output is the next one's input
                    _api().llama_set_embeddings_layer_inp(self._handle, layer + 1, layer in wanted)
            self._taps = wanted

    def run(self, parts: Sequence[Rows]) -> None:
        """One pass. Raises ValueError before it begins, and else MemoryError, DeviceFailedError or as `check`."""
        batch = self._batch
        position = c_int32()
        add = _quick("llama_batch_ext_add_token")
        place = _quick("llama_batch_ext_set_pos")
        twin = _quick("llama_batch_ext_add_seq")
        output = _quick("llama_batch_ext_set_output_logits")
        _quick("llama_batch_ext_clear")(batch)
        first = 0
        offset = self._offsets[-1]
        for sequence, start, tokens, outputs in parts:
            for position.value, token in enumerate(tokens, start):
                if (row := add(batch, sequence, token)) < 0:
                    raise ValueError(f"llama.cpp takes no token {token} as row {first + position.value - start}")
                if offset:
                    twin(batch, row, sequence + offset)
                place(batch, row, position)
            for row in outputs:
                output(batch, first + row, True)
            first += len(tokens)
        self._process(_api().LLAMA_PROCESS_TYPE_DECODE)

    def _process(self, how: int) -> None:
        with messages.listening() as heard:
            status = _api().llama_process(self._handle, how, self._batch)
            if status in (_CACHE_FULL, _NO_MEMORY):
                what = "'s cache is full" if status == _CACHE_FULL else " is out of memory"
                raise MemoryError(f"llama.cpp{what}: {heard.reason()}")
            if status:
                raise DeviceFailedError(f"a pass of llama.cpp has failed with status {status} ({heard.reason()})")
        if self._model.on_gpu:
            _api().llama_synchronize(self._handle)
            self._model.check()

    def logits(self, outputs: int) -> NDArray[np.float32]:
        """Of the last pass, in the library's memory."""
        if not outputs:
            return np.empty((0, self._model.vocab_size), np.float32)
        return np.asarray(_Borrowed(self, _quick("llama_get_logits")(self._handle), (outputs, self._model.vocab_size)))

    def tapped(self, layer: int, rows: int) -> NDArray[np.float32]:
        """Of all rows of the last pass, in the library's memory."""
        if layer == FINAL_NORM:
            pointer = _quick("llama_get_embeddings_nextn")(self._handle)
        else:
            pointer = _quick("llama_get_embeddings_layer_inp")(self._handle, layer + 1)
        return np.asarray(_Borrowed(self, pointer, (rows, self.tap_width(layer))))

    def tap_width(self, layer: int) -> int:
        return self._model.state_size if layer == FINAL_NORM else self._model.hidden_size

    def cut(self, sequence: int, length: int = 0) -> bool:
        """Keep the first positions. False, with nothing changed, where a recurrent state cannot go back so far."""
        remove = _quick("llama_memory_seq_rm")
        return all(remove(self._memory, sequence + offset, length, -1) for offset in self._offsets)

    def share(self, source: int, sequence: int, start: int, end: int) -> None:
        """These positions become the sequence's too, without a copy. So does a recurrent state, wherever it stands."""
        for offset in self._offsets:
            _quick("llama_memory_seq_cp")(self._memory, source, sequence + offset, start, end)

    def save(self, sequence: int, *, state_only: bool = False) -> NDArray[np.uint8]:
        """Its positions within their windows, and its recurrent state. Raises MemoryError."""
        saved = fresh(_quick("llama_state_seq_get_size_ext")(self._handle, sequence, state_only))
        self._move(_api().llama_state_seq_get_data_ext, saved, sequence, state_only)
        return saved

    def save_unstated(self, sequence: int, cells: int, *, state_only: bool = False) -> NDArray[np.uint8]:
        """`save` for any sequence with at most so many plain cells, either in layers with a window or in the others.

        Of a sequence beyond the stated ones llama.cpp writes that a cell belongs to nobody, which it would not read.
        """
        if sequence < self._sequences:
            return self.save(sequence, state_only=state_only)
        saved = fresh(4 * cells + _quick("llama_state_seq_get_size_ext")(self._handle, sequence, state_only))
        self._move(_api().llama_state_seq_get_data_ext, saved[4 * cells :], sequence, state_only)
        words = np.frombuffer(saved, np.int32, len(saved) // 4)
        count = int(words[cells + 3])  # behind a mark, the sequence and the number of streams
        written = words[cells : cells + 4 + 2 * count].copy()
        words = words[cells - count :]
        words[:4], entries = written[:4], words[4 : 4 + 3 * count].reshape(count, 3)
        entries[:, 0] = written[4::2]
        entries[:, 1:] = (1, sequence)
        return saved[4 * (cells - count) :]

    def forget_before(self, sequence: int, position: int) -> None:
        _quick("llama_memory_seq_rm")(self._memory, sequence, 0, position)

    def forget_window(self, sequence: int) -> None:
        """Its cells in the layers with a window alone. No call does that, but a state that is refused leaves none."""
        too_many = (c_uint8 * 16).from_buffer((c_uint32 * 4)(_STATE_MARK, sequence, 1, 1 << 31))
        with messages.listening() as heard:
            _quick("llama_state_seq_set_data_ext")(self._handle, too_many, len(too_many), sequence, True)
            heard.clear()

    def restore(self, saved: NDArray[np.uint8], sequence: int, *, state_only: bool = False) -> None:
        """In place of what the sequence has. Raises MemoryError, or ValueError for what another model has saved."""
        self._move(_api().llama_state_seq_set_data_ext, saved, sequence, state_only)

    def _move(self, call: Any, data: NDArray[np.uint8], sequence: int, state_only: bool) -> None:
        with messages.listening() as heard:
            if not call(self._handle, data.ctypes.data_as(POINTER(c_uint8)), len(data), sequence, state_only):
                is_full = re.search("available cells|not enough cells|alloc", heard.reason())
                kind = MemoryError if is_full else ValueError
                raise kind(f"llama.cpp cannot move the cache of a text: {heard.reason()}")
        self._model.check()


class _Floats(ctypes.Structure):
    """llama_embd."""

    _fields_ = (("data", c_void_p), ("rows", c_size_t), ("width", c_size_t))


class DraftContext(Context):
    """Of a drafter, whose rows bring hidden states. target: whose embedding, last matrix or cache it may read.

    is_head: for the MTP head of a model, or an assistant, which give logits for only one row of a sequence.
    """

    def __init__(
        self,
        model: Model,
        sequences: int,
        cells: int,
        *,
        rows: int = RING_ROWS,
        is_head: bool = False,
        is_causal: bool = True,
        target: Context | None = None,
    ) -> None:
        fields: dict[str, Any] = {"ctx_type": int(is_head), "ctx_other": target._handle if target else None}
        super().__init__(model, sequences, cells, rows=rows, outputs=sequences if is_head else rows, **fields)
        self._target = target  # which has to outlive this
        _api().llama_set_embeddings_nextn(self._handle, True, True)
        _api().llama_set_causal_attn(self._handle, is_causal)
        attach = _export(_api(), f"llama_batch_ext_set_embd_{'state' if is_head else 'token'}")
        self._attach = ctypes.PYFUNCTYPE(c_bool, c_void_p, c_int32, _Floats)(attach)

    def run_with(self, parts: Sequence[Rows], states: NDArray[np.float32], *, encodes: bool = False) -> None:
        """`run` with a row of `states` for each token. A token below 0 stands for a row without one.

        encodes: through the drafter's encoder, which leaves the cache alone.
        """
        batch = self._batch
        states = np.ascontiguousarray(states, np.float32)
        row = 0
        position = (c_int32 * 4)()
        floats = _Floats(states.ctypes.data, 1, states.shape[1])
        add = _quick("llama_batch_ext_add_token")
        add_bare = _quick("llama_batch_ext_add")
        place = _quick("llama_batch_ext_set_pos")
        output = _quick("llama_batch_ext_set_output_logits")
        if len(states) != sum(len(part.tokens) for part in parts):
            raise ValueError(f"{len(states)} hidden states are not one for each row")
        _quick("llama_batch_ext_clear")(batch)
        for sequence, start, tokens, outputs in parts:
            for position[0], token in enumerate(tokens, start):
                added = add(batch, sequence, token) if token >= 0 else add_bare(batch, sequence)
                if added < 0 or not self._attach(batch, row, floats):
                    raise ValueError(f"llama.cpp takes no token {token} with {floats.width} values as row {row}")
                position[1] = position[2] = position[0]  # without a token, a row states all axes of M-RoPE
                place(batch, row, position)
                floats.data = floats.data + states.strides[0]
                row = row + 1
            for wanted in outputs:
                output(batch, row - len(tokens) + wanted, True)
        self._process(_api().LLAMA_PROCESS_TYPE_ENCODE if encodes else _api().LLAMA_PROCESS_TYPE_DECODE)

    def take_in(self, parts: Sequence[Rows], states: NDArray[np.float32]) -> None:
        """`run_with` for any number of rows, and without outputs."""
        rows = [(part.sequence, *row) for part in parts for row in enumerate(part.tokens, part.start)]
        for at in range(0, len(rows), self.rows):
            some = [Rows(sequence, position, (token,)) for sequence, position, token in rows[at : at + self.rows]]
            self.run_with(some, states[at : at + self.rows])

    def states(self, outputs: int) -> NDArray[np.float32]:
        """What the last pass gives beside its logits, in the library's memory."""
        return self.tapped(FINAL_NORM, outputs)

    def use_head(self, number: int) -> None:
        """Of a model that has one for each draft."""
        _quick("llama_set_nextn_layer_offset")(self._handle, number)


def _free_context(handle: Any, batch: Any, _: Model) -> None:
    """The last argument keeps the weights until now."""
    _api().llama_batch_ext_free(batch)
    _api().llama_free(handle)


class _Borrowed:
    """Floats of a context for numpy. An array of them keeps the context alive."""

    def __init__(self, owner: Context, pointer: Any, shape: tuple[int, int]) -> None:
        self._owner = owner
        address = ctypes.addressof(pointer.contents)
        self.__array_interface__ = {"version": 3, "typestr": "<f4", "data": (address, False), "shape": shape}


class Vocabulary:
    """A GGUF's tokenizer, without the weights. Safe to share between threads. Raises ModelConfigError.

    named: ids by the names that chat templates know. before, after: the ids that it puts around a text.
    """

    def __init__(self, path: Path) -> None:
        api = _api()
        model = _load(path, vocab_only=True, devices=ctypes.addressof(_NO_DEVICES))
        weakref.finalize(self, api.llama_model_free, model)
        vocab = self._handle = api.llama_model_get_vocab(model)
        if api.llama_vocab_type(vocab) == api.LLAMA_VOCAB_TYPE_NONE:
            raise ModelConfigError(f"{path} has no tokenizer: convert the model again, with its vocabulary")
        self.size: int = api.llama_vocab_n_tokens(vocab)
        self.template = (api.llama_model_chat_template(model, None) or b"").decode(errors="replace")
        ids = {f"{name}_token": getattr(api, f"llama_vocab_{name}")(vocab) for name in ("bos", "eos", "pad", "sep")}
        self.named: dict[str, int] = {name: token for name, token in ids.items() if token >= 0}
        self.before = [ids["bos_token"]] if api.llama_vocab_get_add_bos(vocab) and "bos_token" in self.named else []
        self.after = [ids["eos_token"]] if api.llama_vocab_get_add_eos(vocab) and "eos_token" in self.named else []

    def attributes(self) -> list[int]:
        of = _quick("llama_vocab_get_attr")
        return [of(self._handle, token) for token in range(self.size)]

    def spelling(self, token: int) -> str:
        return _spelling(self._handle, token)

    def pieces(self) -> list[bytes]:
        """The bytes of each token; of a control token, its spelling."""
        piece = _quick("llama_token_to_piece")
        out = ctypes.create_string_buffer(16)
        found = []
        for token in range(self.size):
            while (count := piece(self._handle, token, out, len(out), 0, True)) < 0:
                out = ctypes.create_string_buffer(-count)
            found.append(ctypes.string_at(out, count))
        return found

    def ends(self) -> list[tuple[int, str]]:
        """The tokens that llama.cpp ends an answer at, and their spellings; not those that part files in infill."""
        return _ends(self._handle)

    def cut(self, text: str, *, control_tokens: bool = False) -> list[int]:
        """Ids of a text. User-defined tokens count as such in any case."""
        data = text.encode()
        out = (c_int32 * (1 << (len(data) + 8).bit_length()))()
        while (count := _api().llama_tokenize(self._handle, data, len(data), out, len(out), False, control_tokens)) < 0:
            out = (c_int32 * (2 * len(out)))()
        return list(out[:count])


_NO_DEVICES = (c_void_p * 1)()


def _spelling(vocab: Any, token: int) -> str:
    text: bytes = _quick("llama_vocab_get_text")(vocab, token)
    return text.decode(errors="replace")


def _ends(vocab: Any) -> list[tuple[int, str]]:
    api = _api()
    is_end = _quick("llama_vocab_is_eog")
    if api.llama_vocab_type(vocab) == api.LLAMA_VOCAB_TYPE_NONE:
        return []
    infill = {getattr(api, f"llama_vocab_fim_{name}")(vocab) for name in ("pad", "rep", "sep")}
    infill -= {api.llama_vocab_eos(vocab), api.llama_vocab_eot(vocab)}
    tokens = range(api.llama_vocab_n_tokens(vocab))
    return [(token, _spelling(vocab, token)) for token in tokens if is_end(vocab, token) and token not in infill]
