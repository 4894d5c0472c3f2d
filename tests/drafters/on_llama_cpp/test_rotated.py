"""A GGUF with a Hadamard rotation gives the text and the drafts of its unrotated original."""

import shutil
from dataclasses import replace

import gguf
import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import Options
from dspark.models.files.gguf_source import GgufFile
from dspark.models.files.stored_tensor import as_floats
from dspark.random_models.gguf_writer import new_gguf
from dspark.targets.source import open_target
from tests.drafters.on_llama_cpp.served import agreement, letters, served, started
from tests.support.llama_cpp_models import write_qwen

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp", "unprobed")]
BLOCK = 16
TRANSFORM = np.array([[(-1) ** (i & j).bit_count() for j in range(BLOCK)] for i in range(BLOCK)]) / BLOCK**0.5


def write_copy(source, path, *, is_rotated=True, is_tied=False):
    """Copy a GGUF, and rotate its embedding, its LM head and one matrix of its first layer."""
    file = GgufFile(source)
    architecture = file.container.required("general.architecture")
    tensors = {name: gguf.dequantize(one.data, one.tensor_type) for name, one in file.container.tensors.items()}
    if is_tied:
        tensors.pop("output.weight", None)
    names = [name for name in ("output.weight", "blk.0.ffn_up.weight") if name in tensors]
    signs = np.random.default_rng(0).choice([-1, 1], file.sizes().hidden_size)
    keys = {
        "version": 2 if is_tied else 1,
        "tied_output": is_tied,
        "block_size": BLOCK,
        "transform": "normalized-sylvester-walsh-hadamard",
        "axis": "input-last-dimension",
        "sign_mode": "explicit",
        "sign_widths": [len(signs)],
        "sign_values": signs.tolist(),
        "weight_names": names,
        "inverse_weight_names": ["token_embd.weight"],
    }
    with new_gguf(path, architecture, file.container.under(f"{architecture}."), file.tokenizer()) as writer:
        if is_rotated:
            for key, value in keys.items():
                kind = gguf.GGUFValueType.UINT32 if type(value) is int else gguf.GGUFValueType.get_type(value)
                writer.add_key_value(f"prism.hadamard.{key}", value, kind)
            for name in (*names, "token_embd.weight"):
                tensors[name] = ((tensors[name] * signs).reshape(-1, BLOCK) @ TRANSFORM).reshape(-1, len(signs))
        for name, values in tensors.items():
            writer.add_tensor(name, values.astype(np.float32))
    return path


@pytest.fixture(scope="module")
def rotated_llama(files, tmp_path_factory):
    return write_copy(files("dspark")[0], tmp_path_factory.mktemp("rotated") / "llama-F32.gguf")


def test_only_llama_cpp_takes_it(rotated_llama):
    source = open_target(str(rotated_llama))
    options = Options(dtype="fp32")
    assert register.choose(source, options).name == "llama.cpp"
    for engine in ("packed", "torch"):
        with pytest.raises(ModelConfigError, match=r"prism\.hadamard\.\* is not supported"):
            register.choose(source, replace(options, engine=engine))


def test_dsparks_drafters_borrow_the_original_matrices(rotated_llama, files):
    restored = dict(GgufFile(rotated_llama).outside_layers())
    for name, original in GgufFile(files("dspark")[0]).outside_layers():
        np.testing.assert_allclose(as_floats(restored[name]), as_floats(original), atol=0.01)


def test_a_drafter_that_llama_cpp_would_give_rotated_matrices_is_not_chosen(rotated_llama, files, capsys):
    drafter = shutil.copy(files("dspark")[1], rotated_llama.parent)
    assert started(rotated_llama).pair.speculative.is_prompt_lookup
    assert started(rotated_llama, {"model": drafter}).pair.drafter
    assert "warning: hardly any draft will be accepted" in capsys.readouterr().out


@pytest.mark.parametrize("is_tied", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_an_mtp_head_keeps_its_drafts_in_a_worker(is_tied, tmp_path):
    # This head nearly passes its embedding through, and would undo a lost rotation. An uneven norm prevents that.
    (norm,) = (one for one in gguf.GGUFReader(write_qwen(tmp_path), "r+").tensors if ".enorm." in one.name)
    norm.data[::2] *= -1
    answers = []
    for is_rotated in (False, True):
        path = write_copy(
            tmp_path / "qwen.gguf", tmp_path / f"{is_rotated}.gguf", is_rotated=is_rotated, is_tied=is_tied
        )
        with served(path, apart=True) as server:
            answers += server.answers(letters(1, 9))
    original, rotated = answers
    assert rotated.tokens == original.tokens
    same_rounds, compared_rounds = agreement([rotated.rounds], [original.rounds])
    assert same_rounds >= 0.9 * compared_rounds > 0
