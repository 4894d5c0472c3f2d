"""The packed pass for processors that this machine is not. Each build takes a minute.

Every instruction set must give the known digests of `bit_matrix`. And a row's logits must have the same bits alone and
among drafts, with every format of weights and of the KV cache, which `step_check.c` checks. `test_known_bits.py` has
the part that CI can afford.
"""

import shutil
import subprocess
import zipfile
from pathlib import Path

import pytest

from dspark.models.files.gguf_source import embedded_gguf
from dspark.native.step_library import usable_instructions
from tests.dspark.native import arm, emulated_avx512
from tests.dspark.native.compiler import NATIVE, ROOT, build_step, check_known_bits, digests
from tests.support.unlike_processors import ask_greedy_and_seeded, serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(3600)]
HERE = Path(__file__).parent
ARM_SETS = {"max": {"neon_dotprod", "neon_i8mm"}, "neoverse-n1": {"neon_dotprod"}, "cortex-a53": set()}
LAST_LONG_CONTEXT = "303"  # the last of the formats that step_check.c prints
ARM_WHEELS = sorted(ROOT.glob("dist/*manylinux*aarch64.whl"), key=lambda wheel: wheel.stat().st_mtime)
needs_arm_wheel = pytest.mark.skipif(not ARM_WHEELS, reason="needs `make wheels`")


def list_sets_with_stable_rows(library, compiler="gcc", emulator=()):
    program = library.with_name("check")
    words = ["-O1", f"-I{NATIVE / 'step'}", HERE / "step_check.c", library, "-lm", f"-Wl,-rpath,{library.parent}"]
    subprocess.run([compiler, *words, "-o", program], check=True)
    found = digests(*emulator, program, "with long contexts")
    return {instructions for instructions, checked, _ in found if checked == LAST_LONG_CONTEXT} - {"plain"}


def check_on_arm(library):
    for cpu, wanted in ARM_SETS.items():
        assert list_sets_with_stable_rows(library, arm.COMPILER, arm.emulator(cpu)) == wanted
    assert check_known_bits(library, "neon_i8mm", python=arm.python("max"))
    assert check_known_bits(library, "neon_dotprod", python=arm.python("neoverse-n1"))
    assert check_known_bits(library, "--doctor", python=arm.python("cortex-a53")) == {"plain"}


def check_on_x86(library, wanted):
    assert list_sets_with_stable_rows(library) == wanted
    assert check_known_bits(library, *wanted) == wanted


@arm.needs_emulation
@pytest.mark.parametrize(
    "compiler",
    [
        pytest.param([arm.COMPILER], id="gcc"),
        # clang warns where an inlined loop has a variable count, so that it cannot follow the hint to unroll it.
        pytest.param(["clang", "--target=aarch64-linux-gnu", "-Wno-pass-failed"], id="clang"),
    ],
)
def test_arm(tmp_path, compiler):
    check_on_arm(build_step(tmp_path, *compiler))


@arm.needs_emulation
@needs_arm_wheel
def test_the_wheel_for_arm(tmp_path):
    with zipfile.ZipFile(ARM_WHEELS[-1]) as wheel:
        check_on_arm(Path(wheel.extract("dspark/native/_step.so", tmp_path)))


@arm.needs_emulation
@needs_arm_wheel
def test_the_real_135m_gives_the_same_answers_on_arm(tmp_path):
    """The server for ARM is the wheel's, with its own NumPy, tokenizer and sampling kernels."""
    shutil.unpack_archive(ARM_WHEELS[-1], tmp_path, "zip")
    with serving(usable_instructions()[-1], embedded_gguf()) as here:
        wanted = ask_greedy_and_seeded(here, max_tokens=12)
    with serving("neon_dotprod", embedded_gguf(), python=arm.python("neoverse-n1", tmp_path)) as on_arm:
        assert ask_greedy_and_seeded(on_arm, max_tokens=12) == wanted


@pytest.mark.skipif("avx512" not in usable_instructions(), reason="needs AVX-512")
def test_vnni(tmp_path):
    library = build_step(tmp_path, "gcc", "-D_GNU_SOURCE=", "-include", HERE / "emulated_vnni.h")
    check_on_x86(library, {"avx2", "avx_vnni", "avx512", "avx512_vnni"})


@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
def test_avx_vnni(tmp_path):
    library = build_step(tmp_path, "gcc", "-D_GNU_SOURCE=", "-DNO_AVX512", "-include", HERE / "emulated_vnni.h")
    check_on_x86(library, {"avx2", "avx_vnni"})


@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
def test_avx512_on_avx2(tmp_path):
    step = emulated_avx512.copy_sources(tmp_path)
    library = build_step(tmp_path, "gcc", "-D_GNU_SOURCE=", "-DNO_AVX_VNNI", step=step, level="-O1")
    check_on_x86(library, {"avx2", "avx512", "avx512_vnni"})
