"""The packed pass's code for AVX-512, rewritten so that a processor with AVX2 can run it."""

import re
import shutil
from pathlib import Path

from tests.dspark.native.compiler import NATIVE

HEADER = Path(__file__).with_suffix(".h")
EMULATED_SOURCES = ("isa/step_avx512.c", "isa/step_vnni.c")
WITHOUT_AVX512 = [
    ("isa/step_avx512.c", r",avx512\w+", ""),
    ("isa/step_vnni.c", r",avx512\w+", ""),
    ("simd/x86.h", r"_mm512_", "emulated_"),
    ("simd/x86.h", r'__asm__ volatile\(""[ :]+"\+?v"\(v\)\)', "(void)(v)"),  # no register holds 512 bits
    ("step.c", r"x86_features\(\)", "x86_features() | X86_AVX512 | X86_VNNI"),
]
"""Replacements by which the code for AVX-512 calls `emulated_avx512.h`: a file, a pattern, and its substitute."""


def copy_sources(folder):
    """Copy the pass's sources into `folder`, with the emulation in place of AVX-512, and return the copy."""
    step = shutil.copytree(NATIVE / "step", folder / "step")
    for name, pattern, substitute in WITHOUT_AVX512:
        text, count = re.subn(pattern, substitute, (step / name).read_text())
        assert count, f"{name} no longer has {pattern}"
        (step / name).write_text(text)
    for name in EMULATED_SOURCES:
        (step / name).write_text(f'#include "{HEADER}"\n{(step / name).read_text()}')
    return step
