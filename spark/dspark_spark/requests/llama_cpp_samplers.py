"""Translates the sampling fields of llama.cpp's server into the engine's parameters.

DRY ("don't repeat yourself") penalises tokens that would continue a repetition, and a *breaker* is a text that ends a
repetition. XTC ("exclude top choices") removes the likeliest tokens at random.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from copy import replace
from functools import lru_cache

from dspark_spark.engine.api import MAX_TAIL_TOKENS, Breakers, DryPenalty, SamplingParams
from dspark_spark.requests.errors import unsupported_parameter
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.tokenizer import ServingTokenizer, decode_with_special

_DEFAULT_BREAKERS = ("\n", ":", '"', "*")
_MAX_BREAKER_BYTES = 40
DEFAULT_REPEAT_LAST_N = 64
_NEARLY_GREEDY = 1e-6
"""The temperature that replaces 0 under XTC. XTC is random even then, so the engine's greedy path must be avoided."""

_REQUIRED_SAMPLERS = ({"top_k", "k"}, {"top_p", "p"}, {"min_p", "m"})
_TEMPERATURE_NAMES = ("temperature", "temp", "t")
"""The names and one-letter abbreviations of samplers in `samplers`, llama.cpp's field for their order."""


def add_llama_cpp_samplers(
    params: SamplingParams, fields: GenerationFields, tokenizer: ServingTokenizer
) -> SamplingParams:
    """Return `params` with what the request asks for under llama.cpp's names. Raises ApiError 400."""
    if (chain := (fields.model_extra or {}).get("samplers")) and not _is_default_chain(chain):
        raise unsupported_parameter("samplers", remedy="remove it, and switch a sampler off by its own field")
    if fields.n_predict is not None and fields.n_predict >= 0 and fields.requested_max_tokens() is None:
        params = replace(params, max_tokens=max(fields.n_predict, params.min_tokens))
    if fields.repeat_penalty is not None and fields.repetition_penalty is None:
        penalty = min(fields.repeat_penalty, 1e30)  # logits must stay finite in FP32
        params = replace(params, repetition_penalty=penalty, repetition_window=DEFAULT_REPEAT_LAST_N)
    if fields.repeat_last_n is not None:
        params = replace(params, repetition_window=fields.repeat_last_n)
    if fields.dry_multiplier and fields.dry_penalty_last_n != 0:
        params = replace(params, dry=_make_dry_penalty(fields.dry_multiplier, fields, tokenizer))
    if fields.top_n_sigma is not None and fields.top_n_sigma > 0:
        params = replace(params, top_n_sigma=fields.top_n_sigma)
    threshold = params.xtc_threshold if fields.xtc_threshold is None else fields.xtc_threshold
    # No two tokens can reach a threshold above one half, which is a usual way to switch XTC off.
    if fields.xtc_probability and threshold <= 0.5 and fields.dspark_lane != "greedy":
        params = replace(
            params,
            xtc_probability=fields.xtc_probability,
            xtc_threshold=threshold,
            temperature=params.temperature or _NEARLY_GREEDY,
        )
    return params


def _is_default_chain(chain: object) -> bool:
    """Return whether `samplers` is a default order of llama.cpp or its editor plugins, and so can be ignored.

    Any other value omits or reorders samplers, which dspark does not support.
    """
    if isinstance(chain, str):
        chain = chain.strip(";").split(";") if ";" in chain else list(chain)
    if not isinstance(chain, list) or not chain or not all(isinstance(name, str) for name in chain):
        return False
    is_complete = all(names.intersection(chain) for names in _REQUIRED_SAMPLERS)
    # `adaptive_p` can only stand last, and does nothing unless `adaptive_target` switches it on.
    return "infill" in chain or (
        is_complete and [name for name in chain if name != "adaptive_p"][-1] in _TEMPERATURE_NAMES
    )


def _make_dry_penalty(multiplier: float, fields: GenerationFields, tokenizer: ServingTokenizer) -> DryPenalty:
    default = DryPenalty(multiplier)
    texts = _DEFAULT_BREAKERS if fields.dry_sequence_breakers is None else fields.dry_sequence_breakers
    return DryPenalty(
        multiplier,
        base=fields.dry_base if fields.dry_base and fields.dry_base >= 1 else default.base,  # as in llama.cpp
        allowed_length=default.allowed_length if fields.dry_allowed_length is None else fields.dry_allowed_length,
        window_tokens=fields.dry_penalty_last_n or default.window_tokens,
        breakers=_tokenize_breakers(tokenizer, frozenset(text.encode()[:_MAX_BREAKER_BYTES] for text in texts if text)),
    )


@lru_cache(maxsize=8)
def _tokenize_breakers(tokenizer: ServingTokenizer, breakers: frozenset[bytes]) -> Breakers:
    """Return, for each token that can begin a breaker, the token sequences that complete it. `()` needs none.

    This scans the vocabulary once, however many breakers the client sends, and the result is cached.
    """
    splits_by_prefix: dict[bytes, list[tuple[bytes, tuple[int, ...]]]] = defaultdict(list)
    for breaker in breakers:
        for prefix, tail in _split_breaker(tokenizer, breaker):
            splits_by_prefix[prefix].append((breaker, tail))
    any_breaker = re.compile(b"|".join(map(re.escape, breakers)))
    first_bytes = {breaker[0] for breaker in breakers}
    tails_by_token: dict[int, set[tuple[int, ...]]] = defaultdict(set)
    for token in range(tokenizer.vocab_size):
        piece = decode_with_special(tokenizer, (token,))
        if first_bytes.isdisjoint(piece):
            continue
        if has_breaker := any_breaker.search(piece):
            tails_by_token[token].add(())
        for start in range(len(piece)):
            for breaker, tail in splits_by_prefix.get(piece[start:], ()):
                if not (has_breaker and breaker in piece):
                    tails_by_token[token].add(tail)
    return {token: frozenset(token_tails) for token, token_tails in tails_by_token.items()}


def _split_breaker(tokenizer: ServingTokenizer, breaker: bytes) -> Iterator[tuple[bytes, tuple[int, ...]]]:
    """Yield each proper prefix of `breaker`, with the tokens of the rest."""
    for size in range(1, len(breaker)):
        tail = tokenizer.encode(breaker[size:].decode(errors="replace"), False)
        yield breaker[:size], tuple(tail[:MAX_TAIL_TOKENS])
