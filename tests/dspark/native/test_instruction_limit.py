"""`DSPARK_MAX_CPU_ISA` limits the instruction sets of the packed pass."""

from types import SimpleNamespace

import pytest

from dspark.errors import UserError
from dspark.native import step_library

X86 = ("plain", "avx2", "avx_vnni", "avx512", "avx512_vnni")
ARM = ("plain", "neon_dotprod", "neon_i8mm")


def pretend(monkeypatch, processor, limit):
    bits = sum(1 << step_library.INSTRUCTIONS.index(name) for name in processor)
    monkeypatch.setattr(step_library, "library", lambda: SimpleNamespace(dspark_step_instructions=lambda: bits))
    monkeypatch.setenv("DSPARK_MAX_CPU_ISA", limit)


@pytest.mark.parametrize(
    ("processor", "limit", "usable"),
    [
        (X86, "", X86),
        (X86, "avx2", X86[:2]),
        (X86, " AVX512 ", X86[:4]),
        (X86[:2], "avx512", X86[:2]),
        (X86, "neon_dotprod", X86),
        (X86, "plain", ("plain",)),
        (ARM, "plain", ("plain",)),
        (ARM, "neon_dotprod", ARM[:2]),
        (ARM, "avx2", ARM),
    ],
)
def test_the_sets_above_the_limit_are_not_used_and_the_processor_is_not_blamed(monkeypatch, processor, limit, usable):
    pretend(monkeypatch, processor, limit)
    assert step_library.usable_instructions() == usable
    assert step_library.why_slow() is None


def test_an_unknown_set_is_refused_with_the_known_ones(monkeypatch):
    pretend(monkeypatch, X86, "sse2")
    with pytest.raises(UserError, match="DSPARK_MAX_CPU_ISA=sse2 names no instruction set: give one of plain, avx2"):
        step_library.usable_instructions()
