"""The functions that replace those of the C library and NumPy are accurate, and RoPE's tables have known bits."""

import ctypes
import ctypes.util
import hashlib
import math
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from dspark.models import rotary
from dspark.native import portable_math
from tests.dspark.native.compiler import COMPILER, NATIVE

needs_glibc = pytest.mark.skipif(sys.platform != "linux" or not COMPILER, reason="needs Linux and a C compiler")


def ulps(found, wanted):
    return (np.abs(found - wanted) / np.spacing(np.abs(wanted))).max()


@pytest.fixture(scope="module")
def in_c(tmp_path_factory):
    path = tmp_path_factory.mktemp("math") / "check.so"
    source = Path(__file__).with_name("portable_math_check.c")
    subprocess.run(
        [COMPILER, "-O2", "-ffp-contract=off", "-fPIC", "-shared", f"-I{NATIVE}", source, "-o", path], check=True
    )
    library = ctypes.CDLL(str(path))

    def apply(name, values):
        values = np.array(values, order="C")
        getattr(library, f"each_{name}")(ctypes.c_void_p(values.ctypes.data), values.shape[-1])
        return values

    return apply


def test_cosines_and_sines_are_accurate_in_long_contexts():
    angles = 10 ** np.random.default_rng(0).uniform(-8, 8, 10_000)
    cosines, sines = portable_math.cos_and_sin(angles)
    assert ulps(cosines, [math.cos(angle) for angle in angles]) <= 3
    assert ulps(sines, [math.sin(angle) for angle in angles]) <= 3


def test_results_that_overflow_are_infinite():
    assert portable_math.power(1.75, 10**9) == portable_math.exp(1e30) == math.inf


def test_rope_tables_have_the_same_bits_on_every_machine():
    tables = np.array(rotary.tables(128, 500_000.0, 100_064, None, first=100_000))
    assert hashlib.sha256(tables.tobytes()).hexdigest()[:16] == "e44b3f788f8e3c6b"


@needs_glibc
def test_exp_and_log_in_c(in_c):
    exponents = np.random.default_rng(0).uniform(-700, 700, 5000)
    assert ulps(in_c("portable_exp", exponents), np.exp(exponents)) <= 3
    positives = np.concatenate([np.exp(exponents), np.exp(exponents / 1000), [5e-324, 1e-310]])
    assert ulps(in_c("portable_log", positives), np.log(positives)) <= 3
    small = np.exp(exponents / 10).astype(np.float32)
    assert ulps(in_c("portable_log1pf", small), np.log1p(small.astype(np.float64)).astype(np.float32)) <= 1

    special = [0.0, -1e9, 1e9, np.inf, -np.inf, np.nan]
    np.testing.assert_array_equal(in_c("portable_exp", special), [1, 0, np.inf, np.inf, 0, np.nan])
    special = [1.0, 0, -1, np.inf, np.nan]
    np.testing.assert_array_equal(in_c("portable_log", special), [0, -np.inf, np.nan, np.inf, np.nan])


@needs_glibc
def test_the_plain_backend_rounds_a_multiply_add_once(in_c):
    random = np.random.default_rng(0)
    count = 4000
    # These products are halfway between two floats, and the addends are too small to change a double.
    ties = [*(random.integers(2048, 2896, (2, count)) * 2 + 1), random.normal(size=count) * 1e-12]
    # These products are a little less than half the smallest subnormal number.
    nudges = random.integers(1, 9, count) * 2.0**-23
    subnormal = [(1 + nudges) * 2.0**-75, (1 - nudges) * 2.0**-75, random.integers(1, 1 << 23, count) * 2.0**-149]
    any_bits = random.integers(0, 1 << 32, (3, count), np.uint32).view(np.float32)
    cases = [np.float32(ties), np.float32(subnormal), any_bits, np.float32(random.normal(size=(3, count)))]
    operands = np.concatenate(cases, axis=1)

    fmaf = ctypes.CDLL(ctypes.util.find_library("m")).fmaf
    fmaf.argtypes = [ctypes.c_float] * 3
    fmaf.restype = ctypes.c_float
    wanted = np.float32([fmaf(*three) for three in operands.T.tolist()])
    np.testing.assert_array_equal(in_c("fmadd", operands)[2], wanted)
    with np.errstate(all="ignore"):
        rounded_twice = np.float32(np.float64(operands[0]) * operands[1] + operands[2])
    assert (rounded_twice != wanted)[: 2 * count].reshape(2, count).any(axis=1).all(), "the hard cases are not hard"
