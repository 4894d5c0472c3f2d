"""On llama.cpp, a GGUF with a Hadamard rotation gives the text and the drafts of its unrotated original."""

import pytest

from tests.drafters.on_llama_cpp.served import agreement, letters, served
from tests.support.rotated_models import write_copy, write_hybrid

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


@pytest.mark.parametrize("apart", [False, True])
def test_a_block_drafter_borrows_unrotated_matrices(apart, files, tmp_path):
    target, drafter = files("dspark")
    rotated = write_copy(target, tmp_path / "llama-F32.gguf", block_size=16)
    check_same_drafts(target, rotated, {"model": str(drafter)}, apart=apart)


@pytest.mark.parametrize("is_tied", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_mtp_head_keeps_its_drafts_in_a_worker(is_tied, tmp_path):
    source = write_hybrid(tmp_path)
    original = write_copy(source, tmp_path / "original.gguf", is_tied=is_tied, rotated=None)
    check_same_drafts(original, write_copy(source, tmp_path / "rotated.gguf", is_tied=is_tied), apart=True)
