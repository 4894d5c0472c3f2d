"""Every header of the kernels has a guard and compiles alone, so none depends on the order of includes."""

import platform
import re
import subprocess

import pytest

from tests.dspark.native.compiler import COMPILER, NATIVE

pytestmark = pytest.mark.system

STEP = NATIVE / "step"
HEADERS = sorted(path.relative_to(STEP).as_posix() for path in STEP.rglob("*.h"))
AVX2 = ["-march=haswell", "-DLANES=8", "-DTILE_ROWS=6", '-DSIMD_BACKEND="x86.h"', '-DTARGET_FEATURES="avx2"']
FOR_ONE_PROCESSOR = {
    "simd/x86.h": ("x86_64", AVX2),
    "isa/with_features.h": ("x86_64", AVX2),
    "simd/neon.h": ("aarch64", ["-march=armv8.2-a+dotprod"]),
}
"""The headers that the plain backend does not use, with the processor and the flags that they need."""


def test_every_header_has_a_guard_of_its_own():
    guards = set()
    for header in HEADERS:
        guard = re.search(r"\*/\n#ifndef (DSPARK_\w+)\n#define \1\n", (STEP / header).read_text())
        assert guard, header
        guards.add(guard[1])
    assert len(guards) == len(HEADERS) > 0


@pytest.mark.expensive
@pytest.mark.skipif(COMPILER is None, reason="needs a C compiler")
def test_every_header_compiles_alone():
    for header in HEADERS:
        processor, flags = FOR_ONE_PROCESSOR.get(header, (platform.machine(), []))
        if processor == platform.machine():
            command = [COMPILER, "-std=gnu11", "-fsyntax-only", "-Werror", "-Wno-psabi", *flags, header]
            result = subprocess.run(command, cwd=STEP, capture_output=True, text=True)
            assert result.returncode == 0, result.stderr
