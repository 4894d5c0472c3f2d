"""The Triton kernels agree with transformers, and a token's logits never depend on how it was computed."""

import pytest
import torch

from dspark.models import families
from dspark.models.config import MoeConfig
from dspark.models.engines.on_cuda import attention_plan, trial
from dspark.models.engines.on_torch.coded.experts_on_torch import Gating
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.routed_experts import ExpertProjection, ExpertWeights
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import write_target
from tests.dspark.models.engines.on_cuda.kernel_targets import load_kernels, logits_of
from tests.dspark.models.family_cases import CASES, FROM_KEYS, GEMMA4, Case, published_config, random_model
from tests.dspark.models.quantized_checkpoints import quantize

pytestmark = [pytest.mark.system, pytest.mark.gpu]

DENSE_FAMILIES = [
    *("llama3", "llama-yarn", "mistral-window", "qwen2", "qwen3-yarn", "smollm3", "gemma3", "phi3-longrope"),
    *("granite", "granite-unrotated", "muse-glimmer"),
]
OTHER_FAMILIES = [
    *("granite-experts", "granite-shared", "qwen2-experts", "qwen3-experts", "gpt-oss"),
    *("qwen3.5", "qwen3.5-experts", "qwen3.5-yarn", "gemma4-small", "gemma4-unified", "gemma4-experts"),
]
ONE_LAYER = {"num_hidden_layers": 1}
SMOLLM2 = {"hidden_size": 576, "num_attention_heads": 9, "num_key_value_heads": 3, "head_dim": 64}
ODD_SIZES = {
    "smollm2-sizes": Case("Llama", ONE_LAYER | SMOLLM2 | {"intermediate_size": 200}),
    "head-96": Case("Llama", ONE_LAYER | {"head_dim": 96, "num_attention_heads": 2, "num_key_value_heads": 2}),
    "head-256": Case("Qwen3", ONE_LAYER | {"head_dim": 256, "num_attention_heads": 2, "num_key_value_heads": 1}),
    "head-512": Case("Gemma4", GEMMA4 | FROM_KEYS | {"global_head_dim": 512}),
}
TOKENS = [(37 * n * n + 11) % 288 for n in range(300)]


def load(case, folder):
    reference = random_model(case).to(torch.bfloat16).float()
    reference.save_pretrained(folder)
    return reference, load_kernels(folder)


@pytest.mark.expensive_except("qwen2", "gemma3", "smollm2-sizes", "gpt-oss", "gemma4-small", "qwen3.5-yarn")
@pytest.mark.parametrize("name", [*DENSE_FAMILIES, *OTHER_FAMILIES, *ODD_SIZES])
def test_logits_agree_with_transformers(kernel_gpu, tmp_path, name):
    reference, model = load((CASES | ODD_SIZES)[name], tmp_path)
    cache = model.new_cache(2, 80)
    found = torch.cat([logits_of(model, cache, [Segment(1, a, TOKENS[a:b])]) for a, b in ((0, 14), (14, 16))])
    wanted = reference(torch.tensor([TOKENS[:16]])).logits[0]
    assert (found - wanted).norm() < 0.06 * wanted.norm()


@pytest.mark.expensive_except("full")
@pytest.mark.parametrize("window", [None, 70], ids=["full", "window"])
def test_a_token_has_equal_bits_however_it_is_computed(kernel_gpu, tmp_path, monkeypatch, window):
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 512}
    _, model = load(Case("Mistral", {"num_hidden_layers": 2, "sliding_window": window, **heads}), tmp_path)
    assert model.description.window == (window or 0)
    cache = model.new_cache(3, 300)
    for network in cache.networks:
        network.fill_(torch.nan)  # what earlier requests may have left
    start, end = attention_plan.SPAN_TOKENS - 2, attention_plan.SPAN_TOKENS + 2
    with monkeypatch.context() as patch:
        patch.setattr(attention_plan, "MAX_SPLIT_ITEMS", 0)
        wanted = logits_of(model, cache, [Segment(0, 0, TOKENS[:end])], range(start, end))
    assert wanted.isfinite().all()

    steps = [logits_of(model, cache, [Segment(0, at, TOKENS[at : at + 1])]) for at in range(start, end)]
    assert torch.equal(torch.cat(steps), wanted)

    model.copy_kv(cache, 0, 1, start - 5)
    wrong_drafts = Segment(1, start - 5, [*TOKENS[start - 5 : start + 1], 7, 7, 7])
    assert torch.equal(logits_of(model, cache, [wrong_drafts], [5]), wanted[:1])

    saved = model.save_kv(cache, 1, start)
    saved_window = window and model.save_state(cache, 1, start)
    model.free_slot(cache, 1)
    model.restore_kv(cache, saved, 2, start)
    if window:
        model.restore_state(cache, saved_window, 2)
    batch = [Segment(1, 0, TOKENS[100:170]), Segment(2, start, TOKENS[start:end]), Segment(0, end, [5])]
    assert torch.equal(logits_of(model, cache, batch, range(70, 74)), wanted)


@pytest.mark.expensive_except("qwen3.5-experts")
@pytest.mark.parametrize("name", ["qwen3.5-experts", "qwen3.5-yarn", "gpt-oss", "gemma4-small", "gemma4-experts"])
def test_other_families_have_equal_bits_too(kernel_gpu, tmp_path, name):
    case = CASES[name]
    if name == "qwen3.5-experts":
        layers = {"num_hidden_layers": 2, "layer_types": ["linear_attention", "full_attention"]}
        case = case._replace(fields=case.fields | layers | {"linear_num_value_heads": 2, "linear_num_key_heads": 1})
    _, model = load(case, tmp_path)
    cache = model.new_cache(3, 80)
    for tensor in *cache.networks, *((cache.recurrent.states, cache.recurrent.inputs) if cache.recurrent else ()):
        tensor.fill_(torch.nan)  # what earlier requests may have left
    wanted = logits_of(model, cache, [Segment(0, 0, TOKENS[:34])], range(28, 34))
    assert wanted.isfinite().all()

    logits_of(model, cache, [Segment(1, 0, TOKENS[:2]), Segment(2, 0, TOKENS[5:9])])
    logits_of(model, cache, [Segment(1, 2, TOKENS[2:28], rollback_floor=28)])
    wrong_drafts = Segment(1, 28, [*TOKENS[28:31], 7, 7])
    assert torch.equal(logits_of(model, cache, [Segment(2, 3, [5]), wrong_drafts], [1, 2, 3]), wanted[:3])

    model.copy_kv(cache, 1, 2, 31)
    if cache.recurrent:
        model.restore_state(cache, model.save_state(cache, 1, 31), 2)
    found = logits_of(model, cache, [Segment(2, 31, TOKENS[31:34]), Segment(1, 31, TOKENS[31:32])])
    assert torch.equal(found, wanted[[3, 4, 5, 3]])


@pytest.mark.parametrize("matrix_format", MatrixFormat, ids=lambda each: each.name)
def test_every_format_is_right_in_products_and_experts(kernel_gpu, matrix_format):
    device = torch.device("cuda")
    assert trial._compare_tiles(device, matrix_format) is None
    assert trial._compare_experts(device, MoeConfig(count=9, active=3, width=32), matrix_format) is None


@pytest.mark.parametrize("matrix_format", list(MatrixFormat)[1:], ids=lambda each: each.name)
def test_every_code_is_decoded_to_its_weight(kernel_gpu, matrix_format):
    from dspark.models.engines.on_cuda.kernels import matmul

    device = torch.device("cuda")
    matrix = trial.make_random_matrix(16, 128, matrix_format, torch.device("cpu"))._replace(factors=None)
    codes = torch.arange(matrix.codes.numel()).mul(37).remainder(256).view_as(matrix.codes).to(torch.uint8)
    if matrix_format in (MatrixFormat.FP8, MatrixFormat.FP8_BLOCKS):
        codes[codes & 0x7F == 0x7F] = 0  # NaN
    elif matrix_format is MatrixFormat.NVFP4:
        matrix = matrix._replace(scales=torch.arange(128, dtype=torch.uint8).remainder(127).view(16, 8))
    matrix = matrix._replace(codes=codes)
    identity = torch.eye(128).to(device, torch.bfloat16)
    tile = matmul.QUANTIZED_TILES[0]
    found = matmul.multiply(identity, matrix.to(device, torch.bfloat16), None, None, None, torch.float32, tile)
    tolerance = 2**-8 if matrix_format is MatrixFormat.FP8_BLOCKS else 0
    torch.testing.assert_close(found.cpu().T, matrix.decode(torch.float32), rtol=tolerance, atol=0)


@pytest.mark.expensive
@pytest.mark.parametrize("kind", ["fp8", "fp8-rows", "fp8-blocks", "nvfp4"])
def test_a_quantised_checkpoint_agrees_with_its_expanded_weights(kernel_gpu, tmp_path, kind):
    original = write_target(tmp_path / "bf16", hidden_size=256, intermediate_size=128, num_hidden_layers=2)
    folders = quantize(original, tmp_path / kind, {r"[qk]_proj|mlp|lm_head": kind, "o_proj": "fp8"})
    models = map(load_kernels, folders)
    found, wanted = (logits_of(model, model.new_cache(1, 80), [Segment(0, 0, TOKENS[:5])]) for model in models)
    assert (found - wanted).norm() < 0.03 * wanted.norm()


def test_equal_and_missing_scores_choose_the_lowest_experts(kernel_gpu):
    from dspark.models.engines.on_cuda.kernels import experts

    device = torch.device("cuda")
    projections = [ExpertProjection(trial.make_random_matrix(5 * 32, 32, MatrixFormat.FLOATS, device), None)] * 3
    weights = ExpertWeights(MoeConfig(count=5, active=2, width=32), projections, Gating(), None)
    scores = [[0, 1, 1, 1, 1], [0, 1, 1, 0, 0], [torch.nan] * 5, [0, 1, 0, 0, 1]]
    x = torch.ones(4, 32, dtype=torch.bfloat16, device=device)
    tied, wanted, _, other = experts.run_experts(x, torch.tensor(scores).to(x), weights, 16)
    assert torch.equal(tied, wanted)
    assert not torch.equal(tied, other)


@pytest.mark.expensive
@pytest.mark.parametrize("name", ["qwen3.5-experts", "gpt-oss", "gemma4-small", "gemma4-experts"])
def test_other_families_pass_the_trial(kernel_gpu, name):
    assert trial.find_kernel_fault("cuda", families.from_hf(published_config(CASES[name]))) is None


def test_the_kernels_pass_their_trial_and_wrong_ones_do_not(kernel_gpu, monkeypatch):
    from dspark.models.engines.on_cuda.kernels import matmul

    assert trial.find_kernel_fault("cuda") is None
    multiply = matmul.multiply
    monkeypatch.setattr(matmul, "multiply", lambda *given: multiply(*given) * (1 + 1e-6 * given[-1].rows))
    assert "other bits" in trial.find_kernel_fault("cuda")
