"""A build by clang, as on a Mac, has the vector code and the bits of the installed build, which is GCC's on Linux."""

import ctypes
import platform
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from dspark.app.serving.cores import cpu_flags
from dspark.native.step_library import STEP, usable_instructions
from tests.dspark.native.compiler import NATIVE, ROOT, check_known_bits, digests, extension, package_sources

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not (shutil.which("clang") and usable_instructions()), reason="needs clang and the library"),
]


def by_clang(name, folder, unoptimised=()):
    module, library = extension(name), folder / "by_clang.so"
    flags = [*module["extra-compile-args"], "-Werror", "-fPIC", f"-I{sysconfig.get_path('include')}"]
    for source in (ROOT / source for source in module["sources"]):
        quickly = ["-O0", "-Dalways_inline=unused"] if source.stem in unoptimised else []
        subprocess.run(["clang", *flags, *quickly, "-c", source], cwd=folder, check=True)
    subprocess.run(["clang", "-shared", *folder.glob("*.o"), "-lm", "-lpthread", "-o", library], check=True)
    return library


@pytest.mark.timeout(1800)  # two minutes of one slow core, which other tests share
@pytest.mark.parametrize(
    "unoptimised",
    [
        pytest.param(("step_plain", "step_avx_vnni", "step_avx512", "step_vnni", "step_i8mm"), id="one set optimised"),
        pytest.param((), id="all optimised", marks=pytest.mark.slow),
    ],
)
def test_passes_and_products_have_the_same_bits(tmp_path, unoptimised):
    """The sets of instructions share one source, and optimising it takes 20 seconds for each."""
    results = []
    for library in STEP.find(), by_clang("dspark.native._step", tmp_path, unoptimised):
        source, program = Path(__file__).with_name("step_check.c"), tmp_path / "check"
        subprocess.run(["cc", "-O1", f"-I{NATIVE / 'step'}", source, library, "-lm", "-o", program], check=True)
        results.append(digests(program))
    assert {instructions for instructions, *_ in results[1]} == set(usable_instructions())
    assert results[0] == results[1]
    arguments = ["--doctor", usable_instructions()[:2][-1]] if unoptimised else []
    assert check_known_bits(library, *arguments)


def test_the_library_of_rows_builds_and_loads(tmp_path):
    assert hasattr(ctypes.CDLL(by_clang("dspark.native._rows", tmp_path)), "dspark_top_rows")


@pytest.mark.skipif(platform.machine() != "x86_64" or sys.platform != "linux", reason="needs Linux on x86-64")
def test_the_clones_of_rows_are_chosen_by_what_linux_reports(tmp_path):
    """The builtin reads the table of rows.c, as the choice of a clone does."""
    names, program = ("avx2", "avx512f"), tmp_path / "ask"
    answers = " + ".join(f'{1 << bit} * !!__builtin_cpu_supports("{name}")' for bit, name in enumerate(names))
    (tmp_path / "ask.c").write_text(f"int main(void) {{ __builtin_cpu_init(); return {answers}; }}")
    subprocess.run(["clang", tmp_path / "ask.c", *package_sources(), "-lm", "-o", program], check=True)
    expected = sum(bit for flag, bit in (("avx2", 1), ("avx512vl", 2)) if flag in cpu_flags())
    assert subprocess.run([program]).returncode == expected


SIX_ROWS = """
#define LANES 8
#define TILE_ROWS 6
#define SIMD_BACKEND "x86.h"
#include "matmul/gemm_float.h"
void six(const char *panel, const float *x, int64_t stride, int64_t inputs, output_tile y)
{
    gemm_float(TILE_ROWS, FORMAT_F16, 0, panel, x, stride, inputs, y);
}
"""


@pytest.mark.skipif(platform.machine() != "x86_64", reason="needs x86-64")
def test_the_sums_of_attention_stay_in_registers():
    """Sums on the stack would give the same bits, in more than twice the time."""
    command = ["clang", "-O2", "-march=haswell", "-w", f"-I{NATIVE / 'step'}", "-S", "-o", "-", "-xc", "-"]
    lines = subprocess.check_output(command, input=SIX_ROWS, text=True).splitlines()
    assert sum("vfmadd" in line for line in lines) >= 12
    assert [line for line in lines if "32-byte Spill" in line] == []
