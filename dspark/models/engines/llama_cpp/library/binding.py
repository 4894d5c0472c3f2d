"""Loads llama-cpp-python, and looks up llama.cpp's C functions.

Exactly one release is accepted. llama.cpp's structures are passed by value and change between releases, so another
release would fail silently.
"""

import ctypes
import faulthandler
import importlib.util
import os
import re
import weakref
from contextlib import suppress
from ctypes import c_char_p, c_void_p
from functools import cache
from pathlib import Path
from typing import Any

from dspark import system
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import messages
from dspark.models.engines.llama_cpp.library import cuda_runtime, user_build
from dspark.process.installation import addons, packages

PINNED = "0.3.38"
"""The only release of llama-cpp-python that dspark works with."""
SWITCH = "DSPARK_LLAMA_CPP"
"""The environment variable that disables llama.cpp when it is 0."""
remote_devices: set[int] = set()
"""The handles of the RPC devices that this process has opened. `bind_short_call` depends on whether there are any."""


def obstacle() -> str | None:
    """Return why llama.cpp cannot be used, as far as that shows without loading it, or None."""
    if os.environ.get(SWITCH) == "0":
        return f"{SWITCH}=0 switches llama.cpp off"
    spec = importlib.util.find_spec("llama_cpp")
    if spec is None or spec.origin is None:
        return "llama-cpp-python is not installed"
    match = re.search(r'__version__ = "(.*)"', Path(spec.origin).read_text("utf-8"))
    release = match[1] if match else "of no release"
    if release != PINNED:
        return f"llama-cpp-python {release} is installed, and dspark works only with {PINNED}"
    return None


@cache
def load_api() -> Any:
    """Return the binding's low-level module, and initialise llama.cpp on the first call.

    It is loaded late, because OpenMP reads its environment variables at that moment. Raises ModelConfigError.
    """
    if reason := obstacle():
        raise ModelConfigError(reason)
    api = _import_binding()
    log_callback = api.llama_log_callback(messages.on_log)
    abort_callback = ctypes.CFUNCTYPE(None, c_char_p)(messages.on_abort)
    api.dspark_callbacks = log_callback, abort_callback  # ctypes frees a callback that nothing refers to
    api.llama_log_set(log_callback, None)
    # The library's static destructors outlive the interpreter, so the log callback has to be removed at exit.
    # Finalizers run in reverse order, so this finalizer runs after all models have been freed.
    weakref.finalize(api, api.llama_log_set, api.llama_log_callback(), None)
    set_abort_callback = ctypes.CFUNCTYPE(c_void_p, c_void_p)(find_symbol(api, "ggml_set_abort_callback"))
    set_abort_callback(abort_callback)
    if not faulthandler.is_enabled():  # a crash would otherwise leave no traceback
        with suppress(OSError, ValueError, RuntimeError, AttributeError):
            faulthandler.enable()
    with messages.defer_interrupt():
        api.llama_backend_init()
    return api


def _import_binding() -> Any:
    """Import the binding, which loads the shared libraries. Raises ModelConfigError."""
    is_user_build = user_build.FOLDER_VARIABLE in os.environ
    try:
        if not is_user_build:
            cuda_runtime.preload(addons.folder("llama"))
        from llama_cpp import llama_cpp as api
    except (ImportError, OSError, RuntimeError, AttributeError) as error:
        if is_user_build:
            problem = f"{user_build.FOLDER_VARIABLE}: that llama.cpp does not load ({error}): {user_build.REMEDY}"
        else:
            problem = f"llama-cpp-python does not load ({error}): run `{packages.install_remedy('llama')}`"
        raise ModelConfigError(problem) from None
    if is_user_build:
        user_build.adapt(api)
    return api


def find_symbol(api: Any, name: str) -> tuple[str, ctypes.CDLL]:
    """Return `name` and the shared library that exports it, as a ctypes prototype takes them.

    ggml's functions are in other libraries than llama.cpp's.
    """
    return name, system.find_exporting_library(api._lib, name)


def bind(name: str, result_type: Any, *argument_types: Any) -> Any:
    """Return a C function that the binding leaves out."""
    return ctypes.CFUNCTYPE(result_type, *argument_types)(find_symbol(load_api(), name))


@cache
def bind_short_call(name: str) -> Any:
    """Return a variant of the binding's function `name` that holds the GIL while it runs.

    After releasing the GIL, a round could wait milliseconds to get it back. A function that may wait for an RPC server
    still releases it, because the thread that forwards its requests needs it.
    """
    original_function = getattr(load_api(), name)
    if remote_devices and not name.startswith(("llama_batch", "llama_vocab", "llama_token")):
        return original_function
    return ctypes.PYFUNCTYPE(original_function.restype, *original_function.argtypes)(find_symbol(load_api(), name))


def version() -> str:
    """Return the versions of the binding and of the llama.cpp in it. Raises ModelConfigError."""
    versions = f"llama-cpp-python {PINNED}, llama.cpp {load_api().llama_version().decode()}"
    digest = user_build.identify()
    return f"{versions} (build {digest} in {user_build.FOLDER_VARIABLE})" if digest else versions


def cpu_features() -> str:
    """Return the CPU features that llama.cpp's kernels use, separated by spaces."""
    features = load_api().llama_print_system_info().decode().rpartition("CPU :")[2]
    return " ".join(re.findall(r"(\w+) = [1-9]", features)).lower()
