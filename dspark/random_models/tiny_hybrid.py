"""Writes a tiny random Qwen3.5 with an MTP head, in the layout of the published checkpoints, without torch.

It is a *hybrid*: three of four layers are Gated DeltaNet, with a recurrent state. Checks and tests use it to verify
that rejected drafts are rolled back. Some states forget within a few tokens and some over hundreds, so a mistake in a
state shows in the logits both early and late. Its sizes are multiples of 32, as dspark's CPU kernels need.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Format
from tokenizers import pre_tokenizers

from dspark.models.files import safetensors_file
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.files.weight_files import SINGLE
from dspark.random_models.pair_tokenizer import pair_tokenizer

SPECIALS = ("<|endoftext|>", "<|im_end|>", "<|im_start|>")
MARKERS = ("<think>", "</think>", "<tool_call>", "</tool_call>", "<tool_response>", "</tool_response>")
"""The markers that are one token each, but decode to visible text."""
TEMPLATE = r"""
{%- set last = namespace(question=0) %}
{%- for message in messages if message.role == 'user' %}{% set last.question = loop.length %}{% endfor %}
{%- set seen = namespace(questions=0) %}
{%- if tools %}
    {{- '<|im_start|>system\nTools:' }}
    {%- for tool in tools %}{{ '\n' + tool | tojson }}{% endfor %}
    {{- '<|im_end|>\n' }}
{%- endif %}
{%- for message in messages %}
    {%- if message.role == 'user' %}{% set seen.questions = seen.questions + 1 %}{% endif %}
    {{- '<|im_start|>' + ('user' if message.role == 'tool' else message.role) + '\n' }}
    {%- if message.role == 'assistant' and seen.questions == last.question %}
        {{- '<think>\n' + (message.reasoning_content or '') | trim + '\n</think>\n\n' }}
    {%- endif %}
    {%- set text = (message.content or '') | trim %}
    {{- '<tool_response>\n' + text + '\n</tool_response>' if message.role == 'tool' else text }}
    {%- for call in message.tool_calls or [] %}
        {{- '\n' if not loop.first else '\n\n' if text else '' }}
        {{- '<tool_call>\n<function=' + call.function.name + '>\n' }}
        {%- for name, value in call.function.arguments | items %}
            {{- '<parameter=' + name + '>\n' + (value if value is string else value | tojson) + '\n</parameter>\n' }}
        {%- endfor %}
        {{- '</function>\n</tool_call>' }}
    {%- endfor %}
    {{- '<|im_end|>\n' }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|im_start|>assistant\n<think>\n' }}
    {%- if enable_thinking is defined and not enable_thinking %}{{ '\n</think>\n\n' }}{% endif %}
{%- endif %}
""".strip()
"""A template like Qwen3.5's: it opens reasoning, drops reasoning before the last question, and writes XML calls."""
_EXPERTS = {
    "num_experts": 6,
    "num_experts_per_tok": 3,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 64,
}
Shapes = dict[str, tuple[int, ...]]


def text_config(*, experts: bool = False, **changes: Any) -> dict[str, Any]:
    """Return the `text_config` of the model's config.json."""
    rope = {"rope_type": "default", "rope_theta": 1e4, "partial_rotary_factor": 0.25}
    config = {
        "model_type": "qwen3_5_moe_text" if experts else "qwen3_5_text",
        "vocab_size": 288,
        "hidden_size": 64,
        "num_hidden_layers": 4,
        "full_attention_interval": 4,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 32,
        "attn_output_gate": True,
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 4,
        "linear_key_head_dim": 32,
        "linear_value_head_dim": 32,
        "linear_conv_kernel_dim": 4,
        **(_EXPERTS if experts else {"intermediate_size": 96}),
        "hidden_act": "silu",
        "rms_norm_eps": 1e-6,
        "rope_parameters": {**rope, "mrope_interleaved": True, "mrope_section": [2, 1, 1]},
        "max_position_embeddings": 8192,
        "mtp_num_hidden_layers": 1,
        "tie_word_embeddings": False,
        "eos_token_id": 256,
        **changes,
    }
    full_attention_interval = config["full_attention_interval"]
    layers = range(config["num_hidden_layers"])
    return {
        "layer_types": ["linear_attention" if (n + 1) % full_attention_interval else "full_attention" for n in layers],
        **config,
    }


def tensors(config: Mapping[str, Any], *, mtp: bool = True, seed: int = 0) -> dict[str, np.ndarray]:
    """Return fp32 weights, with the names of the multimodal checkpoint. `mtp` adds the MTP head's weights."""
    hidden_size = config["hidden_size"]
    prefix = "model.language_model"
    shapes: Shapes = {
        f"{prefix}.embed_tokens.weight": (config["vocab_size"], hidden_size),
        f"{prefix}.norm.weight": (hidden_size,),
    }
    if not config["tie_word_embeddings"]:
        shapes["lm_head.weight"] = (config["vocab_size"], hidden_size)
    for number, layer_type in enumerate(config["layer_types"]):
        mixer = _delta_net(config) if layer_type == "linear_attention" else _attention(config)
        layer = _layer(config, mixer, fused=True)
        shapes |= {f"{prefix}.layers.{number}.{name}": shape for name, shape in layer.items()}
    if mtp:  # last, so that the target's random weights do not depend on it
        layer = _layer(config, _attention(config), fused=False)
        shapes |= {f"mtp.layers.0.{name}": shape for name, shape in layer.items()}
        shapes["mtp.fc.weight"] = (hidden_size, 2 * hidden_size)
        for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"):
            shapes[f"mtp.{name}.weight"] = (hidden_size,)
    random = np.random.default_rng(seed)
    return {name: _random_weights(name, shape, random).astype(np.float32) for name, shape in shapes.items()}


def _random_weights(name: str, shape: tuple[int, ...], random: np.random.Generator) -> np.ndarray:
    if name.endswith("A_log"):
        return random.permutation(np.linspace(-5, 0, shape[0]))
    # Logits have a spread of about three: a few likely tokens, none certain.
    scales = {"embed_tokens": 0.5, "lm_head": 0.4, "conv1d": 0.5, "dt_bias": 0.5, "norm": 0.1}
    scale = next((scale for part, scale in scales.items() if part in name), 0.08)
    mean = 1.0 if name.endswith("linear_attn.norm.weight") else 0.0
    return scale * random.standard_normal(shape) + mean


def _attention(config: Mapping[str, Any]) -> Shapes:
    hidden_size = config["hidden_size"]
    head_dim = config["head_dim"]
    query_width = head_dim * config["num_attention_heads"]
    key_width = head_dim * config["num_key_value_heads"]
    shapes: Shapes = {
        "q_proj": (2 * query_width, hidden_size),
        "k_proj": (key_width, hidden_size),
        "v_proj": (key_width, hidden_size),
        "o_proj": (hidden_size, query_width),
    }
    shapes |= {"q_norm": (head_dim,), "k_norm": (head_dim,)}
    return {f"self_attn.{name}.weight": shape for name, shape in shapes.items()}


def _delta_net(config: Mapping[str, Any]) -> Shapes:
    hidden_size = config["hidden_size"]
    heads = config["linear_num_value_heads"]
    head_dim = config["linear_value_head_dim"]
    channels = 2 * config["linear_num_key_heads"] * config["linear_key_head_dim"] + heads * head_dim
    shapes: Shapes = {
        "in_proj_qkv.weight": (channels, hidden_size),
        "in_proj_z.weight": (heads * head_dim, hidden_size),
        "in_proj_b.weight": (heads, hidden_size),
        "in_proj_a.weight": (heads, hidden_size),
        "conv1d.weight": (channels, 1, config["linear_conv_kernel_dim"]),
        "A_log": (heads,),
        "dt_bias": (heads,),
        "norm.weight": (head_dim,),
        "out_proj.weight": (hidden_size, heads * head_dim),
    }
    return {f"linear_attn.{name}": shape for name, shape in shapes.items()}


def _layer(config: Mapping[str, Any], mixer: Shapes, *, fused: bool) -> Shapes:
    """Return a layer's shapes. `fused` stacks all experts in two tensors, as the target does but not the MTP head."""
    hidden_size = config["hidden_size"]

    def mlp(name: str, width: int) -> Shapes:
        matrices = {"gate": (width, hidden_size), "up": (width, hidden_size), "down": (hidden_size, width)}
        return {f"{name}.{part}_proj.weight": shape for part, shape in matrices.items()}

    shapes = mixer | {"input_layernorm.weight": (hidden_size,), "post_attention_layernorm.weight": (hidden_size,)}
    if "num_experts" not in config:
        return shapes | mlp("mlp", config["intermediate_size"])
    expert_count = config["num_experts"]
    width = config["moe_intermediate_size"]
    shapes |= mlp("mlp.shared_expert", config["shared_expert_intermediate_size"])
    shapes |= {"mlp.gate.weight": (expert_count, hidden_size), "mlp.shared_expert_gate.weight": (1, hidden_size)}
    if fused:
        return shapes | {
            "mlp.experts.gate_up_proj": (expert_count, 2 * width, hidden_size),
            "mlp.experts.down_proj": (expert_count, hidden_size, width),
        }
    return shapes | {name: shape for n in range(expert_count) for name, shape in mlp(f"mlp.experts.{n}", width).items()}


def write(
    directory: Path, *, experts: bool = False, mtp: bool = True, wrapped: bool = True, seed: int = 0, **changes: Any
) -> Path:
    """Write a target directory with weights in bf16. `changes` overrides fields of `text_config`.

    `experts` makes it a MoE model, `mtp` adds an MTP head, and `wrapped` puts it inside the multimodal wrapper.
    """
    config = text_config(experts=experts, **changes)
    name = "Qwen3_5Moe" if experts else "Qwen3_5"
    weights = tensors(config, mtp=mtp, seed=seed)
    if wrapped:
        weights["model.visual.pos_embed.weight"] = np.ones((4, 16), np.float32)
        config_json = {"architectures": [f"{name}ForConditionalGeneration"], "text_config": config, "vision_config": {}}
        config_json |= {"model_type": config["model_type"].removesuffix("_text")}
        config_json |= {"tie_word_embeddings": config["tie_word_embeddings"]}
    else:
        weights = {name.replace(".language_model", ""): values for name, values in weights.items()}
        config_json = {"architectures": [f"{name}ForCausalLM"], **config}
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config_json))
    safetensors_file.write(directory / SINGLE, {name: _in_bf16(values) for name, values in weights.items()})
    _write_tokenizer(directory, config["vocab_size"])
    return directory


def _in_bf16(values: np.ndarray) -> StoredTensor:
    return StoredTensor(int(Format.BF16), gguf.quantize(values, Format.BF16).view(np.uint8), values.shape)


def _write_tokenizer(directory: Path, vocab_size: int) -> None:
    """Write a tokenizer with the 256 bytes, `SPECIALS`, `MARKERS`, and padding tokens up to `vocab_size`."""
    tokenizer = pair_tokenizer(sorted(pre_tokenizers.ByteLevel.alphabet()), [])
    tokenizer.add_special_tokens(list(SPECIALS))
    tokenizer.add_tokens(list(MARKERS))
    tokenizer.add_special_tokens([f"<|extra{n}|>" for n in range(vocab_size - tokenizer.get_vocab_size())])
    tokenizer.save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(json.dumps({"chat_template": TEMPLATE, "eos_token": SPECIALS[1]}))
