"""Models with experts, sinks and layers of several shapes on a GPU: what the host waits for, and what memory takes."""

import json
from copy import replace

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from dspark.app.doctor import device_check
from dspark.app.doctor.drafted_rounds import GREEDY, DraftedRounds
from dspark.drafters.kind import LoadSettings
from dspark.drafters.register import kind_of
from dspark.models.config import MoeConfig
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.on_torch.coded.experts_on_torch import StackedExpertMatrix
from dspark.models.engines.on_torch.coded.formats import decode_fp4
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.engine import TorchEngine
from dspark.models.engines.on_torch.loading import load_target, read_weights
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.models.shapes import target_shapes
from dspark.random_models import tiny_experts
from dspark.random_models.tiny_pair import hf_config, write_target
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.models.engines.on_torch import coded_cases

pytestmark = pytest.mark.system

each_model = pytest.mark.parametrize("config", tiny_experts.MODELS.values(), ids=tiny_experts.MODELS)


def network(config, device):
    return TargetModel(config, tiny_experts.random_weights(config), device=device)


def test_the_check_of_a_gpu_holds_experts_against_the_cpu(gpu, monkeypatch):
    assert device_check.check_experts("cuda").startswith("models like gpt-oss, Qwen, Gemma 4 ")
    honest = StackedExpertMatrix.product
    monkeypatch.setattr(StackedExpertMatrix, "product", lambda *given: honest(*given) * (1 + given[1].is_cuda / 50))
    with pytest.raises(device_check.MismatchError, match="like gpt-oss"):
        device_check.check_experts("cuda")


@each_model
def test_a_pass_waits_once_and_the_cache_is_as_large_as_described(gpu, config):
    model = TorchTarget(network(config, "cuda"))
    before, cache = gpu.memory, model.new_cache(3, 64)
    assert gpu.memory - before == pytest.approx(3 * 64 * model.description.position_bytes, abs=64)
    for segments in [Segment(0, 0, [5])], [Segment(2, 0, [1, 2, 3, 4]), Segment(0, 1, [6]), Segment(1, 0, range(40))]:
        gpu.reset()
        model.forward(cache, segments)
        assert (gpu.counts.uploads, gpu.counts.blocking) == (1, 1)


@each_model
def test_a_copied_prefix_serves_every_layer(gpu, config):
    model = TorchTarget(network(config, "cuda"))
    cache = model.new_cache(2, 16)
    wanted = model.forward(cache, [Segment(0, 0, range(12))]).logits[9:].copy()
    model.copy_kv(cache, 0, 1, 9)
    np.testing.assert_allclose(model.forward(cache, [Segment(1, 9, range(9, 12))]).logits, wanted, atol=1e-4)


def ragged(config):
    """With widths that fill no vector of any processor, so that a number's place in a vector depends on the batch."""
    experts = config.experts and replace(config.experts, width=32 if config.experts.biases else 23)
    odd = {name: getattr(config, name) and 23 for name in ("intermediate_size", "layer_input_size")}
    return replace(config, experts=experts, **odd)


BATCHED = {
    **tiny_experts.MODELS,
    "clamped": replace(tiny_experts.LIKE_QWEN, experts=MoeConfig(6, 2, 32, limit=1.0)),
}


@pytest.mark.parametrize("config", [ragged(config) for config in BATCHED.values()], ids=BATCHED)
def test_a_row_on_a_cpu_has_the_same_bits_in_any_batch(config):
    model, text = network(config, "cpu"), [(37 * n * n + 11) % 96 for n in range(20)]
    cache = model.new_cache(2, 20)
    model.forward(cache, [Segment(slot, 0, text[:2]) for slot in range(2)])
    alone = [model.forward(cache, [Segment(0, at, text[at : at + 1])]).logits for at in range(2, 20)]
    assert torch.equal(model.forward(cache, [Segment(1, 2, text[2:])]).logits, torch.cat(alone))


@pytest.fixture(scope="module")
def published_gpt_oss(tmp_path_factory):
    """With the names and the MXFP4 blocks of its release; and its down matrices of layer 0 as floats."""
    folder = write_target(tmp_path_factory.mktemp("gpt-oss"), num_hidden_layers=1)
    raw = hf_config("GptOssForCausalLM", num_hidden_layers=1, num_local_experts=32, num_experts_per_tok=2)
    (folder / "config.json").write_text(json.dumps(raw))
    shapes = target_shapes(from_hf(raw))
    weights = {name.replace("sinks.weight", "sinks"): coded_cases.normal(*shape) / 4 for name, shape in shapes.items()}
    weights = {name: tensor for name, tensor in weights.items() if ".experts." not in name}
    for name, outputs, inputs in ("gate_up_proj", 192, 64), ("down_proj", 64, 96):
        codes, scales = map(torch.from_numpy, coded_cases.experts(1, inputs, 32 * outputs)[0][0])
        parts = {"blocks": codes.view(32, outputs, -1, 16), "scales": scales.view(32, outputs, -1)}
        parts["bias"] = coded_cases.normal(32, outputs)
        weights |= {f"model.layers.0.mlp.experts.{name}_{part}": tensor for part, tensor in parts.items()}
    save_file(weights, folder / "model.safetensors")
    return folder, decode_fp4(codes, scales)


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_experts_in_mxfp4_give_the_logits_of_their_floats(gpu, published_gpt_oss, device):
    source = open_target(str(published_gpt_oss[0]))
    floats = dict(read_weights(source))
    assert torch.equal(floats["model.layers.0.mlp.experts.down_proj.weight"], published_gpt_oss[1])
    models = load_target(source, device=device, dtype=torch.float32), TargetModel(source.config, floats)
    found, wanted = (model.forward(model.new_cache(1, 8), [Segment(0, 0, range(6))]).logits.cpu() for model in models)
    torch.testing.assert_close(found, wanted, atol=1e-4, rtol=0)


def test_experts_in_mxfp4_stay_at_their_size_and_are_counted_so(gpu, published_gpt_oss):
    source = open_target(str(published_gpt_oss[0]))
    counted = TorchEngine(source, ModelEngineOptions(device="cuda", dtype="bf16")).weight_bytes()
    model = load_target(source, device="cuda", dtype=torch.bfloat16, max_positions=1)
    assert gpu.memory == pytest.approx(counted, rel=0.01)
    assert counted < 0.4 * sum(2 * np.prod(shape) for shape in target_shapes(model.config).values())


def test_a_draft_model_with_experts_drafts_in_graphs(gpu, published_gpt_oss):
    folder, chains = published_gpt_oss[0], []
    outline, kind = open_outline(str(folder)), kind_of(str(folder))
    for device in "cpu", "cuda":
        loading = LoadSettings(device, "fp32", slots=1, max_context=32, stop_below=0.0)
        rounds = DraftedRounds(kind.load(folder, outline, loading), kind.read(str(folder), outline.config), loading)
        rounds.open(0, 9)
        chains.append(rounds.draft([(0, 4, GREEDY)])[0].chain.tokens)
    assert rounds.sampler.eager_reason is None
    assert len(chains[0]) > 4
    assert chains[0] == chains[1]
