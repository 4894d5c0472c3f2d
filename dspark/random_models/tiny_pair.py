"""Writes tiny random targets, and drafters that fit them, for `dspark doctor`, `conformance` and tests.

The models are real networks, but so small that their exact distributions can be computed, and compared with what
speculative decoding samples. Each drafter is built to be right often but not always, so that both acceptance and
rejection occur.
"""

import json
import shutil
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, decoders, models, pre_tokenizers
from torch import Tensor

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.loading import load_target, read_weights
from dspark.models.families import from_hf
from dspark.models.files.target_source import TargetSource
from dspark.models.segments import Segment
from dspark.random_models import tiny_hybrid
from dspark.targets.source import open_target
from dspark.training.export import write_checkpoint

CHAT_TEMPLATE = (
    "{% for m in messages %}<|{{ m['role'] }}|>{{ m['content'] }}<|end|>{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>{% endif %}"
)
SPECIALS = ("<|mask|>", "<|end|>", "<|user|>", "<|assistant|>", "<|system|>")


def hf_config(architecture: str = "LlamaForCausalLM", **changes: object) -> dict[str, object]:
    """Return the config.json of a tiny target."""
    return {
        "architectures": [architecture],
        "model_type": architecture.removesuffix("ForCausalLM").lower(),
        "vocab_size": 288,
        "hidden_size": 64,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 16,
        "intermediate_size": 96,
        "rms_norm_eps": 1e-5,
        "rope_theta": 10000.0,
        "max_position_embeddings": 512,
        "tie_word_embeddings": False,
        "hidden_act": "silu",
        "attention_bias": False,
        "bos_token_id": 256,
        "eos_token_id": 257,
        **changes,
    }


def target_weights(config: DecoderConfig, seed: int = 0, scale: float = 0.08) -> dict[str, Tensor]:
    """Return random weights under Hugging Face names. The norms' weights are near 1."""
    generator = torch.Generator().manual_seed(seed)

    def matrix(rows: int, columns: int) -> Tensor:
        return torch.randn(rows, columns, generator=generator) * scale

    def norm(size: int) -> Tensor:
        return 1 + 0.1 * torch.randn(size, generator=generator)

    hidden_size = config.hidden_size
    head_dim = config.head_dim
    weights = {
        "model.embed_tokens.weight": torch.randn(config.vocab_size, hidden_size, generator=generator) * 0.5,
        "model.norm.weight": norm(hidden_size),
    }
    for layer in range(config.layers):
        prefix = f"model.layers.{layer}."
        weights |= {
            prefix + "input_layernorm.weight": norm(hidden_size),
            prefix + "post_attention_layernorm.weight": norm(hidden_size),
            prefix + "self_attn.q_proj.weight": matrix(config.heads * head_dim, hidden_size),
            prefix + "self_attn.k_proj.weight": matrix(config.kv_heads * head_dim, hidden_size),
            prefix + "self_attn.v_proj.weight": matrix(config.kv_heads * head_dim, hidden_size),
            prefix + "self_attn.o_proj.weight": matrix(hidden_size, config.heads * head_dim),
            prefix + "mlp.gate_proj.weight": matrix(config.intermediate_size, hidden_size),
            prefix + "mlp.up_proj.weight": matrix(config.intermediate_size, hidden_size),
            prefix + "mlp.down_proj.weight": matrix(hidden_size, config.intermediate_size),
        }
        if config.qk_norm:
            weights[prefix + "self_attn.q_norm.weight"] = norm(head_dim)
            weights[prefix + "self_attn.k_norm.weight"] = norm(head_dim)
    if not config.tied_embeddings:
        # Logits with a spread of about three: a few likely tokens, none certain.
        weights["lm_head.weight"] = torch.randn(config.vocab_size, hidden_size, generator=generator) * 0.4
    return weights


def byte_tokenizer(vocab_size: int) -> Tokenizer:
    """Return a tokenizer with the 256 bytes, `SPECIALS`, and padding tokens up to `vocab_size`."""
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary = {token: i for i, token in enumerate(alphabet)}
    tokenizer = Tokenizer(models.BPE(vocab=vocabulary, merges=[]))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    filler = [f"<|extra{i}|>" for i in range(vocab_size - len(alphabet) - len(SPECIALS))]
    tokenizer.add_special_tokens([*SPECIALS, *filler])
    return tokenizer


def write_target(directory: Path, seed: int = 0, scale: float = 0.08, **changes: object) -> Path:
    """Write a target's directory, with its config, weights and tokenizer."""
    config_json = hf_config(**changes)  # type: ignore[arg-type]
    config = from_hf(config_json)
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config_json))
    save_file(target_weights(config, seed, scale), str(directory / "model.safetensors"), metadata={"format": "pt"})
    byte_tokenizer(config.vocab_size).save(str(directory / "tokenizer.json"))
    (directory / "tokenizer_config.json").write_text(
        json.dumps({"chat_template": CHAT_TEMPLATE, "bos_token": "<|mask|>", "eos_token": "<|end|>"})
    )
    return directory


def write_noisy_copy(directory: Path, target: Path, seed: int = 1) -> Path:
    """Write a draft model that is often right, because it is the target with noise on every weight."""
    shutil.copytree(target, directory)
    weights = load_file(target / "model.safetensors")
    noise = torch.Generator().manual_seed(seed)
    noisy = {name: w + 0.15 * w.std() * torch.randn(w.shape, generator=noise) for name, w in weights.items()}
    save_file(noisy, str(directory / "model.safetensors"), metadata={"format": "pt"})
    return directory


def write_target_with_mtp_head(directory: Path, *, experts: bool = False, **changes: Any) -> Path:
    """Write a Qwen3.5 whose MTP head is often right, since the layers of both add little to a token's embedding."""
    weights = load_file(tiny_hybrid.write(directory, experts=experts, **changes) / "model.safetensors")
    for name in weights:
        if any(part in name for part in ("o_proj", "out_proj", "down_proj", "mtp.fc")):
            weights[name] = weights[name] * 0.1
    weights["mtp.fc.weight"] += 0.5 * torch.eye(*weights["mtp.fc.weight"].shape)
    save_file(weights, str(directory / "model.safetensors"), metadata={"format": "pt"})
    return directory


def drafter_config(target: DecoderConfig, **changes: object) -> DrafterConfig:
    """Return the config of a DSpark drafter for a tiny target. Its vocabulary lacks every third token."""
    values: dict[str, object] = {
        "hidden_size": target.hidden_size,
        "layers": 2,
        "heads": target.heads,
        "kv_heads": target.kv_heads,
        "head_dim": target.head_dim,
        "intermediate_size": target.intermediate_size,
        "vocab_size": target.vocab_size,
        "draft_vocab_size": target.vocab_size - target.vocab_size // 3,
        "rms_eps": target.rms_eps,
        "rope_theta": target.rope_theta,
        "max_context": target.max_context,
        "target_layer_ids": (0, 2),
        "num_target_layers": target.layers,
        "mask_token_id": target.vocab_size - 1,
        "block_size": 4,
        "markov_rank": 8,
        "confidence_head": True,
        "confidence_with_markov": True,
        **changes,
    }
    return DrafterConfig(**values)  # type: ignore[arg-type]


def draft_ids(config: DrafterConfig) -> Tensor:
    """Return the target's ids of the draft vocabulary, which are all but every third."""
    kept_ids = [t for t in range(config.vocab_size) if t % 3 != 2]
    return torch.tensor(kept_ids[: config.draft_vocab_size])


def drafter_weights(config: DrafterConfig, seed: int = 1) -> dict[str, Tensor]:
    """Return random weights for a DSpark drafter, without the embedding that it shares with the target."""
    generator = torch.Generator().manual_seed(seed)
    weights = {}
    for name, shape in drafter_shapes(config).items():
        noise = torch.randn(shape, generator=generator)
        weights[name] = 1 + 0.1 * noise if name.endswith("norm.weight") else 0.2 * noise
    return weights


def write_drafter(directory: Path, target: Path, seed: int = 1, **changes: object) -> Path:
    """Write a DSpark drafter for a tiny target, whose drafts are often, and not always, right.

    Its Markov head, a bigram bias, is the target's logits after each single token. The other weights are small noise.
    So it is right where the target's next token depends mostly on the last one.
    """
    source = open_target(str(target))
    config = drafter_config(source.config, markov_rank=source.config.hidden_size, **changes)
    weights = drafter_weights(config, seed)
    ids = draft_ids(config)
    weights["markov_head.markov_w1.weight"] = hidden_states_of_lone_tokens(source)
    weights["markov_head.markov_w2.weight"] = dict(read_weights(source))["lm_head.weight"][ids]
    weights["lm_head.weight"] = weights["lm_head.weight"] * 0.05
    write_checkpoint(directory, config, weights, ids, "# tiny\n")
    return directory


def hidden_states_of_lone_tokens(source: TargetSource) -> Tensor:
    """Return the LM head's input [vocabulary, d] for each text of one token."""
    vocab_size = source.config.vocab_size
    model = load_target(source, device="cpu", dtype=torch.float32)
    segments = [Segment(token, 0, [token]) for token in range(vocab_size)]
    return model.forward(model.new_cache(vocab_size, 1), segments).hidden
