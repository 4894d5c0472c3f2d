"""GGUF files as llama.cpp's converter writes them; the tensors' names come from the `gguf` library's own table."""

import json

import gguf
import numpy as np
import torch
from gguf import TokenType

from dspark.models.families import from_hf
from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.random_models.gguf_writer import byte_vocabulary, new_gguf
from dspark.random_models.tiny_pair import SPECIALS, hf_config, target_weights
from dspark.targets.source import open_target

_PAIRED = ("llama", "smollm3", "granite", "granitemoe", "muse-glimmer")
KEYS = {
    "context_length": "max_position_embeddings",
    "embedding_length": "hidden_size",
    "block_count": "num_hidden_layers",
    "feed_forward_length": "intermediate_size",
    "attention.head_count": "num_attention_heads",
    "attention.head_count_kv": "num_key_value_heads",
    "attention.key_length": "head_dim",
    "attention.layer_norm_rms_epsilon": "rms_norm_eps",
}
_OWN_NAMES = {
    "experts.gate_up_proj": ["ffn_gate_exps.weight", "ffn_up_exps.weight"],
    "experts.down_proj": ["ffn_down_exps.weight"],
    "block_sparse_moe.router.weight": ["ffn_gate_inp.weight"],
    "shared_mlp.input_linear.weight": ["ffn_gate_shexp.weight", "ffn_up_shexp.weight"],
    "router.scale": ["ffn_gate_inp.scale"],
    "router.per_expert_scale": ["ffn_down_exps.scale"],
    "self_attn.gate_proj.weight": ["attn_gate.weight"],
    "layer_scalar": ["layer_output_scale.weight"],
}


def interleave(weight, heads):
    """Rotary rows as llama.cpp stores them: row 2j from row j, row 2j + 1 from row j + half."""
    size = len(weight) // heads
    order = [h * size + p + half * size // 2 for h in range(heads) for p in range(size // 2) for half in (0, 1)]
    return weight[order]


def write_converted(path, architecture, config, tensors, metadata, vocabulary=None, extra=None, **split):
    """Write a GGUF as llama.cpp's converter would for the config.json `config`.

    `metadata` has further keys, and None leaves one out. `tensors` are pairs of a name, GGUF's or Hugging Face's, and
    floats or the bits of bf16.
    """
    sizes = {key: config[field] for key, field in KEYS.items() if field in config} | metadata
    sizes = {key: value for key, value in sizes.items() if value is not None}
    named_like = "gemma3" if architecture == "muse-glimmer" else architecture  # which the library does not know yet
    (kind,) = (kind for kind, name in gguf.MODEL_ARCH_NAMES.items() if name == named_like)
    names = gguf.get_tensor_name_map(kind, sizes["block_count"])
    with new_gguf(path, architecture, sizes, vocabulary, **split) as writer:
        if vocabulary is None:
            writer.add_eos_token_id(config["eos_token_id"])
        for name, value in tensors:
            if architecture in _PAIRED and name.endswith(("q_proj.weight", "k_proj.weight")):
                value = interleave(value, len(value) // config["head_dim"])
            if architecture == "gemma3" and name.endswith("norm.weight"):
                value = value + 1
            own = name if name.startswith(("blk.", "rope_")) else names.get_name(name, [".weight", ".bias"])
            assert own, name
            kind = gguf.GGMLQuantizationType.BF16 if value.dtype == np.uint16 else None
            writer.add_tensor(own, np.ascontiguousarray(value), raw_dtype=kind)
        if extra:
            extra(writer)
    return writer.format_shard_names(path)[0]


def vocabulary_with(marks, pre, bos, eos):
    """Return a vocabulary of 288 tokens: the bytes, 31 special tokens and one merge."""
    return byte_vocabulary({TokenType.CONTROL: marks, TokenType.NORMAL: ["ab"]}, ["a b"], pre, bos, eos)


def write_gguf(path, extra=None, **split):
    """The tiny Llama of `dspark.random_models.tiny_pair` as an fp32 GGUF; returns its configuration."""
    config, marks = from_hf(stated := hf_config()), [*SPECIALS, *(f"<|extra{n}|>" for n in range(26))]
    rope = {"rope.freq_base": config.rope_theta, "rope.dimension_count": config.head_dim, "attention.key_length": None}
    vocabulary = vocabulary_with(marks, "gpt-2", 256, 257)
    write_converted(path, "llama", stated, target_weights(config).items(), rope, vocabulary, extra, **split)
    return config


def write_granite(path):
    """The published Granite 4.0 350M."""
    source = open_target("ibm-granite/granite-4.0-350m")
    config, stated = (json.loads((source.path / f"{name}.json").read_text()) for name in ("config", "tokenizer"))
    fields = {"rope.freq_base": "rope_theta", "attention.scale": "attention_multiplier"}
    fields |= {f"{name}_scale": f"{name}_multiplier" for name in ("embedding", "residual")}
    scales = {key: float(config[field]) for key, field in (fields | {"logit_scale": "logits_scaling"}).items()}
    tokens = {token: (text, TokenType.NORMAL) for text, token in stated["model"]["vocab"].items()}
    for added in stated["added_tokens"]:
        tokens[added["id"]] = added["content"], TokenType["CONTROL" if added["special"] else "USER_DEFINED"]
    texts, kinds = zip(*(tokens[token] for token in range(len(tokens))), strict=True)
    merges = [one if isinstance(one, str) else " ".join(one) for one in stated["model"]["merges"]]
    template, end = (source.path / "chat_template.jinja").read_text(), config["eos_token_id"]
    bits = ((name, tensor.data.view(np.uint16).reshape(tensor.shape)) for name, tensor in source.stored())
    tensors = ((name, (one.astype(np.uint32) << 16).view(np.float32) if one.ndim == 1 else one) for name, one in bits)
    config |= {"head_dim": source.config.head_dim, "intermediate_size": source.config.intermediate_size}
    vocabulary = GgufTokenizer(texts, merges, kinds, "dbrx", template, end, end)
    return write_converted(path, "granite", config, tensors, scales, vocabulary)


def convert(model, path, architecture, metadata, **options):
    """A model of transformers in fp32. A key that ends in .weight is a tensor, by default its angles' divisors."""
    config = model.config.get_text_config().to_dict() | {"eos_token_id": 257}
    tensors = dict(_converted(model, architecture))
    if architecture == "muse-glimmer":
        tensors = dict(_of_muse_glimmer(tensors, config))
    for name in (key for key in metadata if key.endswith(".weight")):
        plain = 1e4 ** -(torch.arange(0, config["head_dim"], 2) / config["head_dim"])
        tensors[name] = torch.tensor(metadata[name]) if metadata[name] else plain / model.model.rotary_emb.inv_freq
    sizes = {key: value for key, value in metadata.items() if key not in tensors}
    write_converted(path, architecture, config, tensors.items(), sizes, **options)


def _of_muse_glimmer(tensors, config):
    """Yield the text model's tensors, with the weights that the converter makes up for the norms of q and k."""
    for name, value in tensors.items():
        if "vision" not in name:
            yield name, value + 1 if name.endswith("layernorm.weight") else value
    for layer in range(config["num_hidden_layers"]):
        yield f"blk.{layer}.attn_q_norm.weight", torch.full([config["head_dim"]], config["qk_scale_factor"])
        yield f"blk.{layer}.attn_k_norm.weight", torch.ones(config["head_dim"])


def _converted(model, architecture):
    """Yield the tensors as the converter splits them, with GGUF's names where it departs from the library's table."""
    for stored_name, value in model.state_dict().items():
        name = stored_name.replace("language_model.", "")
        if name == "lm_head.weight" and model.config.get_text_config().tie_word_embeddings:
            continue
        stems = next((stems for end, stems in _OWN_NAMES.items() if name.endswith(end)), None)
        if architecture == "gemma4" and name.endswith("experts.gate_up_proj"):
            stems = ["ffn_gate_up_exps.weight"]
        if stems is None:
            yield name, value
            continue
        parts = value.chunk(2, -2) if len(stems) == 2 else [value]
        yield from ((f"blk.{name.split('.')[2]}.{stem}", part) for stem, part in zip(stems, parts, strict=True))
