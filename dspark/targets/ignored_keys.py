"""Finds the sampling and tokenizer keys that a model's publisher has set, and that dspark would ignore.

The output would then differ from what the publisher intended. So the server refuses such a sampling key, and reports
such a tokenizer key. An unknown key counts too, unless its value has no effect.
"""

import re
from collections.abc import Container, Mapping
from typing import Any

from dspark.models.files.gguf_container import GgufContainer

_HARMLESS_KEYS = re.compile(
    r"_.*|transformers_version|trust_remote_code"
    # These only name a token, as `pad_token_id` and `image_token_id` do.
    r"|(?!forced_|.*(eos|eot|eom|end|stop)).*_token_id"
    # These change only how transformers computes the tokens, or what it returns beside them.
    r"|use_cache|cache_.*|max_cache_len|.*compile.*|attn_implementation|low_memory|prefill_chunk_size"
    r"|continuous_batching_config|output_.*|return_.*|renormalize_logits|remove_invalid_values"
    r"|.*assistant.*|target_lookbehind|prompt_lookup_num_tokens|max_matching_ngram_size|use_mtp|speculation_type"
    # This limits prompt and answer together, which in a server the context length does. vLLM ignores it too.
    r"|max_length"
    # These only tune a sampler that another key switches on.
    r"|length_penalty|early_stopping|num_beam_groups|diversity_penalty"
    r"|(general\.sampling\.)?(xtc_threshold|mirostat_tau|mirostat_eta)"
)
"""The keys of a generation config that choose no token."""
_NEUTRAL_VALUES = {
    **dict.fromkeys(("num_beams", "num_return_sequences", "typical_p", "guidance_scale"), 1),
    **dict.fromkeys(("encoder_repetition_penalty", "tfs_z"), 1),
    "min_length": 1,  # it counts the prompt
    "seed": -1,
}
"""The values that switch a key off, besides null, false, zero and an empty list."""
MODEL_LEVEL_KEYS = ("eos_token_id", "suppress_tokens")
"""The keys that dspark always reads from the target's own files, and never from `--generation-config`."""
_SUPPORTED_TOKENIZER_KEYS = re.compile(
    r"tokenizer\.chat_templates?|tokenizer\.ggml\.(model|pre|tokens|token_type|scores|merges|suppress_tokens"
    r"|normalizer\.nfc"
    r"|add_(bos|eos)_token|eos_token_ids|(bos|eos|eot|eom|unknown|padding|seperator|mask|cls)_token_id"
    # `clean_spaces` removes the spaces before punctuation when decoding, which no server does to its output.
    r"|clean_spaces)"
)
_FIM_KEYS = re.compile(r"tokenizer\.ggml\.(fim_\w+|prefix|suffix|middle)_token_id")


def select_effective(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a generation config without its nulls and the keys that choose no token."""
    return {key: value for key, value in config.items() if value is not None and not _HARMLESS_KEYS.fullmatch(key)}


def of_sampling(config: Mapping[str, Any], obeyed: Container[str]) -> list[str]:
    """Return the keys of a generation config that would change an answer, and are not among the `obeyed` keys."""

    def is_switched_on(key: str, value: object) -> bool:
        is_token = key.endswith("_token_id")  # 0 is a token like any other
        return is_token or (bool(value) and value != _NEUTRAL_VALUES.get(key))

    return [key for key, value in select_effective(config).items() if key not in obeyed and is_switched_on(key, value)]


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
