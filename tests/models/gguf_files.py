"""GGUF files as llama.cpp's converter writes them; the tensors' names come from the `gguf` library's own table."""

from collections.abc import Callable
from pathlib import Path

import gguf
import torch

from dspark.models.config import DecoderConfig
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import byte_tokenizer, hf_config, target_weights

_PAIRED = ("llama", "smollm3", "granite", "granitemoe")
_OWN_NAMES = {
    "experts.gate_up_proj": ["ffn_gate_exps.weight", "ffn_up_exps.weight"],
    "experts.down_proj": ["ffn_down_exps.weight"],
    "block_sparse_moe.router.weight": ["ffn_gate_inp.weight"],
    "shared_mlp.input_linear.weight": ["ffn_gate_shexp.weight", "ffn_up_shexp.weight"],
    "router.scale": ["ffn_gate_inp.scale"],
    "router.per_expert_scale": ["ffn_down_exps.scale"],
    "layer_scalar": ["layer_output_scale.weight"],
}


def interleave(weight, heads):
    """Rotary rows as llama.cpp stores them: row 2j from row j, row 2j + 1 from row j + half."""
    size = len(weight) // heads
    order = [h * size + p + half * size // 2 for h in range(heads) for p in range(size // 2) for half in (0, 1)]
    return weight[order]


def finish(writer):
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def write_gguf(
    path: Path, extra: Callable[[gguf.GGUFWriter], None] = lambda writer: None, **split: int
) -> DecoderConfig:
    """The tiny Llama of `dspark.random_models.tiny_pair` as an fp32 GGUF."""
    config = from_hf(hf_config())
    writer = gguf.GGUFWriter(str(path), "llama", **split)
    writer.add_context_length(config.max_context)
    writer.add_embedding_length(config.hidden_size)
    writer.add_block_count(config.layers)
    writer.add_feed_forward_length(config.intermediate_size)
    writer.add_head_count(config.heads)
    writer.add_head_count_kv(config.kv_heads)
    writer.add_layer_norm_rms_eps(config.rms_eps)
    writer.add_rope_freq_base(config.rope_theta)
    writer.add_rope_dimension_count(config.head_dim)
    vocabulary = sorted(byte_tokenizer(config.vocab_size).get_vocab(with_added_tokens=True).items(), key=lambda v: v[1])
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("gpt-2")
    writer.add_token_list([*(token for token, _ in vocabulary[:-1]), "ab"])
    writer.add_token_types([1] * 256 + [3] * (config.vocab_size - 257) + [1])
    writer.add_token_merges(["a b"])
    writer.add_bos_token_id(256)
    writer.add_eos_token_id(257)
    for name, value in target_weights(config).items():
        if name.endswith(("q_proj.weight", "k_proj.weight")):
            value = interleave(value, config.heads if "q_proj" in name else config.kv_heads)
        writer.add_tensor(gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, 4).get_name(name, [".weight"]), value.numpy())
    extra(writer)
    finish(writer)
    return config


def convert(model, path, architecture, metadata):
    """A model of transformers in fp32. A key that ends in .weight is a tensor, by default its angles' divisors."""
    config, writer = model.config.to_dict(), gguf.GGUFWriter(str(path), architecture)
    common = {
        "context_length": config["max_position_embeddings"],
        "embedding_length": config["hidden_size"],
        "block_count": config["num_hidden_layers"],
        "feed_forward_length": config["intermediate_size"],
        "attention.head_count": config["num_attention_heads"],
        "attention.head_count_kv": config["num_key_value_heads"],
        "attention.key_length": config["head_dim"],
        "attention.layer_norm_rms_epsilon": config["rms_norm_eps"],
    }
    for key, value in (common | metadata).items():
        if key.endswith(".weight") and value:
            writer.add_tensor(key, torch.tensor(value).numpy())
        elif key.endswith(".weight"):
            plain = 1e4 ** -(torch.arange(0, config["head_dim"], 2) / config["head_dim"])
            writer.add_tensor(key, (plain / model.model.rotary_emb.inv_freq).numpy())
        else:
            writer.add_key_value(f"{architecture}.{key}", value, gguf.GGUFValueType.get_type(value))
    writer.add_eos_token_id(257)
    (kind,) = (kind for kind, name in gguf.MODEL_ARCH_NAMES.items() if name == architecture)
    names = gguf.get_tensor_name_map(kind, config["num_hidden_layers"])
    for name, value in _converted(model, architecture):
        if architecture in _PAIRED and name.endswith(("q_proj.weight", "k_proj.weight")):
            value = interleave(value, len(value) // config["head_dim"])
        if architecture == "gemma3" and name.endswith("norm.weight"):
            value = value + 1
        own = name if name.startswith("blk.") else names.get_name(name, [".weight", ".bias"])
        assert own, name
        writer.add_tensor(own, value.contiguous().numpy())
    finish(writer)


def _converted(model, architecture):
    """Under GGUF's names where the converter does not go by the library's table, and cut as it cuts them."""
    for name, value in model.state_dict().items():
        if name == "lm_head.weight" and model.config.tie_word_embeddings:
            continue
        stems = next((stems for end, stems in _OWN_NAMES.items() if name.endswith(end)), None)
        if architecture == "gemma4" and name.endswith("experts.gate_up_proj"):
            stems = ["ffn_gate_up_exps.weight"]
        if stems is None:
            yield name, value
            continue
        parts = value.chunk(2, -2) if len(stems) == 2 else [value]
        yield from ((f"blk.{name.split('.')[2]}.{stem}", part) for stem, part in zip(stems, parts, strict=True))
