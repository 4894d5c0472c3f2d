"""Lets the pinned llama-cpp-python (the *binding*) drive a build of llama.cpp that the user provides, usually newer.

llama.cpp passes its parameters as structures by value, and a changed layout fails silently. There are two defences:

- Each structure gets spare bytes at its end. Fields that a newer release has appended fit there, and so keep their
  defaults. An older function does not notice the spare bytes, because the structure is its last argument.
- The library's defaults must be the pinned release's, field by field. An inserted or removed field shifts the defaults.

Neither notices a change among neighbouring fields with equal defaults, or in a function's arguments. So `dspark doctor`
also compares the library's results with the results of dspark's engine.
"""

import ctypes
import hashlib
import os
from pathlib import Path
from typing import Any

from dspark.models.config import ModelConfigError

FOLDER_VARIABLE = "LLAMA_CPP_LIB_PATH"
"""The binding's environment variable that names a folder of llama.cpp's shared libraries."""
REMEDY = "build a llama.cpp that is closer to the installed one, or unset the variable"
_SPARE_BYTES = 512
_MODEL_DEFAULTS = {"n_gpu_layers": -1, "split_mode": 1, "load_mode": -1, "lazy_mode": 1, "use_extra_bufts": True}
_CONTEXT_DEFAULTS = {
    "n_ctx": 512,
    "n_batch": 2048,
    "n_ubatch": 512,
    **dict.fromkeys(("n_threads", "n_threads_batch"), 4),
    **dict.fromkeys(("n_seq_max", "n_outputs_max_per_seq", "type_k", "type_v"), 1),
    **dict.fromkeys(("rope_scaling_type", "pooling_type", "attention_type", "flash_attn_type"), -1),
    **dict.fromkeys(("yarn_ext_factor", "yarn_attn_factor", "yarn_beta_fast", "yarn_beta_slow"), -1),
    **dict.fromkeys(("offload_kqv", "no_perf", "op_offload", "swa_full"), True),
}
"""The pinned release's defaults that are not zero."""


def identify() -> str:
    """Return a short digest of the user's library files, or "" if the binding's bundled libraries are used."""
    if FOLDER_VARIABLE not in os.environ:
        return ""
    folder = Path(os.environ[FOLDER_VARIABLE])
    files = sorted(file for pattern in ("*llama.*", "*ggml*") for file in folder.glob(pattern) if file.is_file())
    file_stamps = [(file.name, file.stat().st_size, file.stat().st_mtime_ns) for file in files]
    return hashlib.sha256(repr(file_stamps).encode()).hexdigest()[:12]


def adapt(api: Any) -> None:
    """Extend the structures in the binding's module `api`, and raise ModelConfigError if their layout has changed."""
    for make_defaults, consumer, expected_defaults in (
        (api.llama_model_default_params, api.llama_model_load_from_file, _MODEL_DEFAULTS),
        (api.llama_context_default_params, api.llama_init_from_model, _CONTEXT_DEFAULTS),
    ):
        pinned_structure = make_defaults.restype
        fields = [*pinned_structure._fields_, ("spare", ctypes.c_ubyte * _SPARE_BYTES)]
        extended_structure = type(pinned_structure.__name__, (ctypes.Structure,), {"_fields_": fields})
        make_defaults.restype = extended_structure
        consumer.argtypes = [*consumer.argtypes[:-1], extended_structure]
        defaults = make_defaults()
        for name, _ in pinned_structure._fields_:
            actual_default = getattr(defaults, name) or 0  # a null pointer is false, but does not equal 0
            if actual_default != expected_defaults.get(name, 0):
                raise ModelConfigError(
                    f"{FOLDER_VARIABLE}: that llama.cpp has changed {pinned_structure.__name__} "
                    f"at or before {name}: {REMEDY}"
                )
