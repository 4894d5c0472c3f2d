"""Writes tiny random vision models for checks and tests: image encoders, and the targets that go with them.

An encoder is a GGUF file (llama.cpp calls it *mmproj*). It has the architecture of SmolVLM (Idefics3), which cuts an
image into square *tiles*, or of Qwen3.5.
"""

from pathlib import Path
from typing import Any

import gguf
import numpy as np
from gguf import TokenType

from dspark.models.families import from_hf
from dspark.random_models.gguf_writer import byte_vocabulary, new_gguf
from tests.support.tiny_gguf import Shapes, write_gguf

HIDDEN = 32
PATCH = 4
TILE_PIXELS = 16
"""The side of an Idefics3 tile, which gives four tokens. An image is scaled to twice this on its longer side."""
QWEN_TOKEN_PIXELS = 2 * PATCH
_IDEFICS_MARKERS = ("ĊĊ", "<fake_token_around_image>", "<global-img>")
"""The tokens that Idefics3 puts around tiles. The first is two line breaks."""


def write_idefics_target(path: Path) -> str:
    """Write a tiny model for llama.cpp whose vocabulary has the tokens that Idefics3 puts around tiles."""

    def rename_tokens(writer: gguf.GGUFWriter, _: object) -> None:
        tokens = writer.kv_data[0]["tokenizer.ggml.tokens"]
        tokens.value = [*_IDEFICS_MARKERS, *tokens.value[len(_IDEFICS_MARKERS) :]]

    return write_gguf(path, change=rename_tokens)


def write_packable_idefics_target(path: Path) -> Path:
    """Write a tiny Llama for dspark's CPU engine, as a GGUF with Idefics3's tokens. This imports torch."""
    from dspark.random_models import tiny_pair
    from tests.support import tiny_variants

    config = from_hf(tiny_pair.hf_config(**tiny_variants.PACKABLE_SIZES))
    line_breaks, *markers = _IDEFICS_MARKERS
    controls = [*tiny_pair.SPECIALS, *markers]
    controls += [f"<|extra{number}|>" for number in range(config.vocab_size - 256 - len(controls) - 1)]
    extra_tokens = {TokenType.CONTROL: controls, TokenType.NORMAL: [line_breaks]}
    vocabulary = byte_vocabulary(
        extra_tokens, merges=["Ċ Ċ"], pre="gpt-2", bos=256, eos=257, chat=tiny_pair.CHAT_TEMPLATE
    )
    sizes = {
        "context_length": config.max_context,
        "embedding_length": config.hidden_size,
        "block_count": config.layers,
        "feed_forward_length": config.intermediate_size,
        "attention.head_count": config.heads,
        "attention.head_count_kv": config.kv_heads,
        "attention.key_length": config.head_dim,
        "attention.value_length": config.head_dim,
        "attention.layer_norm_rms_epsilon": config.rms_eps,
        "rope.dimension_count": config.head_dim,
        "rope.freq_base": config.rope_theta,
    }
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config.layers)
    with new_gguf(path, "llama", sizes, vocabulary) as writer:
        for name, weight in tiny_pair.target_weights(config, scale=tiny_variants.PACKABLE_SCALE).items():
            writer.add_tensor(str(names.get_name(name, [".weight"])), weight.numpy())
    return path


def write_mmproj(
    path: Path, projector: str = "idefics3", *, width: int = 64, seed: int = 0, title: str | None = None
) -> Path:
    """Write the encoder of SmolVLM (`idefics3`) or Qwen3.5 (`qwen3vl_merger`). `width` is the target's hidden size."""
    block_shapes: Shapes = {
        "attn_out": (HIDDEN, HIDDEN),
        "ffn_up": (2 * HIDDEN, HIDDEN),
        "ffn_down": (HIDDEN, 2 * HIDDEN),
    }
    block_shapes |= {"ln1": (HIDDEN,), "ln2": (HIDDEN,)}
    patch_embedding_shape = (HIDDEN, 3, PATCH, PATCH)
    shapes: Shapes = {"v.position_embd.weight": ((TILE_PIXELS // PATCH) ** 2, HIDDEN)}
    biased_shapes: Shapes = {"v.patch_embd": patch_embedding_shape, "v.post_ln": (HIDDEN,)}
    metadata: dict[str, Any]
    if projector == "idefics3":
        block_shapes |= {f"attn_{part}": (HIDDEN, HIDDEN) for part in "qkv"}
        shapes["mm.model.fc.weight"] = (width, 4 * HIDDEN)
        metadata = {"vision.projector.scale_factor": 2, "vision.preproc_image_size": 2 * TILE_PIXELS}
    else:
        block_shapes["attn_qkv"] = (3 * HIDDEN, HIDDEN)
        shapes["v.patch_embd.weight.1"] = patch_embedding_shape
        biased_shapes |= {"mm.0": (4 * HIDDEN, 4 * HIDDEN), "mm.2": (width, 4 * HIDDEN)}
        metadata = {"vision.spatial_merge_size": 2}
    biased_shapes |= {f"v.blk.0.{name}": shape for name, shape in block_shapes.items()}
    for name, shape in biased_shapes.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    metadata |= {
        "has_vision_encoder": True,
        "projector_type": projector,
        "use_gelu": True,
        "vision.projection_dim": width,
        "vision.image_size": TILE_PIXELS,
        "vision.patch_size": PATCH,
        "vision.embedding_length": HIDDEN,
        "vision.feed_forward_length": 2 * HIDDEN,
        "vision.block_count": 1,
        "vision.attention.head_count": 1,
        "vision.attention.layer_norm_epsilon": 1e-6,
        "vision.image_mean": [0.5] * 3,
        "vision.image_std": [0.5] * 3,
    }
    generator = np.random.default_rng(seed)
    path.parent.mkdir(parents=True, exist_ok=True)
    with new_gguf(path, "clip", metadata) as writer:
        if title:
            writer.add_name(title)
        for name, shape in shapes.items():
            writer.add_tensor(name, generator.normal(0, 0.2, shape).astype(np.float32))
    return path
