"""The packed pass for processors that this machine is not, against the plain code. Each build takes a minute.

In every instruction set, a row's logits must have the same bits alone and among drafts, with every format of weights
and of the KV cache. That is why greedy text is the same with and without drafts.
"""

import re
import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

from dspark.native.step_library import usable_instructions
from tests.native.compiler import NATIVE, ROOT, digests

pytestmark = pytest.mark.slow
HERE = Path(__file__).parent
ARM_COMPILER, ARM_EMULATOR = "aarch64-linux-gnu-gcc", "qemu-aarch64"
ARM_SETS = {"max": {"neon_dotprod", "neon_i8mm"}, "neoverse-n1": {"neon_dotprod"}, "cortex-a53": set()}
LAST_LONG_CONTEXT = "303"  # the last of the formats that step_check.c prints
ARM_WHEELS = sorted(ROOT.glob("dist/*manylinux*aarch64.whl"))


def built(folder, *compiler, step=NATIVE / "step", level="-O2"):
    sources = [HERE / "step_check.c", *step.rglob("*.c")]
    flags = ["-std=gnu11", level, "-ffp-contract=off", "-Wall", "-Werror", "-Wno-psabi", f"-I{NATIVE / 'step'}"]
    subprocess.run([*compiler, *flags, *sources, "-lm", "-lpthread", "-o", folder / "check"], check=True)
    return folder / "check"


def instructions_that_agree(*command):
    found = digests(*command, "with long contexts")
    return {instructions for instructions, checked, _ in found if checked == LAST_LONG_CONTEXT} - {"plain"}


@pytest.mark.skipif(
    not (shutil.which(ARM_COMPILER) and shutil.which(ARM_EMULATOR) and shutil.which("clang")),
    reason="needs Debian's clang, gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user",
)
def test_arm(tmp_path):
    program = built(tmp_path, ARM_COMPILER, "-static")
    for cpu, wanted in ARM_SETS.items():
        assert instructions_that_agree(ARM_EMULATOR, "-cpu", cpu, program) == wanted
    by_gcc = digests(ARM_EMULATOR, "-cpu", "max", program)
    # clang warns where an inlined loop has a variable count, so that it cannot follow the hint to unroll it.
    program = built(tmp_path, "clang", "--target=aarch64-linux-gnu", "-static", "-Wno-pass-failed")
    assert digests(ARM_EMULATOR, "-cpu", "max", program) == by_gcc


@pytest.mark.skipif(
    not (ARM_WHEELS and shutil.which(ARM_COMPILER) and shutil.which(ARM_EMULATOR)),
    reason="needs `make wheels`, and Debian's gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user",
)
def test_the_wheel_for_arm(tmp_path):
    with zipfile.ZipFile(ARM_WHEELS[-1]) as wheel:
        library, program = Path(wheel.extract("dspark/native/_step.so", tmp_path)), tmp_path / "check"
    words = ["-O1", f"-I{NATIVE / 'step'}", HERE / "step_check.c", library, "-lm", f"-Wl,-rpath,{library.parent}"]
    subprocess.run([ARM_COMPILER, *words, "-o", program], check=True)
    for cpu, wanted in ARM_SETS.items():
        assert instructions_that_agree(ARM_EMULATOR, "-L", "/usr/aarch64-linux-gnu", "-cpu", cpu, program) == wanted


@pytest.mark.skipif("avx512" not in usable_instructions(), reason="needs AVX-512")
def test_vnni(tmp_path):
    program = built(tmp_path, "gcc", "-D_GNU_SOURCE=", "-include", HERE / "emulated_vnni.h")
    assert instructions_that_agree(program) == {"avx2", "avx_vnni", "avx512", "avx512_vnni"}


@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
def test_avx_vnni(tmp_path):
    program = built(tmp_path, "gcc", "-D_GNU_SOURCE=", "-DNO_AVX512", "-include", HERE / "emulated_vnni.h")
    assert instructions_that_agree(program) == {"avx2", "avx_vnni"}


WITHOUT_AVX512 = [
    ("isa/step_avx512.c", r",avx512\w+", ""),
    ("isa/step_vnni.c", r",avx512\w+", ""),
    ("simd/x86.h", r"_mm512_", "emulated_"),
    ("simd/x86.h", r'__asm__ volatile\(""[ :]+"\+?v"\(v\)\)', "(void)(v)"),  # no register holds 512 bits
    ("step.c", r"x86_features\(\)", "x86_features() | X86_AVX512 | X86_VNNI"),
]
"""Replacements by which the code for AVX-512 calls `emulated_avx512.h`: a file, a pattern, and its substitute."""


@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
def test_avx512_on_avx2(tmp_path):
    step = shutil.copytree(NATIVE / "step", tmp_path / "step")
    for name, pattern, substitute in WITHOUT_AVX512:
        text, count = re.subn(pattern, substitute, (step / name).read_text())
        assert count, f"{name} no longer has {pattern}"
        (step / name).write_text(text)
    for name in ("isa/step_avx512.c", "isa/step_vnni.c"):
        (step / name).write_text(f'#include "{HERE / "emulated_avx512.h"}"\n{(step / name).read_text()}')
    program = built(tmp_path, "gcc", "-D_GNU_SOURCE=", "-DNO_AVX_VNNI", step=step, level="-O1")
    assert instructions_that_agree(program) == {"avx2", "avx512", "avx512_vnni"}
