"""A target with a hole of zeros is refused on every engine, and the zeros that authors write are not."""

import os
import shutil
from copy import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.app.serving import model_setup
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.register import choose_embedding_model
from dspark.models.files import holes
from dspark.models.files.file_cache import FileVersion
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.weight_digests import digest_weights
from dspark.startup.settings import ModelOptions
from dspark.targets.source import open_target
from dspark.training import run
from tests.dspark.training.tiny_run import options_for
from tests.e2e.embeddings.models import write_bert
from tests.support import tiny_gguf
from tests.support.changed_weights import fill_with_zeros

WEIGHTS = "model.safetensors"
ROW_BYTES = 3000
ROWS = 2000


def find(start, stop, name="up_proj.weight"):
    data = np.random.default_rng(0).integers(1, 256, ROWS * ROW_BYTES, np.uint8)
    data[start:stop] = 0
    tensor = RawTensor("U8", (ROWS, ROW_BYTES), data.reshape(ROWS, -1))
    return holes.find_in_checkpoint({name: tensor}, has_plain_norms=True)


def test_a_run_is_found_wherever_it_lies():
    last = ROWS * ROW_BYTES - holes.MIN_RUN_BYTES
    for start in (0, last, *np.random.default_rng(0).integers(last, size=20).tolist()):
        assert find(start, start + holes.MIN_RUN_BYTES) == "up_proj.weight has 256 KiB of zeros in a row"
        assert find(start, start + holes.MIN_RUN_BYTES - 1) == ""


def test_a_few_whole_rows_are_no_hole():
    assert find(100 * ROW_BYTES - 2, 500 * ROW_BYTES + 2) == find(1600 * ROW_BYTES, None) == ""
    assert "zeros in a row" in find(100 * ROW_BYTES, 700 * ROW_BYTES)


@pytest.mark.parametrize("name", ["o_proj.weight", "experts.down_proj", "ffn_down_exps.weight", "ssm_out.weight"])
def test_a_matrix_that_switches_a_layer_off_may_be_all_zeros_but_not_partly(name):
    assert find(0, None, name) == ""
    assert "zeros in a row" in find(1 << 20, 2 << 20, name)


def find_among(names, zeros):
    """Search matrices of 100 rows that follow one another in a file, and that are listed in another order."""
    data = np.random.default_rng(0).integers(1, 256, (len(names), 100, ROW_BYTES), np.uint8)
    data.reshape(-1)[zeros] = 0
    tensors = {name: RawTensor("U8", matrix.shape, matrix) for name, matrix in zip(names, data, strict=True)}
    return holes.find_in_checkpoint(dict(reversed(tensors.items())), has_plain_norms=True)


def test_a_run_is_found_across_two_tensors():
    for bytes_before_border in range(1000, holes.MIN_RUN_BYTES, 20_000):
        start = 100 * ROW_BYTES - bytes_before_border
        assert " has 256 KiB of zeros in a row" in find_among(["a", "b"], slice(start, start + holes.MIN_RUN_BYTES))
        assert find_among(["a", "b"], slice(start, start + holes.MIN_RUN_BYTES - 1)) == ""


def test_intended_zeros_may_touch_but_hide_no_hole_beside_them():
    names = ["embed_tokens.weight", "o_proj.weight", "up_proj.weight"]
    assert find_among(names, slice(90 * ROW_BYTES, 200 * ROW_BYTES + 2)) == ""
    assert find_among(names, slice(100 * ROW_BYTES, 200 * ROW_BYTES + 4096)).startswith("up_proj.weight has")


def with_zeros(source, folder, name):
    shutil.copytree(source, folder)
    tensors = load_file(source / WEIGHTS)
    save_file(tensors | {name: torch.zeros_like(tensors.get(name, torch.zeros(16)))}, folder / WEIGHTS)
    return folder


def load(path, **options):
    return model_setup.open_engine(ModelOptions(str(path), threads=1, **options)).load(32)


@pytest.mark.parametrize("engine", ["packed", "torch"])
@pytest.mark.parametrize("name", ["model.layers.1.mlp.up_proj.weight", "model.norm.weight"])
def test_a_checkpoint_with_a_hole_needs_the_option(packed_pair, tmp_path, engine, name):
    folder = with_zeros(packed_pair.target, tmp_path / "mine", name)
    with pytest.raises(ModelConfigError, match=f"mine is damaged, its {name} is all zeros.*--allow-zero-weights"):
        load(folder, engine=engine, dtype="fp32")
    assert load(folder, engine=engine, dtype="fp32", allow_zero_weights=True)


def test_a_pipeline_stage_refuses_it_too(packed_pair, tmp_path):
    source = open_target(str(with_zeros(packed_pair.target, tmp_path / "mine", "model.layers.0.mlp.up_proj.weight")))
    with pytest.raises(ModelConfigError, match="is damaged"):
        register.choose(source, ModelEngineOptions(threads=1, role="verifier", pipeline_stages=2)).load_stage(
            32, range(1)
        )


@pytest.mark.parametrize(
    "name", ["model.layers.1.mlp.down_proj.weight", "model.layers.0.self_attn.rotary_emb.inv_freq"]
)
def test_a_layer_that_is_switched_off_and_a_tensor_that_is_never_read_pass(packed_pair, tmp_path, name):
    assert load(with_zeros(packed_pair.target, tmp_path / "mine", name))


@pytest.mark.usefixtures("with_llama_cpp")
def test_llama_cpp_refuses_a_gguf_that_got_its_hole_after_a_first_start(tmp_path):
    tiny_gguf.write_gguf(path := tmp_path / "model.gguf", "gemma2")
    assert load(path, engine="llama.cpp")
    fill_with_zeros(path, "blk.0.ffn_up.weight")
    with pytest.raises(ModelConfigError, match=r"blk\.0\.ffn_up\.weight is all zeros"):
        load(path, engine="llama.cpp")


@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize("engine", ["auto", "llama.cpp"])
def test_an_embedding_model_with_a_hole_is_refused(tmp_path, engine):
    fill_with_zeros(path := write_bert(tmp_path / "bert.gguf"), "blk.0.ffn_up.weight")
    with pytest.raises(ModelConfigError, match="is damaged"):
        choose_embedding_model(open_target(str(path)), ModelEngineOptions(threads=1, engine=engine), 64).load()


def test_only_the_first_start_searches(packed_pair, tmp_path, monkeypatch):
    folder = shutil.copytree(packed_pair.target, tmp_path / "mine")
    assert open_target(str(folder)).find_hole() == ""
    monkeypatch.delattr(holes, "find_in_checkpoint")
    assert open_target(str(folder)).find_hole() == ""


def test_a_copy_that_ends_without_new_file_times_is_served_under_its_own_digest(packed_pair, tmp_path, monkeypatch):
    folder = shutil.copytree(packed_pair.target, tmp_path / "mine")
    content = (folder / WEIGHTS).read_bytes()
    version = FileVersion.of(folder / WEIGHTS)
    right_digest = digest_weights([packed_pair.target / WEIGHTS])
    monkeypatch.setattr(FileVersion, "of", lambda file: version)
    with (folder / WEIGHTS).open("r+b", buffering=0) as file:
        half = len(content) // 2
        os.pwrite(file.fileno(), bytes(half), len(content) - half)
        assert digest_weights([folder / WEIGHTS]) != right_digest
        assert "zeros" in open_target(str(folder)).find_hole()
        file.write(content)
    assert open_target(str(folder)).find_hole() == ""
    assert digest_weights([folder / WEIGHTS]) == right_digest


def test_no_drafter_is_trained_for_a_target_with_a_hole(packed_pair, tmp_path):
    folder = with_zeros(packed_pair.target, tmp_path / "mine", "model.layers.1.mlp.up_proj.weight")
    options = options_for(folder, tmp_path / "run")
    with pytest.raises(ModelConfigError, match="is damaged"):
        run.train(options)
    assert not options.output.exists()
    assert run._TrainingRun(replace(options, allow_zero_weights=True))
