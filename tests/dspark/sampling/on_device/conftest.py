from copy import replace
from functools import cache
from types import SimpleNamespace

import pytest

from tests.dspark.sampling.on_device.cases import SMALL_VOCAB_SIZE


@cache
def speed_up_interpreter():
    """Spare Triton's interpreter most of its time, which these kernels' many small steps make dear."""
    from triton.runtime import interpreter

    patch_language = interpreter._patch_lang
    patched_modules = set()

    def patch_once(function):  # Triton does this for every call inside a kernel
        if function.__module__ not in patched_modules:
            patched_modules.add(function.__module__)
            patch_language(function)
        return SimpleNamespace(restore=lambda: None)

    interpreter._patch_lang = patch_once
    builder = interpreter.interpreter_builder
    builder.options = replace(builder.options, sanitize_overflow=False)  # it computes checks that only `debug` reads


@pytest.fixture
def gpu(kernel_gpu):
    """As `kernel_gpu`, with a faster interpreter."""
    if kernel_gpu is not None:
        speed_up_interpreter()
    return kernel_gpu


@pytest.fixture
def vocab_size(gpu):
    """Qwen3's on a real GPU, and a small one in the interpreter."""
    return 151_936 if gpu is None else SMALL_VOCAB_SIZE
