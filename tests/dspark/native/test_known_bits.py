"""Every instruction set that this machine can run or emulate gives the known bits, and `dspark doctor` checks its own.

The builds here are little optimised, and run only the doctor's passes. `test_other_processors.py` has the whole matrix.
"""

import subprocess
import sys

import pytest

from dspark.app.doctor import known_bits, machine
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.families import FAMILIES
from dspark.native.step_library import STEP, usable_instructions
from dspark.random_models.hashed_networks import FAMILY_FIELDS
from tests.dspark.native import arm, bit_matrix, emulated_avx512
from tests.dspark.native.compiler import ROOT, build_step, check_known_bits, list_step_flags

pytestmark = pytest.mark.skipif(not usable_instructions(), reason="no compiled pass")
NO_FORCED_INLINING = "-Dalways_inline=unused"
"""With it, an instruction set compiles in a quarter of the time."""


def test_every_family_has_a_digest_of_its_own():
    families = {family.architecture.partition("For")[0] for family in FAMILIES}
    assert set(FAMILY_FIELDS) == set(bit_matrix.KNOWN_DIGESTS) == families
    assert len(set(bit_matrix.KNOWN_DIGESTS.values())) == len(families)


def test_the_doctor_finds_the_known_bits():
    report = machine.MachineDiagnosis()
    machine._check_kernels(report)
    assert (report.facts["known_bits"], report.usable) == (True, True)


def test_the_doctor_reports_one_wrong_bit_with_a_remedy(monkeypatch):
    forward = PackedTarget.forward

    def flip_a_bit(model, *arguments, **options):
        result = forward(model, *arguments, **options)
        if model.config.qkv_bias:
            result.logits.view("u4")[0, 0] ^= 1
        return result

    monkeypatch.setattr(PackedTarget, "forward", flip_a_bit)
    report = machine.MachineDiagnosis()
    machine._check_kernels(report)
    assert (report.facts["known_bits"], report.usable) == (False, False)
    assert "(Qwen2 in Q6_K, int8 KV cache)" in report.findings[0]
    assert "DSPARK_MAX_CPU_ISA" in report.findings[0]


@pytest.mark.parametrize(
    ("usable", "chosen", "broken"),
    [(("plain", "avx2"), "plain", "avx2"), (("plain", "neon_dotprod", "neon_i8mm"), "neon_i8mm", "neon_dotprod")],
)
def test_the_doctor_reports_a_broken_set_that_the_engine_has_not_chosen(monkeypatch, usable, chosen, broken):
    monkeypatch.setattr("dspark.native.step_library.usable_instructions", lambda: usable)
    monkeypatch.setattr("dspark.models.engines.packed.weights.best_instructions", lambda: chosen)
    monkeypatch.setattr(known_bits, "list_differences", lambda name: ["a case"] if name == broken else [])
    report = machine.MachineDiagnosis()
    machine._check_kernels(report)
    assert (report.facts["known_bits"], report.usable) == (False, False)
    assert report.findings[0].startswith(f"the {broken} kernels compute other bits")


@pytest.mark.system
def test_the_doctors_passes_need_no_torch_and_pass_in_plain_c():
    program = (
        f"import sys, {known_bits.__name__} as bits; print(bits.list_differences('plain'), 'torch' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "[] False\n"


@pytest.mark.system
@pytest.mark.parametrize("instructions", [*usable_instructions()[1:], pytest.param("plain", marks=pytest.mark.slow)])
def test_every_family_has_its_digest_on_this_processor(instructions):
    assert check_known_bits(STEP.find(), instructions) == {instructions}


@pytest.mark.system
@pytest.mark.timeout(1800)
@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
def test_emulated_vnni(tmp_path):
    has_avx512 = "avx512" in usable_instructions()
    wanted = {"avx_vnni", "avx512_vnni"} if has_avx512 else {"avx_vnni"}
    compiler = ["gcc", "-D_GNU_SOURCE=", "-include", ROOT / "tests" / "dspark" / "native" / "emulated_vnni.h"]
    compiler += [] if has_avx512 else ["-DNO_AVX512"]
    library = build_step(tmp_path, *compiler, NO_FORCED_INLINING, level="-O1", unoptimised=("plain", "avx2", "avx512"))
    assert check_known_bits(library, "--doctor", *wanted) == wanted


@pytest.mark.system
@pytest.mark.skipif("avx2" not in usable_instructions(), reason="needs AVX2")
@pytest.mark.parametrize("source", emulated_avx512.EMULATED_SOURCES)
def test_the_emulation_of_avx512_still_fits_the_kernels(tmp_path, source):
    """Only `make test-processors` runs this emulation, so a kernel's new instruction would break it unnoticed."""
    step = emulated_avx512.copy_sources(tmp_path)
    command = ["gcc", "-D_GNU_SOURCE=", *list_step_flags(), "-fsyntax-only", step / source]
    checked = subprocess.run(command, capture_output=True, text=True)
    assert checked.returncode == 0, checked.stderr


@pytest.mark.system
@pytest.mark.timeout(1800)
@arm.needs_emulation
def test_emulated_arm(tmp_path):
    wanted = {"neon_dotprod", "neon_i8mm"}
    library = build_step(tmp_path, arm.COMPILER, NO_FORCED_INLINING, level="-O1", unoptimised=("plain",))
    assert check_known_bits(library, "--doctor", *wanted, python=arm.python("max")) == wanted
