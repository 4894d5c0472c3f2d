"""A tiny random model of every family, as transformers makes it."""

import json
from typing import NamedTuple

import torch
import transformers
from safetensors.torch import save_file

from dspark.random_models.tiny_pair import hf_config

ORIGINAL = {"original_max_position_embeddings": 128}
LINEAR = {"rope_scaling": {"rope_type": "linear", "factor": 4.0}}
YARN = {"rope_type": "yarn", "factor": 4.0, **ORIGINAL}
LLAMA3 = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0, **ORIGINAL}
LONGROPE = {"type": "longrope", "short_factor": [1 + n / 8 for n in range(16)], "long_factor": [9.0] * 16}
GEMMA = {"num_hidden_layers": 7, "sliding_window": 9, "tie_word_embeddings": True, "rope_theta": 1e6, **LINEAR}
GRANITE = {
    "embedding_multiplier": 3.0,
    "attention_multiplier": 0.125,
    "residual_multiplier": 0.5,
    "logits_scaling": 4.0,
}
GRANITE_GGUF = {"embedding_scale": 3.0, "attention.scale": 0.125, "residual_scale": 0.5, "logit_scale": 4.0}
EXPERTS = {"num_local_experts": 6, "num_experts_per_tok": 3}
QWEN_EXPERTS = {"num_experts": 6, "num_experts_per_tok": 3, "moe_intermediate_size": 32}
EXPERTS_GGUF = {"expert_count": 6, "expert_used_count": 3}
NARROW_EXPERTS_GGUF = EXPERTS_GGUF | {"expert_feed_forward_length": 32}
SLIDES = [True, True, False, True, False]
GEMMA4 = {
    "num_hidden_layers": 5,
    "layer_types": ["sliding_attention" if slides else "full_attention" for slides in SLIDES],
    "sliding_window": 9,
    "global_head_dim": 64,
    "tie_word_embeddings": True,
    "final_logit_softcapping": 3.0,
    "hidden_size_per_layer_input": 0,
}
GEMMA4_GGUF = {
    "attention.sliding_window": 9,
    "attention.sliding_window_pattern": SLIDES,
    "attention.key_length": 64,
    "attention.key_length_swa": 32,
    "embedding_length_per_layer_input": 0,
    "final_logit_softcapping": 3.0,
    "rope.freq_base": 1e6,
    "rope.freq_base_swa": 1e4,
    "rope_freqs.weight": [1.0] * 8 + [1e30] * 24,
}
HYBRID = {
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 6,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "rope_scaling": {"rope_type": "default", "mrope_section": [2, 1, 1], "mrope_interleaved": True},
}
FROM_KEYS = {"attention_k_eq_v": True, "num_global_key_value_heads": 1, "use_bidirectional_attention": "vision"}
MUSE = {"sliding_window": 9, "qk_scale_factor": 1.7, "output_multiplier": 0.5, "final_logit_softcapping": 3.0}
MUSE_GGUF = {
    "attention.sliding_window": 9,
    "attention.sliding_window_pattern": 4,
    "attention.value_length": 32,
    "logit_scale": 0.5,
    "final_logit_softcapping": 3.0,
}


class Case(NamedTuple):
    """A model to test. If its GGUF is tested too, `gguf` is the metadata that llama.cpp's converter adds."""

    family: str
    fields: dict
    gguf: dict | None = None
    architecture: str = ""


CASES = {
    "llama-linear": Case("Llama", LINEAR, {"rope.scale_linear": 4.0}),
    "llama3": Case("Llama", {"rope_scaling": LLAMA3, "tie_word_embeddings": True}, {"rope_freqs.weight": None}),
    "llama-yarn": Case(
        "Llama", {"rope_scaling": YARN | {"beta_fast": 8.0, "truncate": False, "mscale": 2.0, "mscale_all_dim": 0.5}}
    ),
    "mistral": Case("Mistral", {"sliding_window": 48}),
    "mistral-window": Case("Mistral", {"sliding_window": 9}),
    "qwen2": Case("Qwen2", {"sliding_window": 9, "max_window_layers": 2}, {}),
    "qwen2-window": Case("Qwen2", {"use_sliding_window": True, "sliding_window": 9, "max_window_layers": 2}),
    "qwen3-yarn": Case(
        "Qwen3",
        {"rope_scaling": YARN},
        {"rope.scaling.type": "yarn", "rope.scaling.factor": 4.0, "rope.scaling.original_context_length": 128},
    ),
    "smollm3": Case("SmolLM3", {}, {}),
    "gemma3": Case(
        "Gemma3",
        GEMMA | {"query_pre_attn_scalar": 32},
        {"attention.sliding_window": 9, "rope.freq_base": 1e6, "rope.scaling.factor": 4.0},
    ),
    "gemma3-other": Case("Gemma3", GEMMA | {"sliding_window_pattern": 2, "rope_local_base_freq": 50.0}),
    "phi3-window": Case("Phi3", {"sliding_window": 9}, {"attention.sliding_window": 9}),
    "phi3-longrope": Case(
        "Phi3",
        {"hidden_size": 128, "rope_scaling": LONGROPE, **ORIGINAL},
        {
            "rope_factors_short.weight": None,
            "rope.scaling.original_context_length": 128,
            "rope.scaling.attn_factor": (9 / 7) ** 0.5,
        },
    ),
    "granite": Case("Granite", GRANITE, GRANITE_GGUF),
    "granite-unrotated": Case(
        "GraniteMoeHybrid",
        GRANITE
        | {
            "layer_types": ["attention"] * 4,
            "num_local_experts": 0,
            "shared_intermediate_size": 32,
            "mamba_n_heads": 8,
        },
    ),
    "granite-experts": Case("GraniteMoe", GRANITE | EXPERTS, GRANITE_GGUF | EXPERTS_GGUF),
    "granite-shared": Case(
        "GraniteMoeShared",
        GRANITE | EXPERTS | {"shared_intermediate_size": 32},
        GRANITE_GGUF | EXPERTS_GGUF | {"expert_shared_feed_forward_length": 32},
        "granitemoe",
    ),
    "qwen2-experts": Case(
        "Qwen2Moe",
        QWEN_EXPERTS | {"shared_expert_intermediate_size": 64},
        NARROW_EXPERTS_GGUF | {"expert_shared_feed_forward_length": 64},
    ),
    "qwen3-experts": Case("Qwen3Moe", QWEN_EXPERTS | {"norm_topk_prob": True}, NARROW_EXPERTS_GGUF),
    "qwen3.5": Case("Qwen3_5", HYBRID),
    "qwen3.5-experts": Case("Qwen3_5Moe", HYBRID | QWEN_EXPERTS | {"shared_expert_intermediate_size": 64}),
    "qwen3.5-yarn": Case(
        "Qwen3_5",
        HYBRID
        | {
            "rope_scaling": YARN | {"mrope_section": [3, 3, 2]},
            "partial_rotary_factor": 0.5,
            "layer_types": ["full_attention", "linear_attention", "full_attention", "linear_attention"],
            "linear_num_value_heads": 2,
            "linear_value_head_dim": 64,
            "linear_conv_kernel_dim": 3,
            "tie_word_embeddings": True,
        },
    ),
    "gpt-oss": Case(
        "GptOss",
        EXPERTS
        | {
            "attention_bias": True,
            "sliding_window": 9,
            "rope_scaling": YARN | {"truncate": False},
            "swiglu_limit": 1.0,
        },
    ),
    "gemma4-small": Case(
        "Gemma4",
        GEMMA4
        | {
            "hidden_size_per_layer_input": 32,
            "vocab_size_per_layer_input": 288,
            "num_kv_shared_layers": 2,
            "use_double_wide_mlp": True,
        },
        GEMMA4_GGUF
        | {
            "embedding_length_per_layer_input": 32,
            "attention.shared_kv_layers": 2,
            "feed_forward_length": [96, 96, 96, 192, 192],
        },
    ),
    "gemma4-unified": Case("Gemma4Unified", GEMMA4 | FROM_KEYS),
    "gemma4-experts": Case(
        "Gemma4",
        GEMMA4
        | FROM_KEYS
        | {"enable_moe_block": True, "num_experts": 6, "top_k_experts": 3, "moe_intermediate_size": 32},
        GEMMA4_GGUF | NARROW_EXPERTS_GGUF | {"attention.head_count_kv": [2, 2, 1, 2, 1]},
    ),
    # So large an epsilon shows in the logits which norms get which of the two.
    "muse-glimmer": Case("MuseGlimmer", MUSE | {"rms_norm_eps": 0.01}, MUSE_GGUF, "muse-glimmer"),
    "muse-glimmer-other": Case(
        "MuseGlimmer", MUSE | {"num_hidden_layers": 5, "post_norm_eps": 0.5, "rope_theta": 5e5, **LINEAR}
    ),
}
WRAPPERS = {"gemma3": "Gemma3", "mistral": "Mistral3", "gemma4-small": "Gemma4", "gemma4-unified": "Gemma4Unified"}
WRAPPERS |= {"qwen3.5": "Qwen3_5", "qwen3.5-experts": "Qwen3_5Moe"}
_WITHOUT_TOWER = {"patch_size": 2, "mm_embed_dim": 16, "mm_posemb_size": 4, "output_proj_dims": 16}
_VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1}


def architecture_of(case):
    """Return the name of a case's class. Muse Glimmer exists only as a multimodal model."""
    return case.family + ("ForConditionalGeneration" if case.family == "MuseGlimmer" else "ForCausalLM")


def published_config(case):
    config = hf_config(architecture_of(case), **{"head_dim": 32, "pad_token_id": None, **case.fields})
    if case.family != "MuseGlimmer":
        return config
    return {
        "architectures": config.pop("architectures"),
        "model_type": "muse_glimmer",
        "text_config": config | {"model_type": "muse_glimmer_text"},
        "vision_config": _VISION | {"patch_size": 2, "pos_emb_height": 2, "pos_emb_width": 2},
        "out_hidden_size": 64,
        "projector_hidden_size": 16,
    }


def random_model(case):
    fields = json.loads(json.dumps(published_config(case)))
    del fields["model_type"]
    kind = getattr(transformers, architecture_of(case))
    return randomised(kind(kind.config_class(**fields)))


def wrapped_model(name, case=None):
    """Build a multimodal model with a vision tower and the text model of that case."""
    kind = getattr(transformers, f"{WRAPPERS[name]}ForConditionalGeneration")
    text = json.loads(json.dumps(published_config(case or CASES[name]) | {"pad_token_id": 0}))
    del text["architectures"]
    del text["model_type"]
    text |= {"model_type": "mistral"} if name == "mistral" else {}
    tied, vision = text["tie_word_embeddings"], {**(_WITHOUT_TOWER if "unified" in name else _VISION)}
    vision |= {"depth": 1, "num_heads": 1, "out_hidden_size": 64, "patch_size": 2} if "qwen" in name else {}
    config = kind.config_class(text_config=text, vision_config=vision, tie_word_embeddings=tied)
    return randomised(kind(config))


def in_mxfp4(model, directory):
    """Give the experts of a gpt-oss random values that MXFP4 holds, and save it as it is published."""
    values, generator = torch.tensor([0, 0.5, 1, 1.5, 2, 3, 4, 6]), torch.Generator().manual_seed(2)
    tensors = dict(model.state_dict())
    for name in [name for name in tensors if name.endswith(("gate_up_proj", "down_proj"))]:
        count, inputs, outputs = (weight := tensors.pop(name)).shape
        codes = torch.randint(16, (count, outputs, inputs // 32, 32), generator=generator)
        scales = torch.randint(121, 124, codes.shape[:3], generator=generator)
        weight.copy_((torch.cat([values, -values])[codes] * 2.0 ** (scales[..., None] - 127)).flatten(2).mT)
        tensors[f"{name}_blocks"] = (codes[..., ::2] | codes[..., 1::2] << 4).to(torch.uint8)
        tensors[f"{name}_scales"] = scales.to(torch.uint8)
    model.config.save_pretrained(directory)
    config = json.loads((directory / "config.json").read_text())
    more = {"architectures": ["GptOssForCausalLM"], "quantization_config": {"quant_method": "mxfp4"}}
    (directory / "config.json").write_text(json.dumps(config | more))
    save_file(tensors, directory / "model.safetensors")


def randomised(model):
    """Norms and scales stay near what they were."""
    generator = torch.Generator().manual_seed(1)
    scalars = [(name, buffer) for name, buffer in model.named_buffers() if name.endswith("layer_scalar")]
    for name, weight in (*model.train(False).requires_grad_(False).named_parameters(), *scalars):
        noise = (1 if name.endswith("sinks") else 0.12) * torch.randn(weight.shape, generator=generator)
        weight.copy_(weight + noise if "norm" in name or "scal" in name else noise)
        if name.endswith("A_log"):  # some states forget within a few tokens, and some hardly at all
            weight.add_(torch.linspace(-5, 0, len(weight)))
        if name.endswith("conv1d.weight"):
            weight.mul_(4)
        if name.endswith("k_norm.weight") and model.config.model_type.startswith("gemma4"):
            # Its attention does not scale the scores. Unless this norm does, the softmax is so sharp that rounding
            # alone moves transformers' own logits by 2e-5.
            weight.mul_(len(weight) ** -0.5)
    return model
