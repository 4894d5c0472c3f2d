"""The pytest plugin for the marker `gpu`, whose tests run unchanged on a real GPU and in Triton's interpreter.

Triton decides at its import whether it interprets. So without a GPU these tests are left out, unless the process has
`TRITON_INTERPRET=1`. `tests/platforms/device/test_interpreted.py` starts such a process.
"""

import os
from functools import cache

import pytest

IS_INTERPRETED = bool(os.environ.get("TRITON_INTERPRET"))


def pytest_collection_modifyitems(config, items):
    kernel_tests = [item for item in items if item.get_closest_marker("gpu")]
    if kernel_tests and not IS_INTERPRETED and not has_real_gpu():
        config.hook.pytest_deselected(items=kernel_tests)
        items[:] = [item for item in items if not item.get_closest_marker("gpu")]


def has_real_gpu():
    import torch

    return torch.cuda.is_available()


@cache
def patch_interpreter():
    from tests.lab.fake_triton import patch_bf16_dot
    from tests.support.quick_interpreter import speed_up_interpreter

    patch_bf16_dot()
    speed_up_interpreter()


@pytest.fixture
def kernel_gpu(monkeypatch):
    """Make "cuda" a device on which Triton kernels run. The value is the mock, or None on a real GPU."""
    if not IS_INTERPRETED:
        yield None
        return
    from tests.lab.fake_cuda import FakeCuda

    patch_interpreter()
    # The interpreter takes a millisecond even for a program that finds no work.
    monkeypatch.setattr("dspark.models.engines.on_cuda.attention_plan.PROGRAM_COUNT", 8)
    with FakeCuda() as gpu:
        yield gpu
