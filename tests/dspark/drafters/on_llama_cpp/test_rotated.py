"""On llama.cpp, a GGUF with a Hadamard rotation gives the text and the drafts of its unrotated original."""

import numpy as np
import pytest

from dspark.drafters.on_llama_cpp import kind, standalone
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.targets.outline import open_outline
from tests.dspark.drafters.on_llama_cpp.served import agreement, letters, served
from tests.support.rotated_models import TERNARY_SIZES, write_copy, write_hybrid

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp", "unprobed")]


def check_same_drafts(original_path, rotated_path, config=None, *, apart):
    answers = []
    for path in (original_path, rotated_path):
        with served(path, config, apart=apart) as server:
            answers += server.answers(letters(1, 9))
    original, rotated = answers
    assert rotated.tokens == original.tokens
    same_rounds, compared_rounds = agreement([rotated.rounds], [original.rounds])
    assert same_rounds >= 0.9 * compared_rounds > 0


@pytest.mark.parametrize("apart", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_block_drafter_borrows_unrotated_matrices(apart, files, tmp_path):
    target, drafter = files("dspark")
    rotated = write_copy(target, tmp_path / "llama-F32.gguf", block_size=16)
    check_same_drafts(target, rotated, {"model": str(drafter)}, apart=apart)


def test_llama_cpp_never_gets_a_packing_that_it_cannot_read(tmp_path):
    path = write_copy(write_hybrid(tmp_path, **TERNARY_SIZES), tmp_path / "model.gguf", kind="PQ2_0", rotated=None)
    assert not kind.should_run_mtp(f"mtp:{path}", ModelEngineOptions(engine="llama.cpp"))
    *_, borrowed = standalone._read_from_target("output.weight", open_outline(str(path)))["output.weight"]
    assert np.array_equal(borrowed, as_floats(GgufFile(path).read_tensor("output.weight")))


@pytest.mark.parametrize("is_tied", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_mtp_head_keeps_its_drafts_in_a_worker(is_tied, tmp_path):
    source = write_hybrid(tmp_path)
    original = write_copy(source, tmp_path / "original.gguf", is_tied=is_tied, rotated=None)
    check_same_drafts(original, write_copy(source, tmp_path / "rotated.gguf", is_tied=is_tied), apart=True)
