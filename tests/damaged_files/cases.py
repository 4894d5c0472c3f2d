"""Tiny valid models, each with up to two kinds of damage. A case depends on the seed and its number alone."""

import json
import lzma
import zlib
from random import Random
from types import SimpleNamespace

import numpy as np
from gguf import GGML_QUANT_SIZES, MODEL_ARCH, get_tensor_name_map
from gguf import GGMLQuantizationType as Kind

from dspark.models.drafters.phrases import FEATURES, HIDDEN, OUTPUTS
from dspark.models.files.weight_files import INDEX, PHRASES, SINGLE
from dspark.models.shapes import EMBED, drafter_shapes, target_shapes
from tests.damaged_files import containers
from tests.damaged_files.containers import Tensor, bend_bytes, bend_json, bend_tensors, filled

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
)
_FAMILIES = {"llama": "Llama", "qwen2": "Qwen2", "qwen3": "Qwen3", "gemma3": "Gemma3", "smollm3": "SmolLM3"}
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
        sizes, tensors = self._built(SIZES, lambda sizes: _target(sizes, family, lambda _: kind), self.damage)
        config = _config(family, sizes) | {"rope_scaling": self.random.choice(_SCALINGS)}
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
        block = GGML_QUANT_SIZES[Kind[kind]][0]

        def tensors_of(sizes):
            named = _target(sizes, family, lambda shape: "F32" if len(shape) == 1 or shape[1] % block else kind)
            return {_gguf_name(name, family): tensor for name, tensor in named.items()}

        sizes, tensors = self._built(SIZES | {"intermediate_size": max(64, block)}, tensors_of, damage)
        config = _config(family, sizes)
        metadata = {"general.architecture": family, "general.alignment": 32, **_vocabulary(random)}
        metadata |= {f"{family}.{key}": config[field] for field, key in _GGUF_KEYS.items()}
        metadata |= {f"{family}.rope.scaling.{key}": 2.0 for key in ("factor", "attn_factor") if random.random() < 0.3}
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


def _config(family, sizes):
    fields = {"architectures": [f"{_FAMILIES[family]}ForCausalLM"], "tie_word_embeddings": family == "gemma3"}
    return sizes | fields | {"rms_norm_eps": 1e-5, "rope_theta": 1e4, "sliding_window": 4, "eos_token_id": [1]}


def _unchecked(sizes, **fields):
    """What `shapes` reads of a config, without the checks of its class."""
    own = {"layers": "num_hidden_layers", "heads": "num_attention_heads", "kv_heads": "num_key_value_heads"}
    return SimpleNamespace(**sizes, **{name: sizes[field] for name, field in own.items()}, **fields)


def _target(sizes, family, kind_of):
    is_gemma = family == "gemma3"
    traits = {"qk_norm": is_gemma or family == "qwen3", "qkv_bias": family == "qwen2", "output_norms": is_gemma}
    tensors = {}
    for name, shape in target_shapes(_unchecked(sizes, tied_embeddings=is_gemma, **traits)).items():
        renamed = (name.replace(*pair) for pair in _GEMMA_NORMS.items() if is_gemma and pair[0] in name)
        tensors[next(renamed, name)] = filled(kind_of(shape), shape)
    return tensors


def _gguf_name(name, family):
    if family != "gemma3":
        name = name.replace("post_attention_layernorm", "pre_feedforward_layernorm")
    return _GGUF_NAMES.get_name(name, [".weight", ".bias"])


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
