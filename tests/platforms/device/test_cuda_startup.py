"""What a start on a GPU decides before it loads: the engine, where the drafter runs, and whether the VRAM suffices."""

import json
from copy import replace

import pytest
import torch

from dspark.app.multi_model.fitting import TrialPlanner
from dspark.app.serving import model_setup, placement, verifier_setup, worker_setup
from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.random_models import tiny_hybrid
from dspark.random_models.tiny_pair import write_noisy_copy, write_target, write_target_with_mtp_head
from dspark.startup.settings import (
    AnswerMemoryOptions,
    DecodingOptions,
    DraftingOptions,
    ModelOptions,
    ParallelismOptions,
    WorkAhead,
)
from dspark.startup.settings.speculation import RequestGroups
from dspark.startup.settings.verifier import VerifierOptions
from dspark.targets.source import open_target
from dspark_spark import build
from tests.lab.fake_cuda import FakeCuda

GIB = 1 << 30
ON_GPU = ModelEngineOptions(device="cuda", dtype="bf16", role="verifier")


def choose(target, **changes):
    return register.choose(open_target(str(target)), replace(ON_GPU, **changes))


def resolve(target, speculative, *, options=None, workers=1, **arguments):
    model = ModelOptions(str(target), **{"device": "cuda"} | (options or {}))
    text = json.dumps(speculative, default=str)
    return model_setup.resolve(model, model_setup.describe(model), text, workers=workers, **arguments)


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({}, "cuda"),
        ({"device": "cuda:1"}, "cuda"),
        ({"engine": "cuda"}, "cuda"),
        ({"engine": "torch"}, "torch"),
        ({"dtype": "fp32"}, "torch"),
        ({"ranks": 2}, "cuda"),
        ({"ranks": 2, "dtype": "fp32"}, "torch"),
        ({"role": None}, "torch"),
        ({"role": "draft model"}, "torch"),
        ({"role": "draft model", "engine": "cuda"}, "torch"),
        ({"device": "cpu"}, "torch"),
    ],
)
def test_the_engine_takes_a_dense_target_on_gpus(gpu, tiny_pair, changes, name):
    engine = choose(tiny_pair.target, **changes)
    assert (engine.name, engine.choice_reason) == (name, "")
    assert engine.prefill_chunk_tokens() == (4096 if name == "cuda" else 256)
    assert engine.description.has_kv_pool == (name == "cuda")


@pytest.mark.parametrize(
    ("changes", "message"),
    [({"device": "cpu"}, "give --device cuda"), ({"dtype": "fp32"}, "bf16 only")],
)
def test_the_named_engine_refuses_other_options(tiny_pair, changes, message):
    with pytest.raises(ModelConfigError, match=message):
        choose(tiny_pair.target, engine="cuda", **changes)


@pytest.mark.parametrize("reason", ["more than 512 dimensions", "compute capability 7.5", "ROCm"])
def test_other_models_and_gpus_go_to_torch_with_the_reason(gpu, tiny_pair, tmp_path, reason):
    target = write_target(tmp_path / "wide", head_dim=1024) if "512" in reason else tiny_pair.target
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(torch.cuda, "get_device_capability", lambda device: (7, 5))
        patch.setattr(torch.version, "hip", "7.0" if reason == "ROCm" else None)
        engine = choose(target)
        assert engine.name == "torch"
        assert reason in engine.choice_reason
        with pytest.raises(ModelConfigError, match=f"^--engine cuda: .*{reason}: give --engine torch$"):
            choose(target, engine="cuda")


@pytest.mark.parametrize("kind", ["block drafter", "draft model"])
def test_a_local_drafter_runs_inside_the_round_without_a_worker(gpu, tiny_pair, tmp_path, capsys, kind):
    drafter = tiny_pair.drafter if kind == "block drafter" else write_noisy_copy(tmp_path / "copy", tiny_pair.target)
    model = resolve(tiny_pair.target, {"model": drafter})
    assert model.pair.drafts_in_round
    assert model.shape.slots == 256
    with worker_setup.local_workers(model.child_options, model.pair, 1, restart=False) as workers:
        assert workers == []
    model_setup.announce_loading(model)
    lines = " ".join(capsys.readouterr().out.split())
    assert "cuda engine, bf16, on cuda, stand-in for CUDA, the drafter inside the round" in lines
    assert f"in a KV cache of {model.shape.kv_cache_tokens:,} tokens" in lines


@pytest.mark.parametrize(
    ("fields", "arguments", "reason"),
    [
        ({}, {"workers": 2}, "--workers is 2"),
        ({}, {"has_remote_workers": True}, "other machines can draft too"),
        ({}, {"worker_only_option": "--stop-below"}, "only a worker obeys --stop-below"),
        ({"draft_support": 64}, {}, "only a worker obeys draft_support"),
        ({"draft_reach": 64}, {}, "only a worker obeys this drafter's draft_reach"),
    ],
)
def test_a_drafter_that_needs_a_worker_gets_one(gpu, tiny_pair, tmp_path, capsys, fields, arguments, reason):
    drafter = write_noisy_copy(tmp_path / "copy", tiny_pair.target)
    model = resolve(tiny_pair.target, {"model": drafter, **fields}, **arguments)
    assert (model.pair.engine.name, model.pair.drafts_in_round, model.shape.slots) == ("cuda", False, 8)
    assert f"not inside the round on the GPU, because {reason}" in " ".join(capsys.readouterr().out.split())


def test_a_hybrid_with_experts_runs_its_mtp_head_inside_the_round(gpu, tmp_path):
    target = write_target_with_mtp_head(tmp_path / "hybrid", experts=True)
    pair = resolve(target, {"method": "mtp", "draft_reach": 64}).pair
    assert (pair.engine.name, pair.drafts_in_round) == ("cuda", True)


def test_a_draft_model_that_the_engine_lacks_and_any_drafter_beside_torch_get_a_worker(gpu, tiny_pair, tmp_path):
    assert not resolve(tiny_pair.target, {"model": tiny_hybrid.write(tmp_path / "hybrid")}).pair.drafts_in_round
    assert not resolve(tiny_pair.target, {"model": tiny_pair.drafter}, options={"engine": "torch"}).pair.drafts_in_round
    assert resolve(tiny_pair.target, {"model": tiny_pair.drafter, "draft_reach": 64}).pair.drafts_in_round


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({}, None),
        ({"drafting": DraftingOptions(copy=False, stop_below=0.0, work_ahead=WorkAhead.OFF, draft_shortlist=9)}, None),
        ({"drafting": DraftingOptions(stop_below=0.3)}, "--stop-below"),
        ({"drafting": DraftingOptions(work_ahead=WorkAhead.ON)}, "--work-ahead on"),
        ({"drafting": DraftingOptions(draft_block_size=5)}, "--draft-block-size"),
        ({"decoding": DecodingOptions(request_groups=RequestGroups.TWO)}, "--request-groups 2"),
        ({"remembering": AnswerMemoryOptions(remember_answers=True)}, "--remember-answers"),
    ],
)
def test_the_options_that_only_a_worker_obeys(options, named):
    assert VerifierOptions(**options).worker_only_option == named


@pytest.mark.parametrize("is_named", [False, True])
def test_prompt_lookup_replaces_an_unnamed_drafter_that_fails_to_load(gpu, tiny_pair, monkeypatch, is_named):
    def build_without_drafter(pair, settings):
        if pair.drafts_in_round:
            raise build.LocalDrafterError("it is damaged")
        return pair

    monkeypatch.setattr(build, "build", build_without_drafter)
    model = resolve(tiny_pair.target, {"model": tiny_pair.drafter})
    arguments = replace(model.pair, is_named=is_named), verifier_setup.spark_settings(model, VerifierOptions())
    if is_named:
        with pytest.raises(build.LocalDrafterError):
            verifier_setup.load_spark(*arguments)
    else:
        assert verifier_setup.load_spark(*arguments).speculative.is_prompt_lookup


@pytest.mark.parametrize(
    ("capacity_gib", "options", "remedy"),
    [(0.5, {}, ": lower --max-num-batched"), (50, {"gpu_memory_utilization": 0.01}, ": raise --gpu-memory-util")],
)
def test_a_lack_of_vram_is_refused_with_a_remedy(tiny_pair, capacity_gib, options, remedy):
    with (
        FakeCuda(capacity=int(capacity_gib * GIB)),
        pytest.raises(UserError, match=f"needs 0.8 GiB of VRAM .*{remedy}"),
    ):
        resolve(tiny_pair.target, {"method": "suffix"}, options=options)


def make_planner(target, speculative):
    return TrialPlanner(
        options=ModelOptions(str(target), device="cuda"),
        speculative=json.dumps(speculative, default=str),
        place=placement.place(ParallelismOptions(), {}),
        workers=1,
        names_workers=False,
        draft_shortlist=None,
    )


def test_a_gateway_evicts_a_model_only_when_the_vram_is_taken(tiny_pair):
    planner = make_planner(tiny_pair.target, {"model": tiny_pair.drafter})
    with FakeCuda(capacity=8 * GIB) as gpu:
        pair = planner.choose_pair(model_setup.describe(planner.options))
        assert pair.drafts_in_round
        assert planner.plan(pair).is_sufficient
        gpu.memory += 15 * GIB // 2
        assert not planner.plan(pair).is_sufficient


def test_another_engine_ignores_the_share_with_a_warning(gpu, tiny_pair, capsys):
    resolve(tiny_pair.target, {"method": "suffix"}, options={"engine": "torch", "gpu_memory_utilization": 0.5})
    assert "warning: --gpu-memory-utilization is ignored: the engine torch" in "".join(capsys.readouterr())


def test_weights_beyond_the_vram_get_only_remedies_that_can_work(tiny_pair):
    with FakeCuda(capacity=1 << 16), pytest.raises(UserError) as refusal:
        resolve(tiny_pair.target, {"method": "suffix"}, options={"max_context": 256})
    assert all(remedy in str(refusal.value) for remedy in ("FP8", "--tensor-parallel-size", "GGUF"))
    assert not any(remedy in str(refusal.value) for remedy in ("lower --max", "--engine torch"))


def test_buffers_beyond_the_vram_can_be_made_smaller(tiny_pair):
    with FakeCuda(capacity=GIB // 2), pytest.raises(UserError, match=r"lower --max-context.*--engine torch"):
        resolve(tiny_pair.target, {"method": "suffix"}, options={"max_context": 256})


def test_a_share_of_the_vram_without_a_device_names_the_device(tiny_pair, capsys):
    resolve(tiny_pair.target, {"method": "suffix"}, options={"device": "cpu", "gpu_memory_utilization": 0.5})
    assert "the model runs on the CPU: give --device cuda" in " ".join(capsys.readouterr().out.split())
