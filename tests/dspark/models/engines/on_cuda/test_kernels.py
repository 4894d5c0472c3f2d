"""The Triton kernels agree with transformers, and a token's logits never depend on how it was computed."""

import pytest
import torch

from dspark.models.engines.on_cuda import attention_plan, trial
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.segments import Segment
from dspark.targets.source import open_target
from tests.dspark.models.family_cases import CASES, Case, random_model

pytestmark = [pytest.mark.system, pytest.mark.gpu]

DENSE_FAMILIES = [
    *("llama3", "llama-yarn", "mistral-window", "qwen2", "qwen3-yarn", "smollm3", "gemma3", "phi3-longrope"),
    *("granite", "granite-unrotated", "muse-glimmer"),
]
ONE_LAYER = {"num_hidden_layers": 1}
SMOLLM2 = {"hidden_size": 576, "num_attention_heads": 9, "num_key_value_heads": 3, "head_dim": 64}
ODD_SIZES = {
    "smollm2-sizes": Case("Llama", ONE_LAYER | SMOLLM2 | {"intermediate_size": 200}),
    "head-96": Case("Llama", ONE_LAYER | {"head_dim": 96, "num_attention_heads": 2, "num_key_value_heads": 2}),
    "head-256": Case("Qwen3", ONE_LAYER | {"head_dim": 256, "num_attention_heads": 2, "num_key_value_heads": 1}),
}
TOKENS = [(37 * n * n + 11) % 288 for n in range(300)]


def load(case, folder):
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    reference = random_model(case).to(torch.bfloat16).float()
    reference.save_pretrained(folder)
    operators = TritonOperators(torch.device("cuda"))
    return reference, PagedTarget.load(open_target(str(folder)), device="cuda", max_positions=320, operators=operators)


def logits_of(model, cache, segments, rows=None):
    logits = model.forward(cache, segments, logit_rows=rows).logits
    return torch.tensor(logits.fetch_rows(range(len(logits.argmax_ids))))


@pytest.mark.expensive_except("qwen2", "gemma3", "smollm2-sizes", "head-96")
@pytest.mark.parametrize("name", [*DENSE_FAMILIES, *ODD_SIZES])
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
    model.free_slot(cache, 1)
    model.restore_kv(cache, saved, 2, start)
    batch = [Segment(1, 0, TOKENS[100:170]), Segment(2, start, TOKENS[start:end]), Segment(0, end, [5])]
    assert torch.equal(logits_of(model, cache, batch, range(70, 74)), wanted)


def test_the_kernels_pass_their_trial_and_wrong_ones_do_not(kernel_gpu, monkeypatch):
    from dspark.models.engines.on_cuda.kernels import matmul

    assert trial.find_kernel_fault("cuda") is None
    multiply = matmul.multiply
    monkeypatch.setattr(matmul, "multiply", lambda *given: multiply(*given) * (1 + 1e-6 * given[-1].rows))
    assert "other bits" in trial.find_kernel_fault("cuda")
