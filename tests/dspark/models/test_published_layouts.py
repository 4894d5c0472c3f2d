"""Text models inside wrappers, experts in MXFP4, configs as their makers write them, and what is refused by name."""

import json

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.models.config import ModelConfigError
from dspark.models.engines.shares import check_ranks
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.targets.loading import load_for_serving
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.models.family_cases import CASES, WRAPPERS, in_mxfp4, published_config, random_model, wrapped_model

TOKENS = list(range(20, 50))
GEMMA_3_4B = {
    "architectures": ["Gemma3ForConditionalGeneration"],
    "text_config": {
        "hidden_size": 2560,
        "intermediate_size": 10240,
        "model_type": "gemma3_text",
        "num_hidden_layers": 34,
        "rope_scaling": {"factor": 8.0, "rope_type": "linear"},
        "sliding_window": 1024,
    },
}


def check_logits(directory, reference, dtype="fp32"):
    model, _ = load_for_serving(open_target(str(directory)), device="cpu", dtype=dtype, max_positions=32)
    found = torch.as_tensor(model.forward(model.new_cache(1, 32), [Segment(0, 0, TOKENS)]).logits)
    wanted = reference(torch.tensor([TOKENS])).logits[0]
    errors = (found - wanted).abs().amax(1) / wanted.abs().max()
    error, bound = (errors.max(), 2e-5) if dtype == "fp32" else (errors.median(), 2e-3)
    assert float(error) < bound


@pytest.mark.parametrize("name", WRAPPERS)
def test_the_text_model_inside_a_wrapper(name, tmp_path):
    reference = wrapped_model(name)
    reference.save_pretrained(tmp_path)
    assert any("vision" in tensor or "visual" in tensor for tensor in load_file(tmp_path / "model.safetensors"))
    check_logits(tmp_path, reference)


@pytest.mark.parametrize("dtype", ["fp32", "packed16"])
def test_experts_in_mxfp4(dtype, tmp_path):
    reference = random_model(CASES["gpt-oss"])
    in_mxfp4(reference, tmp_path)
    check_logits(tmp_path, reference, dtype)


def test_what_google_leaves_out_of_a_config(tmp_path):
    config = from_hf(GEMMA_3_4B)
    assert (config.vocab_size, config.heads, config.kv_heads, config.max_context) == (262_208, 8, 4, 131_072)
    (tmp_path / "config.json").write_text(json.dumps(GEMMA_3_4B))
    sizes = open_outline(str(tmp_path)).config
    assert (sizes.vocab_size, sizes.layers, sizes.tied_embeddings) == (262_208, 34, True)


def test_keys_and_values_of_a_reusing_layer_are_published_and_not_read(tmp_path):
    reference = random_model(CASES["gemma4-small"])
    reference.save_pretrained(tmp_path)
    unread = {f"model.layers.4.self_attn.{part}_proj.weight": torch.ones(128, 64) for part in "kv"}
    save_file(load_file(tmp_path / "model.safetensors") | unread, tmp_path / "model.safetensors")
    check_logits(tmp_path, reference)


@pytest.mark.parametrize("damage", ["missing", "misshapen"])
def test_a_damaged_expert_is_named(damage, tmp_path):
    random_model(CASES["qwen3-experts"]).save_pretrained(tmp_path)
    tensors, name = load_file(tmp_path / "model.safetensors"), "model.layers.1.mlp.experts.2.up_proj.weight"
    del tensors[name]
    save_file(tensors | ({name: torch.ones(32, 32)} if damage == "misshapen" else {}), tmp_path / "model.safetensors")
    with pytest.raises(ModelConfigError, match=r"layers\.1\.mlp\.experts\.up_proj\.weight of expert 2"):
        dict(open_target(str(tmp_path)).stored())


def test_some_rows_of_stacked_experts(tmp_path):
    random_model(CASES["granite-experts"]).save_pretrained(tmp_path)
    tensor = dict(open_target(str(tmp_path)).stored())["model.layers.0.mlp.experts.up_proj.weight"]
    for rows in (slice(1), slice(95, 97), slice(50, 400), slice(480, 9999)):
        assert np.array_equal(tensor.rows(rows).data, tensor.data[rows])


@pytest.mark.parametrize(
    ("case", "fields", "named"),
    [
        ("granite-unrotated", {"layer_types": ["mamba", "attention"] * 2}, "layer_types: Mamba"),
        ("granite-experts", {"num_experts_per_tok": 7}, "num_experts_per_tok 7"),
        ("granite-experts", {"num_experts_per_tok": 0}, "num_experts_per_tok 0"),
        ("qwen3-experts", {"mlp_only_layers": [0]}, "mlp_only_layers"),
        ("qwen3-experts", {"quantization_config": {"quant_method": "gptq"}}, "quantization_config"),
        ("gpt-oss", {"quantization_config": {"quant_method": "bitsandbytes"}}, "quant_method 'bitsandbytes'"),
        ("gemma4-small", {"num_kv_shared_layers": 3}, "num_kv_shared_layers 3"),
        ("gemma4-small", {"num_kv_shared_layers": -1}, "num_kv_shared_layers -1"),
        ("gemma4-small", {"use_bidirectional_attention": "all"}, "use_bidirectional_attention"),
        ("gemma4-small", {"per_layer_config": {"0": {"head_dim": 64}}}, "per_layer_config"),
    ],
)
def test_what_is_not_computed_is_refused_by_name(case, fields, named):
    with pytest.raises(ModelConfigError, match=named):
        from_hf(published_config(CASES[case]) | fields)


def test_a_wrapper_is_refused_for_its_text_model_or_its_quantisation():
    with pytest.raises(ModelConfigError, match="model_type 'gemma2' is not supported"):
        from_hf(GEMMA_3_4B | {"text_config": {"model_type": "gemma2"}})
    with pytest.raises(ModelConfigError, match="quantization_config"):
        from_hf(GEMMA_3_4B | {"quantization_config": {"quant_method": "awq"}})


def test_ranks_are_refused_by_name():
    with pytest.raises(ModelConfigError, match=r"--tensor-parallel-size 2: ranks cannot .* an input for each layer"):
        check_ranks(from_hf(published_config(CASES["gemma4-small"])), 2)
