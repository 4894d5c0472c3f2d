"""Writes tiny random mmproj files that libmtmd runs."""

import numpy as np

from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_gguf import write_gguf

HIDDEN = 32
PATCH = 4
TILE_PIXELS = 16
"""The side of an Idefics3 tile, which gives four tokens. An image is scaled to twice this on its longer side."""
QWEN_TOKEN_PIXELS = 2 * PATCH


def write_idefics_target(path):
    """Write a tiny model for llama.cpp whose vocabulary has the tokens that Idefics3 puts around tiles."""

    def rename_tokens(writer, _):
        tokens = writer.kv_data[0]["tokenizer.ggml.tokens"]
        tokens.value = ["ĊĊ", "<fake_token_around_image>", "<global-img>", *tokens.value[3:]]

    return write_gguf(path, change=rename_tokens)


def write_mmproj(path, projector="idefics3", *, width=64, seed=0, title=None):
    """Write the encoder of SmolVLM (`idefics3`) or of Qwen3.5 (`qwen3vl_merger`), for a target of this width."""
    matrices = {"attn_out": (HIDDEN, HIDDEN), "ffn_up": (2 * HIDDEN, HIDDEN), "ffn_down": (HIDDEN, 2 * HIDDEN)}
    matrices |= {"ln1": (HIDDEN,), "ln2": (HIDDEN,)}
    patches = (HIDDEN, 3, PATCH, PATCH)
    shapes = {"v.position_embd.weight": ((TILE_PIXELS // PATCH) ** 2, HIDDEN)}
    layers = {"v.patch_embd": patches, "v.post_ln": (HIDDEN,)}
    if projector == "idefics3":
        matrices |= {f"attn_{part}": (HIDDEN, HIDDEN) for part in "qkv"}
        shapes["mm.model.fc.weight"] = (width, 4 * HIDDEN)
        keys = {"vision.projector.scale_factor": 2, "vision.preproc_image_size": 2 * TILE_PIXELS}
    else:
        matrices["attn_qkv"] = (3 * HIDDEN, HIDDEN)
        shapes["v.patch_embd.weight.1"] = patches
        layers |= {"mm.0": (4 * HIDDEN, 4 * HIDDEN), "mm.2": (width, 4 * HIDDEN)}
        keys = {"vision.spatial_merge_size": 2}
    layers |= {f"v.blk.0.{name}": shape for name, shape in matrices.items()}
    for name, shape in layers.items():
        shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
    keys |= {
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
    with new_gguf(path, "clip", keys) as writer:
        if title:
            writer.add_name(title)
        for name, shape in shapes.items():
            writer.add_tensor(name, generator.normal(0, 0.2, shape).astype(np.float32))
    return path
