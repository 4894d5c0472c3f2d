"""Loads the weights of a GGUF into llama.cpp, on the CPU, on GPUs and on RPC servers.

On Linux, a model that runs wholly on the CPU is read into huge pages if its file takes at most half of the free memory,
which saves page walks. A larger model is mapped, as in llama.cpp, so that it can be paged out when memory is short.
"""

import copy
import ctypes
import weakref
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from copy import replace
from ctypes import c_void_p
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError
from dspark.models.engines.device import RPC, EngineDevice
from dspark.models.engines.llama_cpp import messages
from dspark.models.engines.llama_cpp.library.backends import create_thread_pool, open_device, query_memory
from dspark.models.engines.llama_cpp.library.binding import bind, load_api, remote_devices
from dspark.models.engines.llama_cpp.rpc import servers
from dspark.models.engines.llama_cpp.setup import MAX_DEVICES, LlamaLoadSettings
from dspark.models.files import kept_files
from dspark.process.memory import huge_pages

_UPGRADE_ADVICE = (
    ": the model may be newer than this llama.cpp, so upgrade dspark, or see "
    "docs/guides/mac-or-pc.md#use-a-newer-llamacpp"
)


def load_model_file(
    path: Path, *, in_huge_pages: bool = False, on_progress: Callable[[float], bool] | None = None, **fields: Any
) -> Any:
    """Load a GGUF, and return a `llama_model` handle that the caller must free. Raises ModelConfigError.

    `on_progress` gets the fraction that has been loaded, and returns whether to continue. `fields` override the
    defaults of `llama_model_params`.
    """
    params = load_api().llama_model_default_params()
    allocations_before = huge_pages.large_allocations() if in_huge_pages else None

    def should_continue(fraction: float, _: object) -> bool:
        # llama.cpp calls this before it reads each tensor. At the first call, the weights' memory is allocated but
        # still untouched, which is the moment to ask for huge pages.
        nonlocal allocations_before
        if allocations_before is not None:
            huge_pages.prefer(huge_pages.large_allocations() - allocations_before)
            allocations_before = None
        return (on_progress is None or on_progress(fraction)) and not interrupted.is_set()

    for name, value in fields.items():
        setattr(params, name, value)
    params.progress_callback = load_api().llama_progress_callback(should_continue)
    with messages.defer_interrupt() as interrupted, messages.capture_log() as log:
        model = load_api().llama_model_load_from_file(bytes(kept_files.locate(path)), params)
        if not model:
            reason = log.reason().rpartition("error loading model: ")[2]
            remedy = _UPGRADE_ADVICE if "unknown" in reason else ""  # an architecture, a tokenizer or the like
            raise ModelConfigError(f"llama.cpp cannot load {path} ({reason}){remedy}")
    return model


class LlamaWeights:
    """The weights of a GGUF, loaded by llama.cpp. The constructor raises ModelConfigError.

    For a split GGUF, `path` is the first part. `gpus` are the devices that may take layers. With `headers_only`,
    llama.cpp checks names and shapes but reads no weights. With `in_huge_pages`, the file is read into memory instead
    of being mapped.
    """

    def __init__(
        self,
        path: Path,
        setup: LlamaLoadSettings,
        gpus: Sequence[EngineDevice] = (),
        *,
        headers_only: bool = False,
        in_huge_pages: bool = False,
    ) -> None:
        api = load_api()
        self.setup = setup
        self.gpus = gpus
        self.on_gpu = bool(gpus)
        self._proxies = list(dict.fromkeys(servers.get_proxy(gpu.description) for gpu in gpus if gpu.backend == RPC))
        # The library keeps pointers to these arrays. The lists of devices and overrides end with a null entry.
        handles = (c_void_p * (len(gpus) + 1))(*map(open_device, gpus))
        tensor_split = (ctypes.c_float * MAX_DEVICES)(*setup.tensor_split)
        pattern_buffer = ctypes.create_string_buffer(setup.cpu_tensor_pattern.encode())
        cpu_buffer_type = bind("ggml_backend_cpu_buffer_type", c_void_p)()
        overrides = (c_void_p * 4)(ctypes.addressof(pattern_buffer), cpu_buffer_type)
        self._keep_alive: object = handles, tensor_split, pattern_buffer, overrides
        if headers_only or in_huge_pages:
            load_mode = api.LLAMA_LOAD_MODE_NONE
        else:
            load_mode = api.LLAMA_LOAD_MODE_MMAP if setup.maps_experts else api.LLAMA_LOAD_MODE_AUTO
        with servers.loading(self._proxies) if self._proxies else nullcontext() as on_progress:
            self.handle = load_model_file(
                path,
                on_progress=on_progress,
                devices=ctypes.addressof(handles),
                n_gpu_layers=setup.gpu_layers if gpus else 0,
                tensor_split=tensor_split,
                tensor_buft_overrides=ctypes.addressof(overrides) if gpus and setup.cpu_tensor_pattern else None,
                no_alloc=headers_only,
                load_mtp=setup.with_head,
                load_mode=load_mode,
                use_extra_bufts=load_mode != api.LLAMA_LOAD_MODE_MMAP,  # repacking would copy the weights into RAM
                in_huge_pages=in_huge_pages,
            )
            weakref.finalize(self, api.llama_model_free, self.handle)
            for handle in remote_devices.intersection(handles):  # only a reply shows that all weights have arrived
                query_memory(handle)
        self.thread_pool = create_thread_pool(self, setup.threads)
        self.vocab_size: int = api.llama_vocab_n_tokens(api.llama_model_get_vocab(self.handle))
        self.hidden_size: int = api.llama_model_n_embd(self.handle)
        self.state_size: int = api.llama_model_n_embd_out(self.handle)
        """The width of the hidden state that the model gives to an MTP head or, as a drafter, to its own next pass."""
        self.layers: int = api.llama_model_n_layer(self.handle)
        self.max_context: int = api.llama_model_n_ctx_train(self.handle)
        self.window: int = api.llama_model_n_swa(self.handle)
        self.recurrent: bool = api.llama_model_is_recurrent(self.handle) or api.llama_model_is_hybrid(self.handle)
        self.has_mrope: bool = api.llama_model_rope_type(self.handle) > api.LLAMA_ROPE_TYPE_NEOX
        """Whether a KV cell has a position on several axes. It is then saved in another format."""
        self.input_size: int = bind("llama_model_n_embd_inp", ctypes.c_int32, c_void_p)(self.handle)
        """The width of an image token's embedding. With Qwen3-VL's DeepStack it is a multiple of `hidden_size`."""
        architecture = ctypes.create_string_buffer(64)
        api.llama_model_meta_val_str(self.handle, b"general.architecture", architecture, len(architecture))
        self.needs_separate_sequences = architecture.value == b"minimax-m3"
        """Whether each sequence needs cells of its own. In shared cells, its sparse attention would be dense."""
        self.continues_text = not (
            api.llama_model_has_encoder(self.handle) or api.llama_model_is_diffusion(self.handle)
        )
        """Whether the model is decoder-only, and neither has an encoder nor generates by diffusion."""

    def check(self) -> None:
        """Raise GroupBrokenError if an RPC server is lost, because its proxy has returned dummy results since then."""
        for proxy in self._proxies:
            proxy.check()

    def with_cache_types(self, other: LlamaLoadSettings) -> LlamaWeights:
        """Return a model that shares these weights, but whose contexts have the KV cache types of `other`."""
        view = copy.copy(self)
        view.setup = replace(self.setup, key_type=other.key_type, value_type=other.value_type)
        view._keep_alive = self
        return view
