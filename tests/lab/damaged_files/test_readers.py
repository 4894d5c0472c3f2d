"""A short, seeded run of the fuzzer of model files, and the proof that it sees an overrun in compiled code."""

import pytest

from dspark.native.step_library import usable_instructions
from tests.lab.damaged_files import sanitizers
from tests.lab.damaged_files.campaign import outcomes, summary
from tests.lab.damaged_files.cases import READERS, Case
from tests.lab.damaged_files.reading import RAN, REFUSED

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(not (usable_instructions() and sanitizers.runtime()), reason="needs GCC's sanitizers"),
]
SEED, CASES = 1, 600
INSTRUCTIONS = sorted({*usable_instructions()[:1], *usable_instructions()[-1:]})
WITHOUT_SIZE_CHECKS = """
import json, sys
from dspark.models.files import safetensors_file, stored_tensor
from tests.lab.damaged_files import reading

def trusting(name, entry, data):
    rows = data[slice(*entry["data_offsets"])].reshape(entry["shape"][0], -1)
    return safetensors_file.RawTensor(entry["dtype"], tuple(entry["shape"]), rows)

safetensors_file._tensor = trusting
# A Struct keeps the function that it was defined with.
stored_tensor.StoredTensor.__post_init__.__code__ = (lambda _: None).__code__
reading.main(*json.loads(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def built(tmp_path_factory):
    sanitizers.build(folder := tmp_path_factory.mktemp("sanitized"), INSTRUCTIONS)
    return folder


def test_a_damaged_file_runs_or_is_refused_by_name(built):
    counts, findings = summary(outcomes(built, SEED, range(CASES), INSTRUCTIONS))
    assert not findings, "\n\n".join(f"case {number} of seed {SEED}: {text}" for number, text in findings.items())
    assert counts.total() == CASES
    assert min(counts[reader, outcome] for reader in READERS for outcome in (RAN, REFUSED)) >= 20


@pytest.mark.parametrize("number", [960, 1072, 9950], ids=["MXFP4", "NaNs in attention", "a matrix too narrow to pack"])
def test_cases_that_a_long_run_has_found(built, number):
    # Attention in integers needs the best kernels. That run drew from two sets, and the draw shifts the later ones.
    best_twice = [usable_instructions()[-1]] * 2
    ((_, outcome),) = outcomes(built, SEED, range(number, number + 1), best_twice)
    assert outcome in (RAN, REFUSED)


@pytest.mark.expensive
def test_without_the_checks_of_sizes_that_run_finds_the_packer_reading_past_a_tensor(built):
    claims = [number for number in range(0, CASES, len(READERS)) if Case(SEED, number).damage == {"claim"}]
    program = ("-c", WITHOUT_SIZE_CHECKS)
    found = (text for n in claims for _, text in outcomes(built, SEED, range(n, n + 1), INSTRUCTIONS, program=program))
    assert any("heap-buffer-overflow" in text and "step/matmul/pack.c" in text for text in found)
