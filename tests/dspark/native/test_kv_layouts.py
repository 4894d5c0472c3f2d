"""Keys and values are stored where the diagrams in `attention/kv_cache.h` and `kv_int16.h` say."""

import ctypes
import subprocess

import numpy as np
import pytest

from tests.dspark.native.compiler import COMPILER, NATIVE

pytestmark = [pytest.mark.system, pytest.mark.skipif(COMPILER is None, reason="needs a C compiler")]

CAPACITY = 64
HEAD_DIM = 32
PANEL_COLUMNS = 8  # The header gets the plain backend.
DTYPES = ("float32", "float16", "int16", "int8")
GROUPS = {"float32": 1, "float16": 1, "int16": 2, "int8": 4}
SOURCE = """
#include "attention/kv_cache.h"
void fill(int dtype, int row_major, int capacity, int head_dim, const float *x, char *keys, char *values, float *scales)
{
    const int formats[] = {FORMAT_F32, FORMAT_F16, FORMAT_KV_INT16, FORMAT_KV_INT8};
    const kv_head_view kv = {keys, values, scales, scales, capacity, head_dim, formats[dtype], row_major};
    for (int position = 0; position < capacity; position++) {
        store_key(&kv, position, 0, x + position * head_dim, head_dim);
        store_value(&kv, position, 0, x + position * head_dim, head_dim);
    }
}
"""
HEADS = np.random.default_rng(0).uniform(-1, 1, (CAPACITY, HEAD_DIM)).astype(np.float32)


@pytest.fixture(scope="module")
def store_heads(tmp_path_factory):
    """A function that stores HEADS both as keys and as values, and returns the cache's arrays."""
    library = tmp_path_factory.mktemp("kv") / "fill.so"
    command = [COMPILER, "-w", "-shared", "-fPIC", f"-I{NATIVE / 'step'}", "-xc", "-", "-lm", "-o", library]
    subprocess.run(command, input=SOURCE, text=True, check=True)

    def store(dtype, row_major):
        keys, values = np.zeros((2, *HEADS.shape), dtype)
        scales = np.ones((CAPACITY, 1), np.float32)
        pointers = [array.ctypes for array in (HEADS, keys, values, scales)]
        ctypes.CDLL(library).fill(DTYPES.index(dtype), row_major, CAPACITY, HEAD_DIM, *pointers)
        return keys, values, scales

    return store


def from_panels(panels, inputs, group):
    """Turn [columns / C, inputs / G, C, G] into [columns, inputs]."""
    return panels.reshape(-1, inputs // group, PANEL_COLUMNS, group).transpose(0, 2, 1, 3).reshape(-1, inputs)


@pytest.mark.parametrize("dtype", DTYPES)
def test_panels(store_heads, dtype):
    keys, values, scales = store_heads(dtype, row_major=False)
    if dtype == "int8":
        keys = keys.view(np.uint8).astype(int) - 128
    for found in from_panels(keys, HEAD_DIM, GROUPS[dtype]), from_panels(values, CAPACITY, GROUPS[dtype]).T:
        if dtype == "int16":
            exponents = found[:, :1] & 7 | (found[:, 1:2] & 7) << 3
            scales = 2.0 ** (exponents - 32)
        np.testing.assert_allclose(found * scales, HEADS, atol=0.02)


@pytest.mark.parametrize("dtype", ["float32", "float16", "int8"])
def test_row_major(store_heads, dtype):
    keys, values, scales = store_heads(dtype, row_major=True)
    for found in keys, values:
        np.testing.assert_allclose(found * scales, HEADS, atol=0.02)
