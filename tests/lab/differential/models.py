"""The tiny targets and drafters of the differential test. Their weights are random, and drafts are often accepted."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

from safetensors.torch import load_file, save_file

from dspark.random_models import tiny_pair
from tests.dspark.drafters.mtp import qwen4_head
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.support import tiny_gguf, tiny_variants
from tests.support.indexer_models import write_indexer_model
from tests.support.llama_cpp_models import write_qwen

MAX_POSITIONS = 2048


@dataclass(frozen=True)
class Model:
    """A target, with the source of its drafts."""

    write_target: Callable[[Path], Path | str]
    write_drafter: Callable[[Path, Path], Path] | None = None
    """None for prompt lookup, and for a drafter that dspark finds in or beside the target's file."""
    engine: str = "packed"
    uses_prompt_lookup: bool = False
    takes_draft_window: bool = True
    takes_disk_tier: bool = True
    takes_images: bool = True
    ranks: int = 1
    contexts: tuple[int, ...] = (500, 760)
    tolerance: float = 0.0
    """The most by which batching may change a logit. The packed pass promises equal bits."""

    @property
    def has_images(self):
        return self.takes_images and self.ranks == 1

    def write(self, folder):
        """Write the files, and return the target's path and the fields of its --speculative-config."""
        target = self.write_target(folder)
        if self.write_drafter:
            return str(target), {"model": str(self.write_drafter(folder / "drafter", target))}
        return str(target), {"method": "suffix"} if self.uses_prompt_lookup else {}


def write_dense(folder, **config):
    return tiny_pair.write_target(
        folder / "target", scale=0.04, head_dim=32, max_position_embeddings=MAX_POSITIONS, **config
    )


def write_sliding_window(folder):
    return write_dense(
        folder, architecture="Qwen3ForCausalLM", use_sliding_window=True, sliding_window=100, max_window_layers=1
    )


def write_bidirectional(folder):
    """Write a Gemma 3, whose image tokens attend in both directions, so that the engine must not cut their spans."""
    fields = {"sliding_window": 100, "sliding_window_pattern": 2, "query_pre_attn_scalar": 32}
    target = write_dense(folder, architecture="Gemma3ForCausalLM", **fields)
    weights = load_file(target / "model.safetensors")
    for name in [name for name in weights if "post_attention_layernorm" in name]:
        weights[name.replace("post_attention", "pre_feedforward")] = weights[name].clone()
        weights[name.replace("post_attention", "post_feedforward")] = weights[name].clone()
    for name in [name for name in weights if "norm" in name]:
        weights[name] -= 1  # Gemma stores its norms as offsets from 1
    save_file(weights, target / "model.safetensors")
    return target


def write_muse_glimmer(folder):
    """Write a Muse Glimmer, which differs from Gemma 3's files by a gate and by the multimodal model around it."""
    target = write_bidirectional(folder)
    weights = load_file(target / "model.safetensors")
    weights = {name: weight for name, weight in weights.items() if ".q_norm." not in name and ".k_norm." not in name}
    weights |= {name.replace("q_proj", "gate_proj"): -weight for name, weight in weights.items() if "q_proj" in name}
    weights["model.norm.weight"] += 1
    wrapped = {name.replace("model.", "model.language_model."): weight for name, weight in weights.items()}
    save_file(wrapped, target / "model.safetensors")
    text = json.loads((target / "config.json").read_text()) | {"model_type": "muse_glimmer_text"}
    config = {"architectures": ["MuseGlimmerForConditionalGeneration"], "text_config": text | {"output_multiplier": 1}}
    (target / "config.json").write_text(json.dumps(config))
    return target


def write_recurrent(folder):
    return tiny_pair.write_target_with_mtp_head(folder / "target", max_position_embeddings=MAX_POSITIONS)


def write_recurrent_gguf(folder):
    with patch.object(tiny_pair, "write_target_with_mtp_head", return_value=write_recurrent(folder)):
        return write_qwen(folder)


def write_qwen4(folder):
    return qwen4_head.write_often_right(folder / "target", max_position_embeddings=MAX_POSITIONS)


def with_sliding_window(write_drafter=None, **fields):
    """Return a model whose context is long enough for its ring buffers to wrap around."""
    return Model(write_sliding_window, write_drafter, contexts=(1100,), **fields)


def on_llama_cpp(write_target, tolerance=0.01, takes_images=False, **fields):
    return Model(write_target, engine="llama.cpp", tolerance=tolerance, takes_images=takes_images, **fields)


def gguf_with_drafter(name, **fields):
    return on_llama_cpp(lambda folder: tiny.PAIRS[name](folder)[0], **fields)


def gguf_with_lookup(architecture):
    def write_target(folder):
        with patch.object(tiny_gguf, "WINDOW", 96):
            return tiny_gguf.write_gguf(folder / "model.gguf", architecture, pre="gpt-2")

    return on_llama_cpp(write_target, uses_prompt_lookup=True)


def gguf_with_indexer(architecture, **fields):
    return on_llama_cpp(lambda folder: write_indexer_model(folder, architecture), **fields)


MODELS = {
    "dense-dspark": Model(write_dense, tiny_pair.write_drafter),
    "dense-dspark-two_ranks": Model(write_dense, tiny_pair.write_drafter, ranks=2),
    "window-dspark": with_sliding_window(tiny_pair.write_drafter),
    "window-dspark-two_ranks": with_sliding_window(tiny_pair.write_drafter, ranks=2),
    "window-draft_model": with_sliding_window(tiny_pair.write_noisy_copy),
    "window-lookup": with_sliding_window(uses_prompt_lookup=True),
    "bidirectional-dspark": Model(write_bidirectional, tiny_pair.write_drafter, contexts=(1100,)),
    "bidirectional-translated": Model(
        write_bidirectional, tiny_variants.write_noisy_copy_with_other_tokenizer, contexts=(1100,)
    ),
    "muse-dspark": Model(write_muse_glimmer, tiny_pair.write_drafter, contexts=(1100,)),
    "muse-dspark-two_ranks": Model(write_muse_glimmer, tiny_pair.write_drafter, contexts=(1100,), ranks=2),
    "recurrent-mtp": Model(write_recurrent),
    "recurrent-mtp-two_ranks": Model(write_recurrent, ranks=2),
    "recurrent-draft_model": Model(write_recurrent, tiny_pair.write_noisy_copy),
    "qwen4-mtp": Model(write_qwen4),
    "qwen4-mtp-two_ranks": Model(write_qwen4, ranks=2),
    "qwen4-lookup": Model(write_qwen4, uses_prompt_lookup=True),
    "gguf-qwen-mtp": on_llama_cpp(write_recurrent_gguf, takes_images=True),
    "gguf-glm-mtp": gguf_with_drafter("glm"),
    "gguf-step-mtp": gguf_with_drafter("step"),
    # llama.cpp takes GELU from a table of f16 values, which magnifies the last bits of its input.
    "gguf-gemma-assistant": gguf_with_drafter("gemma", tolerance=0.2, takes_draft_window=False, takes_images=True),
    "gguf-llama-eagle3": gguf_with_drafter("eagle3", takes_images=True),
    "gguf-llama-dspark": gguf_with_drafter("dspark", takes_images=True),
    "gguf-olmo2-lookup": gguf_with_lookup("olmo2"),
    "gguf-lfm2-lookup": gguf_with_lookup("lfm2"),
    "gguf-mamba-lookup": gguf_with_lookup("mamba"),
    "gguf-indexer-qwen4exp-mtp": gguf_with_indexer("qwen4exp"),
    "gguf-indexer-glm5-mtp": gguf_with_indexer("glm5-next"),
    "gguf-indexer-deepseek32-lookup": gguf_with_indexer("deepseek32", uses_prompt_lookup=True),
    "gguf-indexer-deepseek4-lookup": gguf_with_indexer("deepseek4", uses_prompt_lookup=True, takes_disk_tier=False),
}
