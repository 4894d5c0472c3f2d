"""Tiny valid models, each with up to two kinds of damage. A case depends on the seed and its number alone."""

import dataclasses
import json
import lzma
import zlib
from random import Random
from types import SimpleNamespace

import numpy as np
from gguf import MODEL_ARCH, get_tensor_name_map
from gguf import GGMLQuantizationType as Kind

from dspark.drafters.blocks.phrases import FEATURES, HIDDEN, OUTPUTS
from dspark.drafters.blocks.shapes import drafter_shapes
from dspark.models.config import DecoderConfig, DeltaNet, MoeConfig
from dspark.models.files.weight_files import INDEX, PHRASES, SINGLE
from dspark.models.shapes import EMBED, target_shapes
from tests.lab.damaged_files import containers
from tests.lab.damaged_files.containers import Tensor, bend_bytes, bend_json, bend_tensors, filled

READERS = ("safetensors", "gguf", "checkpoint", "phrases")
DAMAGES = ("sizes", "claim", "config", "tensors", "header", "bytes")
"""sizes: strange ones, with tensors to match. claim: config and shapes agree on sizes that the bytes do not have."""
SIZES = {
    "vocab_size": 40,
    "hidden_size": 32,
    "num_hidden_layers": 3,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "head_dim": 32,
    "intermediate_size": 64,
    "max_position_embeddings": 64,
}
_DRAFTER_SIZES = {"num_hidden_layers": 1, "draft_vocab_size": 33, "markov_rank": 32, "block_size": 3}
_FLOATS = ("F32", "F16", "BF16")
_FORMATS = (
    *(*_FLOATS, "Q8_0", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q2_K", "Q3_K", "Q4_K", "Q5_K", "Q6_K", "MXFP4", "NVFP4"),
    *("IQ4_NL", "IQ4_XS", "IQ3_S", "IQ3_XXS", "IQ2_S", "IQ2_XS", "IQ2_XXS", "IQ1_M", "IQ1_S", "TQ2_0", "TQ1_0"),
    *("Q2_0", "Q2_0 with equal scales", "legacy Q2_0", "PQ2_0", "PTQ1_0"),
)
_FAMILIES = {"llama": "Llama", "qwen2": "Qwen2", "qwen3": "Qwen3", "gemma3": "Gemma3", "smollm3": "SmolLM3"}
_FAMILIES |= {"qwen3moe": "Qwen3Moe", "gpt-oss": "GptOss", "gemma4": "Gemma4", "qwen35": "Qwen3_5"}
_MORE_SIZES = {"num_experts": 3, "num_experts_per_tok": 2, "moe_intermediate_size": 32}
_MORE_SIZES |= {"global_head_dim": 64, "hidden_size_per_layer_input": 32, "num_kv_shared_layers": 1}
_DELTA_NET = {"linear_num_key_heads": 1, "linear_num_value_heads": 2, "linear_key_head_dim": 32}
_DELTA_NET |= {"linear_value_head_dim": 32, "linear_conv_kernel_dim": 4, "full_attention_interval": 2}
_SCALINGS = (
    None,
    {"rope_type": "yarn", "factor": 2.0, "original_max_position_embeddings": 32, "mscale": 1, "mscale_all_dim": 1},
    {"rope_type": "llama3", "factor": 2.0, "low_freq_factor": 1, "high_freq_factor": 4},
    {"rope_type": "longrope", "short_factor": [1.0] * 16},
)
_GGUF_KEYS = {
    "hidden_size": "embedding_length",
    "num_hidden_layers": "block_count",
    "num_attention_heads": "attention.head_count",
    "num_key_value_heads": "attention.head_count_kv",
    "head_dim": "attention.key_length",
    "intermediate_size": "feed_forward_length",
    "max_position_embeddings": "context_length",
    "rms_norm_eps": "attention.layer_norm_rms_epsilon",
    "rope_theta": "rope.freq_base",
    "sliding_window": "attention.sliding_window",
    "num_experts": "expert_count",
    "num_experts_per_tok": "expert_used_count",
    "moe_intermediate_size": "expert_feed_forward_length",
}
_GEMMA_NORMS = {
    ".post_attention_layernorm": ".pre_feedforward_layernorm",
    "attention_output_norm": "post_attention_layernorm",
    "mlp_output_norm": "post_feedforward_layernorm",
}
_GGUF_NAMES = get_tensor_name_map(MODEL_ARCH.GEMMA3, 8)


class Case:
    """files: their content by name. A drafter's target is one of `SIZES`."""

    def __init__(self, seed, number):
        self.random = random = Random(f"{seed} {number}")
        self.reader = READERS[number % len(READERS)]
        self.damage = frozenset(random.sample(DAMAGES, random.choice([0, 1, 1, 1, 1, 1, 2, 2])))
        self.files = getattr(self, f"_{self.reader}")()

    def __str__(self):
        return f"{self.reader}, {' and '.join(sorted(self.damage)) or 'whole'}"

    def _safetensors(self):
        family, kind = self.random.choice(list(_FAMILIES)), self.random.choice(_FLOATS)
        sizes, tensors = self._built(
            _sizes_of(family), lambda sizes: _published(_target(sizes, family, lambda _: kind), family), self.damage
        )
        config = _config(family, sizes) | {
            "rope_scaling": self.random.choice(
                _SCALINGS[: 1 if family == "gemma4" else 3 if family == "qwen35" else None]
            )
        }
        if "tensors" in self.damage:
            further = [
                f"model.layers.0.self_attn.{name}" for name in ("q_proj.bias", "q_norm.weight", "qkv_proj.weight")
            ]
            bend_tensors(self.random, tensors, containers.DTYPES, [*further, "lm_head.weight", "a.rotary_emb.inv_freq"])
        content = containers.safetensors(self.random, tensors, self.damage)
        if self.random.random() < 0.8:
            return {"config.json": self._json(config), SINGLE: content}
        index = {"weight_map": dict.fromkeys(tensors, "1.safetensors")}
        return {"config.json": json.dumps(config).encode(), INDEX: self._json(index), "1.safetensors": content}

    def _gguf(self):
        random, damage = self.random, self.damage
        family, kind = random.choice(list(_FAMILIES)), random.choice(_FORMATS)
        _, block, _ = containers.GGUF_FORMATS[kind]
        if kind == "Q2_0 with equal scales":
            block *= 2  # the packer merges the scales of whole pairs

        def tensors_of(sizes):
            named = _target(sizes, family, lambda shape: "F32" if len(shape) == 1 or shape[-1] % block else kind)
            return {_gguf_name(name, family): tensor for name, tensor in named.items()}

        sizes, tensors = self._built(_sizes_of(family) | {"intermediate_size": max(64, block)}, tensors_of, damage)
        config = _config(family, sizes)
        metadata = {"general.architecture": family, "general.alignment": 32, **_vocabulary(random)}
        metadata |= {f"{family}.{key}": config[field] for field, key in _GGUF_KEYS.items() if field in config}
        if family == "gpt-oss":
            metadata["gpt-oss.expert_feed_forward_length"] = config["intermediate_size"]
        if family == "qwen35":
            metadata |= {f"qwen35.{key}": value for key, value in _qwen35_keys(config).items()}
        if family == "gemma4":
            metadata |= {f"gemma4.{key}": value for key, value in _gemma4_keys(config).items()}
        metadata |= {f"{family}.rope.scaling.{key}": 2.0 for key in ("factor", "attn_factor") if random.random() < 0.3}
        if family.startswith("gemma"):  # only llama.cpp applies it to the layers with a sliding window
            metadata.pop(f"{family}.rope.scaling.attn_factor", None)
        if "tensors" in damage:
            further = [
                "rope_freqs.weight",
                "rope_factors_short.weight",
                "blk.0.attn_q.bias",
                "blk.0.attn_q_norm.weight",
            ]
            bend_tensors(random, tensors, [*_FORMATS, *Kind.__members__], further)
        names, listed = ["m.gguf"], list(tensors.items())
        if random.random() < 0.2:
            names = [f"m-0000{part}-of-00002.gguf" for part in (1, 2)]
            metadata |= {"split.count": 2, "split.tensors.count": len(listed)}
        if "config" in damage:
            bend_json(random, metadata, random.choice(list(metadata)))
        return {
            name: containers.gguf(random, {} if part else metadata, dict(listed[part :: len(names)]), damage)
            for part, name in enumerate(names)
        }

    def _checkpoint(self):
        return self._drafter(self.damage) | {PHRASES: _phrases(self.random, frozenset())}

    def _phrases(self):
        return self._drafter(frozenset()) | {PHRASES: _phrases(self.random, self.damage)}

    def _drafter(self, damage):
        random = self.random
        compact, own_embedding, has_confidence = (random.random() < chance for chance in (0.8, 0.3, 0.8))
        sizes, tensors = self._built(
            SIZES | _DRAFTER_SIZES, lambda sizes: _drafter(sizes, compact, own_embedding, has_confidence), damage
        )
        config = sizes | {
            "architectures": ["Qwen3DSparkModel"],
            "rms_norm_eps": 1e-5,
            "rope_parameters": {"rope_theta": 1e4},
            "rope_scaling": random.choice(_SCALINGS[:3]),
            "num_target_layers": SIZES["num_hidden_layers"],
            "target_layer_ids": [0, 1],
            "mask_token_id": 0,
            "enable_confidence_head": has_confidence,
            "layer_types": [random.choice(["full_attention", "sliding_attention"])],
            "sliding_window": 64,
        }
        if "tensors" in damage:
            further = ["confidence_head.proj.weight", "confidence_head.proj.bias", EMBED, "other", "other:Q8_0"]
            if random.random() < 0.3:
                tensors |= {name: filled("F32", (random.choice([1, 64]),)) for name in further[:2]}
            bend_tensors(random, tensors, containers.DTYPES, further)
        return {"config.json": self._json(config, damage), SINGLE: containers.safetensors(random, tensors, damage)}

    def _built(self, sizes, tensors_of, damage):
        """The sizes that a config states, and the tensors."""
        random, sizes = self.random, dict(sizes)
        if "sizes" in damage:
            sizes[random.choice(list(sizes))] = random.choice([-1, 0, 1, 2, 3, 31, 33, 64, 96, 256, 288])
            sizes["num_hidden_layers"] = min(sizes["num_hidden_layers"], 4)
        tensors = tensors_of(sizes)
        if "claim" in damage:
            sizes[random.choice(["intermediate_size", "num_attention_heads", "vocab_size"])] *= random.choice([2, 8])
            claimed = tensors_of(sizes).items()
            tensors = {name: one._replace(data=tensors.get(name, one).data) for name, one in claimed}
        return sizes, tensors

    def _json(self, fields, damage=None):
        fields = json.loads(json.dumps(fields))
        if "config" in (self.damage if damage is None else damage):
            if self.random.random() < 0.03:
                return self.random.choice([b"[" * 100_000, b"[]", b"\xff"])
            bend_json(self.random, fields, self.random.choice(list(fields)))
        return json.dumps(fields).encode()


def whole_target():
    """The files of the target that drafters read."""
    tensors = _target(SIZES, "llama", lambda _: "BF16")
    content = containers.safetensors(Random(0), tensors, frozenset())
    return {"config.json": json.dumps(_config("llama", SIZES)).encode(), SINGLE: content}


def _sizes_of(family):
    return SIZES | (_DELTA_NET if family == "qwen35" else _MORE_SIZES)


def _config(family, sizes):
    fields = {"architectures": [f"{_FAMILIES[family]}ForCausalLM"], "tie_word_embeddings": "gemma" in family}
    if family == "gemma4":
        kinds = ["sliding_attention" if window else "full_attention" for window in _windows(sizes)]
        fields |= {"layer_types": kinds, "enable_moe_block": True, "top_k_experts": sizes["num_experts_per_tok"]}
    return sizes | fields | {"rms_norm_eps": 1e-5, "rope_theta": 1e4, "sliding_window": 4, "eos_token_id": [1]}


def _unchecked(sizes, **fields):
    """What `shapes` reads of a config, without the checks of its class."""
    own = {"layers": "num_hidden_layers", "heads": "num_attention_heads", "kv_heads": "num_key_value_heads"}
    return SimpleNamespace(**sizes, **{name: sizes[field] for name, field in own.items()}, **fields)


def _without_checks(kind, **given):
    made = object.__new__(kind)
    for field in dataclasses.fields(kind):
        object.__setattr__(made, field.name, given.get(field.name, field.default))
    return made


def _windows(sizes):
    """Of a Gemma 4."""
    return tuple(4 * (layer == 0) for layer in range(sizes["num_hidden_layers"]))


def _gemma4_keys(config):
    return {
        "attention.sliding_window_pattern": [bool(window) for window in _windows(config)] or [False],
        "attention.key_length": config["global_head_dim"],
        "attention.key_length_swa": config["head_dim"],
        "attention.shared_kv_layers": config["num_kv_shared_layers"],
        "embedding_length_per_layer_input": config["hidden_size_per_layer_input"],
    }


def _qwen35_keys(config):
    key_heads, value_heads, key_dim, value_dim, convolution, interval = map(config.get, _DELTA_NET)
    return {
        "ssm.group_count": key_heads,
        "ssm.time_step_rank": value_heads,
        "ssm.state_size": key_dim,
        "ssm.inner_size": value_heads * value_dim,
        "ssm.conv_kernel": convolution,
        "full_attention_interval": interval,
        "nextn_predict_layers": 0,
        "rope.dimension_count": config["head_dim"] // 4,
    }


def _traits(sizes, family):
    is_gemma = "gemma" in family
    traits = {"qk_norm": is_gemma or "qwen3" in family, "qkv_bias": family in ("qwen2", "gpt-oss")}
    traits |= {"output_norms": is_gemma, "tied_embeddings": is_gemma}
    experts = {"count": sizes.get("num_experts"), "width": sizes.get("moe_intermediate_size")}
    if family == "qwen3moe":
        traits |= {"intermediate_size": 0, "experts": _without_checks(MoeConfig, **experts)}
    if family == "qwen35":
        *stated, interval = map(sizes.get, _DELTA_NET)
        layers = tuple(layer for layer in range(sizes["num_hidden_layers"]) if (layer + 1) % (interval or 1))
        names = (field.name for field in dataclasses.fields(DeltaNet))
        traits["delta_net"] = _without_checks(DeltaNet, **dict(zip(names, [layers, *stated], strict=False)))
    if family == "gpt-oss":
        experts |= {"width": sizes["intermediate_size"], "biases": True}
        traits |= {"intermediate_size": 0, "experts": _without_checks(MoeConfig, **experts)}
        traits |= {"sinks": True, "output_bias": True}
    if family == "gemma4":
        traits |= {"experts": _without_checks(MoeConfig, **experts, own_norms=True), "layer_scalars": True}
        traits |= {"windows": _windows(sizes), "window_heads": (sizes["num_key_value_heads"], sizes["head_dim"])}
        traits |= {"head_dim": sizes["global_head_dim"], "layer_input_size": sizes["hidden_size_per_layer_input"]}
    return traits


def _target(sizes, family, kind_of):
    """Tensors that only the newer families have keep dspark's own names, which its readers take too."""
    config = _without_checks(DecoderConfig, **vars(_unchecked(sizes)) | _traits(sizes, family))
    tensors = {}
    for name, shape in target_shapes(config).items():
        if ".experts." in name and (count := config.experts.count) > 0:
            shape = (count, shape[0] // count, *shape[1:])
        if family == "qwen35" and "q_proj" in name:  # with its gate
            shape = (2 * shape[0], shape[1])
        renamed = (name.replace(*pair) for pair in _GEMMA_NORMS.items() if "gemma" in family and pair[0] in name)
        tensors[next(renamed, name)] = filled(kind_of(shape), shape)
    return tensors


def _published(tensors, family):
    """With the experts as a directory of that family has them."""
    for name in [name for name, tensor in tensors.items() if len(tensor.shape) == 3]:
        kind, (count, outputs, inputs), _ = tensors[name]
        if family == "qwen3moe":
            del tensors[name]
            tensors |= {name.replace("experts", f"experts.{n}"): filled(kind, (outputs, inputs)) for n in range(count)}
        elif family == "gpt-oss" and "down_proj" in name:
            del tensors[name]
            tensors[name.replace(".weight", "_blocks")] = filled("U8", (count, outputs, inputs // 32, 16))
            tensors[name.replace(".weight", "_scales")] = filled("U8", (count, outputs, inputs // 32))
        elif family == "gpt-oss":
            tensors[name] = filled(kind, (count, inputs, outputs))
    return tensors


def _gguf_name(name, family):
    if "gemma" not in family:
        name = name.replace("post_attention_layernorm", "pre_feedforward_layernorm")
    return _GGUF_NAMES.get_name(name, [".weight", ".bias"]) or name


def _vocabulary(random):
    fields = {"tokens": ["<s>", "</s>", "a", "b", "ab"], "token_type": [3, 3, 1, 1, 1], "eos_token_id": 1}
    fields |= {"bos_token_id": 0, "padding_token_id": 0, "add_bos_token": True}
    by_merges, by_scores = {"model": "gpt2", "pre": "gpt-2", "merges": ["a b"]}, {"model": "llama", "scores": [0.0] * 5}
    fields |= random.choice([by_merges, by_scores])
    return {f"tokenizer.ggml.{key}": value for key, value in fields.items()} | {"tokenizer.chat_template": "{{ 1 }}"}


def _drafter(sizes, compact, own_embedding, has_confidence):
    off = dict.fromkeys(("values_from_keys", "gemma", "convolution", "selector", "markov_head"))
    heads = {"confidence_head": has_confidence, "confidence_with_markov": True}
    shapes = drafter_shapes(_unchecked(sizes, tap_width=2 * sizes["hidden_size"], **heads, **off))
    if own_embedding:
        shapes[EMBED] = sizes["vocab_size"], sizes["hidden_size"]
    count = max(0, sizes["draft_vocab_size"])
    tensors = {"d2t": Tensor("I64", (count,), np.ones(count, np.int64).tobytes())}
    for name, shape in shapes.items():
        if compact and len(shape) == 2 and shape[0] > 1 and shape[1] % 32 == 0:
            kind, size = ("Q4_0", 18) if name == EMBED else ("Q8_0", 34)
            tensors[f"{name}:{kind}"] = filled("U8", (shape[0], shape[1] // 32 * size))
        else:
            tensors[name] = filled("BF16", shape)
    return tensors


def _phrases(random, damage):
    length = random.choice([0, 1, 2, 17, 5000]) if "sizes" in damage else 200
    corpus = [random.randrange(-1, random.choice([4, SIZES["vocab_size"]])) for _ in range(length)]
    if corpus and "config" in damage:
        corpus[random.randrange(length)] = random.choice([-2, SIZES["vocab_size"], 1 << 16, (1 << 31) - 1, -1 << 31])
    tensors = {"corpus": Tensor("I32", (length * (1 + ("claim" in damage)),), np.array(corpus, np.int32).tobytes())}
    for name, shape in (("first", (FEATURES, HIDDEN)), ("second", (OUTPUTS, HIDDEN)), ("leads", (2,))):
        tensors[name] = filled("F32", shape)
    if "tensors" in damage:
        bend_tensors(random, tensors, containers.DTYPES, ["other"])
    outside = "bytes" in damage and random.random() < 0.6
    packed = lzma.compress(containers.safetensors(random, tensors, damage - {"bytes"} if outside else damage), preset=0)
    if outside and random.random() < 0.2:  # the first block's header asks for the largest dictionary
        block = packed[12:16] + bytes([40]) + packed[17:20]
        return packed[:12] + block + zlib.crc32(block).to_bytes(4, "little") + packed[24:]
    return bend_bytes(random, packed, 32) if outside else packed
