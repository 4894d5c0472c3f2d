"""Finds the sampling and tokenizer keys that a model's publisher has set, and that dspark ignores.

The server reports them, since its output may then differ from what the publisher intended. An unknown key counts as
ignored, unless its value has no effect or the key cannot change the output.
"""

import re
from collections.abc import Container, Mapping
from typing import Any

from dspark.models.files.gguf_container import GgufContainer

_HARMLESS_KEYS = re.compile(
    r"_.*|transformers_version|(bos|pad)_token_id|use_cache|cache_.*|.*compile.*|attn_implementation|output_.*"
    r"|return_.*|renormalize_logits|trust_remote_code|.*assistant.*|target_lookbehind"
    # These only tune a sampler that another key switches on.
    r"|(general\.sampling\.)?(xtc_threshold|mirostat_tau|mirostat_eta)"
)
_NEUTRAL_VALUES = {
    **dict.fromkeys(("num_beams", "num_beam_groups", "num_return_sequences", "typical_p", "guidance_scale"), 1),
    **dict.fromkeys(("length_penalty", "encoder_repetition_penalty", "tfs_z"), 1),
    "max_length": 20,  # transformers writes its own default into the file
    "seed": -1,
}
"""The values that have no effect, besides null, false, zero and an empty list."""
_MODEL_LEVEL_KEYS = ("eos_token_id", "suppress_tokens")
"""The keys that dspark always reads from the target's own files, and never from `--generation-config`."""
_SUPPORTED_TOKENIZER_KEYS = re.compile(
    r"tokenizer\.chat_templates?|tokenizer\.ggml\.(model|pre|tokens|token_type|scores|merges|suppress_tokens"
    r"|normalizer\.nfc"
    r"|add_(bos|eos)_token|eos_token_ids|(bos|eos|eot|eom|unknown|padding|seperator|mask|cls)_token_id"
    # `clean_spaces` removes the spaces before punctuation when decoding, which no server does to its output.
    r"|clean_spaces)"
)
_FIM_KEYS = re.compile(r"tokenizer\.ggml\.(fim_\w+|prefix|suffix|middle)_token_id")


def of_sampling(config: Mapping[str, Any], obeyed: Container[str], target_config: Mapping[str, Any]) -> list[str]:
    """Return the ignored keys of the generation config in use.

    `obeyed` names the defaults that dspark applies, and `target_config` is the target's own generation config.
    """
    return [
        key
        for key, value in config.items()
        if value and value != _NEUTRAL_VALUES.get(key) and key not in obeyed and not _HARMLESS_KEYS.fullmatch(key)
        if key not in _MODEL_LEVEL_KEYS or value != target_config.get(key)
    ]


def of_tokenizer(file: GgufContainer, *, by_llama_cpp: bool, has_fim_tokens: bool) -> list[str]:
    """Return the ignored tokenizer keys of a GGUF.

    `by_llama_cpp` says that llama.cpp reads the vocabulary. `has_fim_tokens` says that the special tokens for
    fill-in-the-middle were found by their spelling.
    """
    model = file.optional("tokenizer.ggml.model", "")

    def is_ignored(key: str) -> bool:
        if _FIM_KEYS.fullmatch(key):
            return not has_fim_tokens
        if key == "tokenizer.ggml.add_bos_token":  # Gemma 4 gets a BOS even if the file says otherwise
            return model == "gemma4" and not file.required(key)
        if _SUPPORTED_TOKENIZER_KEYS.fullmatch(key) or (by_llama_cpp and key.startswith("tokenizer.ggml.")):
            return False
        return bool(file.required(key)) and (key, model) != ("tokenizer.ggml.add_space_prefix", "llama")

    return list(filter(is_ignored, file.keys_under("tokenizer.")))
