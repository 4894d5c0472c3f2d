"""A target that has taken a checkpoint computes what one does that was loaded from it, on every engine."""

import json
import shutil
from contextlib import nullcontext
from copy import replace

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files import kept_files
from dspark.models.segments import Segment
from dspark.process.memory import host_memory
from dspark.random_models.tiny_pair import write_target
from dspark.targets import checkpoints
from dspark.targets.checkpoints import CheckpointError, open_checkpoint, stage_weights
from dspark.targets.source import open_target
from dspark_spark.engine.cache_reset import clear_prefix_cache
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.models.quantized_checkpoints import quantize, write_moe_qwen
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import cuda_rig, logprobs_of
from tests.support.checkpoints import DAMAGES, change_tensors, write_damaged, write_shards, write_step

POSITIONS = 64
PROMPT = list(range(3, 43))


def open_engine(folder, **options):
    return register.choose(open_target(str(folder)), ModelEngineOptions(threads=1, role="verifier", **options))


def compute_logits(target):
    return np.array(target.forward(target.new_cache(1, POSITIONS), [Segment(0, 0, PROMPT)]).logits)


def stage(engine, target, folder):
    return stage_weights(open_checkpoint(engine, folder), target, lambda new_engine: new_engine.load(POSITIONS))


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    return write_target(tmp_path_factory.mktemp("first") / "target", head_dim=32, intermediate_size=1024)


@pytest.mark.parametrize(
    "options",
    [{}, {"quantization": "int8", "kv_cache_dtype": "int8"}, {"engine": "torch", "dtype": "fp32"}],
    ids=["packed", "quantised", "torch"],
)
def test_a_cpu_target_changes_at_the_commit_and_no_longer_needs_the_files(first, tmp_path, options):
    step = write_step(tmp_path / "step", first, seed=1)
    engine = open_engine(first, **options)
    target = engine.load(POSITIONS)
    old_logits = compute_logits(target)
    new_logits = compute_logits(open_engine(step, **options).load(POSITIONS))
    assert not np.array_equal(old_logits, new_logits)

    commit = stage(engine, target, step)
    assert np.array_equal(compute_logits(target), old_logits)
    commit()
    with (step / "model.safetensors").open("r+b") as file:
        file.write(bytes((step / "model.safetensors").stat().st_size))
    assert np.array_equal(compute_logits(target), new_logits)


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_checkpoint_is_refused_with_its_cause(first, tmp_path, damage):
    with pytest.raises(CheckpointError, match=DAMAGES[damage][1]):
        open_checkpoint(open_engine(first), write_damaged(tmp_path / "step", first, damage))


@pytest.mark.parametrize("change", ["swapped", "swapped-special", "added", "left-out"])
def test_only_a_tokenizer_that_gives_an_id_another_meaning_is_refused(first, tmp_path, change):
    file = write_step(tmp_path / "step", first, seed=1) / "tokenizer.json"
    fields = json.loads(file.read_text())
    vocab, added = fields["model"]["vocab"], fields["added_tokens"]
    if change == "swapped":
        vocab["a"], vocab["b"] = vocab["b"], vocab["a"]
    elif change == "swapped-special":
        added[0]["content"], added[1]["content"] = added[1]["content"], added[0]["content"]
    else:
        added.append(added[-1] | {"id": added[-1]["id"] + 1, "content": "<think>"})
    file.write_text(json.dumps(fields))
    if change == "left-out":
        file.unlink()
    engine = open_engine(first)
    checkpoint = open_checkpoint(engine, file.parent)
    is_refused = change.startswith("swapped")
    with pytest.raises(CheckpointError, match="another tokenizer") if is_refused else nullcontext():
        checkpoints.compare_tokens(checkpoint, engine.source.tokenizer())


def test_files_that_change_after_their_check_are_refused(first, tmp_path):
    engine = open_engine(first)
    step = write_step(tmp_path / "step", first, seed=1)
    checkpoint = open_checkpoint(engine, step)
    change_tensors(step, lambda tensors: tensors["model.norm.weight"].mul_(2))
    with pytest.raises(CheckpointError, match="has changed while it was read"):
        stage_weights(checkpoint, engine.load(POSITIONS), lambda new_engine: new_engine.load(POSITIONS))
    with pytest.raises(CheckpointError, match="other weights than expected"):
        open_checkpoint(engine, step, checkpoint.weights_digest)


def test_shards_that_are_saved_over_the_loaded_ones_are_refused_until_all_are_new(first, tmp_path):
    folder = write_step(tmp_path / "step", first, seed=1)
    write_shards(folder, load_file(folder / "model.safetensors"))
    (folder / "model.safetensors").unlink()
    engine = open_engine(first)
    loaded = open_checkpoint(engine, folder)
    checkpoints.refuse_partial_overwrite(open_checkpoint(engine, folder), loaded)

    next_step = write_step(tmp_path / "next", first, seed=2)
    write_shards(next_step, load_file(next_step / "model.safetensors"))
    first_shard, second_shard = sorted(next_step.glob("model-*"))
    first_shard.replace(folder / first_shard.name)
    with pytest.raises(CheckpointError, match=f"{second_shard.name} is still that of the loaded checkpoint"):
        checkpoints.refuse_partial_overwrite(open_checkpoint(engine, folder), loaded)
    second_shard.replace(folder / second_shard.name)
    checkpoints.refuse_partial_overwrite(open_checkpoint(engine, folder), loaded)


def test_new_files_in_the_folder_of_the_start_are_not_taken_for_the_kept_ones(first, tmp_path):
    folder = shutil.copytree(first, tmp_path / "policy")
    with kept_files.keeping():
        engine = open_engine(folder)
        assert open_checkpoint(engine, folder).weights_digest == engine.source.weights_digest()
        change_tensors(folder, lambda tensors: tensors["model.norm.weight"].mul_(2))
        with pytest.raises(CheckpointError, match="save to another folder"):
            open_checkpoint(engine, folder)


def test_a_lack_of_ram_is_refused_before_the_load(first, monkeypatch):
    engine = open_engine(first)
    monkeypatch.setattr(host_memory, "free_bytes", lambda: 1000)
    with pytest.raises(CheckpointError, match="of RAM"):
        stage_weights(open_checkpoint(engine, first), None, pytest.fail)


def test_a_gguf_takes_no_weights():
    engine = register.choose(open_target("embedded"), ModelEngineOptions())
    assert "safetensors" in checkpoints.find_obstacle(engine)


def reload_on_gpu(rig, first, folder):
    engine = open_engine(first, device="cuda", dtype="bf16")
    assert engine.name == "cuda"
    return stage_weights(open_checkpoint(engine, folder), rig.engine.core.model, pytest.fail)


def answer_on(rig):
    reader = rig.answer(PROMPT, max_tokens=6, logprobs=2)
    return reader.ids, logprobs_of(reader), reader.last.cached_tokens


def check_copy_in_place(gpu, first, step, **options):
    expected = answer_on(cuda_rig(step, **options))
    rig = cuda_rig(first, **options)
    assert answer_on(rig) != expected
    core = rig.engine.core
    round_ = core.model_runner._round
    graph_count = round_.graph_count

    gpu.reset()
    commit = reload_on_gpu(rig, first, step)
    assert gpu.counts.bytes_up == 0
    commit()
    clear_prefix_cache(core)
    assert answer_on(rig) == expected
    assert core.model_runner._round is round_
    assert round_.graph_count >= graph_count > 0


@pytest.mark.system
@pytest.mark.expensive_except("gpt-oss", "gemma4-small")
@pytest.mark.parametrize("name", CASES)
def test_captured_graphs_compute_with_the_new_weights_of_every_family(name, tmp_path):
    first = write_target(tmp_path / "first")
    random_model(CASES[name]).save_pretrained(first)
    if checkpoints.find_obstacle(open_engine(first, engine="torch", dtype="fp32")):
        pytest.skip("this family takes no new weights")
    with FakeCuda() as gpu:
        check_copy_in_place(gpu, first, write_step(tmp_path / "step", first, seed=1))


@pytest.mark.system
def test_recurrent_layers_and_quantised_matrices_are_copied_in_place_and_another_format_is_refused(tmp_path):
    floats = write_moe_qwen(tmp_path / "floats", max_position_embeddings=1024)
    first, _ = quantize(floats, tmp_path / "first")
    step, _ = quantize(write_step(tmp_path / "next-floats", floats, seed=1), tmp_path / "step")
    with FakeCuda() as gpu:
        check_copy_in_place(gpu, first, step)
        with pytest.raises(CheckpointError, match="save it in the same format"):
            reload_on_gpu(cuda_rig(first), first, floats)


@pytest.mark.system
def test_the_torch_engine_on_a_gpu_copies_in_place_in_bf16(tmp_path):
    first = write_target(tmp_path / "first")
    random_model(CASES["gpt-oss"]).save_pretrained(first)  # its sinks are held in another dtype than the rest
    step = write_step(tmp_path / "step", first, seed=1)
    with FakeCuda():
        engines = [open_engine(folder, engine="torch", device="cuda", dtype="bf16") for folder in (first, step)]
        for engine in engines:
            engine.options = replace(engine.options, role=None)  # so that the logits come to the host
        target, expected = (engine.load(POSITIONS) for engine in engines)
        assert target.network.dtype is torch.bfloat16
        assert not np.array_equal(compute_logits(target), compute_logits(expected))
        stage(engines[0], target, step)()
        assert np.array_equal(compute_logits(target), compute_logits(expected))
