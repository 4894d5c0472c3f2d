"""Writes variants of the models of `tiny_pair`, for `dspark prove` and for tests.

A *packable* model has the sizes that dspark's CPU engine needs to repack its weights.
"""

import json
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file, save_file
from tokenizers import pre_tokenizers

from dspark.drafters.blocks.drafter_config import from_json
from dspark.drafters.blocks.drafter_layouts import DFLASH2
from dspark.models.engines.on_torch.loading import read_weights
from dspark.models.shapes import EMBED
from dspark.random_models.pair_tokenizer import pair_tokenizer
from dspark.random_models.tiny_pair import (
    SPECIALS,
    drafter_weights,
    hidden_states_of_lone_tokens,
    write_noisy_copy,
    write_target,
)
from dspark.targets.source import open_target

LETTERS = (64, 65, 66)
"""The ids of a, b and c."""
PACKABLE_SIZES: dict[str, Any] = {"head_dim": 32}
PACKABLE_SCALE = 0.04
_PRINTABLE_TOKENS = 94
"""The first token ids are this many visible characters of ASCII."""


def write_packable_target(directory: Path) -> Path:
    """Write a target whose sizes suit dspark's CPU engine, so that it runs there as users' models do."""
    return write_target(directory, scale=PACKABLE_SCALE, **PACKABLE_SIZES)


def write_noisy_copy_with_other_tokenizer(directory: Path, target: Path, seed: int = 1) -> Path:
    """Write a draft model with another tokenizer: its bytes have other ids, and some pairs of bytes are one token."""
    write_noisy_copy(directory, target, seed)
    weights = load_file(directory / "model.safetensors")
    letters = sorted(pre_tokenizers.ByteLevel.alphabet())
    embedding = weights["model.embed_tokens.weight"]
    lm_head = weights["lm_head.weight"]
    # The spare token ids become merges: a byte, and the printable byte that the model most likely predicts after it.
    first_byte_ids = range(LETTERS[0], LETTERS[0] + len(lm_head) - len(letters) - len(SPECIALS))
    pairs = [(first, int((lm_head[:_PRINTABLE_TOKENS] @ embedding[first]).argmax())) for first in first_byte_ids]
    # A merged token has the LM head row of its first byte, and the embedding of its last byte.
    first_and_last_ids = [*((byte, byte) for byte in reversed(range(len(letters)))), *pairs]
    first_and_last_ids += [(special, special) for special in range(len(letters), len(letters) + len(SPECIALS))]
    weights["lm_head.weight"] = lm_head[[first for first, _ in first_and_last_ids]]
    weights["model.embed_tokens.weight"] = embedding[[last for _, last in first_and_last_ids]]
    save_file(weights, str(directory / "model.safetensors"), metadata={"format": "pt"})
    tokenizer = pair_tokenizer(letters[::-1], [(letters[first], letters[last]) for first, last in pairs])
    tokenizer.add_special_tokens(list(SPECIALS))
    tokenizer.save(str(directory / "tokenizer.json"))
    return directory


def write_dflash2(directory: Path, target: Path, seed: int = 1) -> Path:
    """Write a DFlash 2 drafter for a tiny target, whose drafts are often, and not always, right.

    It has a sliding window, and taps the embedding and the last layer. Its hidden states are all near the same vector,
    so that the selector's codebooks act as the target's bigram table, among candidates that the noise chooses.
    """
    source = open_target(str(target))
    sizes = source.config
    dflash_config = {"block_size": 5, "mask_token_id": sizes.vocab_size - 1, "target_layer_ids": [-1, sizes.layers - 1]}
    dflash_config |= {
        "conv_kernel_size": 2,
        "conv_group_size": 16,
        "selector_rank": sizes.hidden_size,
        "selector_top_k": 128,
    }
    dflash_config |= {"use_swa": True, "swa_window_size": 16, "final_logit_softcapping": 30}
    config_json = json.loads((target / "config.json").read_text("utf-8"))
    config_json |= {"architectures": [DFLASH2], "num_hidden_layers": 2, "dflash_config": dflash_config}
    weights = drafter_weights(from_json(config_json), seed)
    for name in weights:
        if name.endswith(("o_proj.weight", "down_proj.weight", "lm_head.weight", "kernel_projection.weight")):
            weights[name] = weights[name] * 0.05
    weights[EMBED] = torch.ones(sizes.vocab_size, sizes.hidden_size)
    weights["candidate_selector.hidden_projection.weight"] = torch.eye(sizes.hidden_size)
    weights["candidate_selector.predecessor_codebook"] = hidden_states_of_lone_tokens(source)
    weights["candidate_selector.successor_codebook"] = dict(read_weights(source))["lm_head.weight"]
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "config.json").write_text(json.dumps(config_json))
    save_file(weights, str(directory / "model.safetensors"), metadata={"format": "pt"})
    return directory
