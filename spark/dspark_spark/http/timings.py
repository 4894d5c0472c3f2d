"""The speed of an answer, in the form of llama.cpp's server, which front ends read to show tokens per second."""

from collections.abc import Sequence

from dspark_spark.http.chunks import Timings
from dspark_spark.http.generation import ChoiceState, token_counts


def timings_of(choices: Sequence[ChoiceState]) -> Timings:
    """Return the token counts of all `choices`, and the time before and after the first token of any of them."""
    prompt_tokens, cached_tokens, generated_tokens = token_counts(choices)
    computed_tokens = prompt_tokens - cached_tokens
    decoded_tokens = max(0, generated_tokens - len(choices))  # each choice's first token comes with its prefill
    first_token_at = min(choice.first_at for choice in choices)
    prompt_s = first_token_at - choices[0].started_at
    decode_s = max(choice.last_at for choice in choices) - first_token_at
    return Timings(
        cache_n=cached_tokens,
        prompt_n=computed_tokens,
        prompt_ms=round(1000 * prompt_s, 3),
        prompt_per_token_ms=_divide(1000 * prompt_s, computed_tokens),
        prompt_per_second=_divide(computed_tokens, prompt_s),
        predicted_n=generated_tokens,
        predicted_ms=round(1000 * decode_s, 3),
        predicted_per_token_ms=_divide(1000 * decode_s, decoded_tokens),
        predicted_per_second=_divide(decoded_tokens, decode_s),
        draft_n=sum(choice.stats.drafted for choice in choices),
        draft_n_accepted=sum(choice.stats.accepted for choice in choices),
    )


def _divide(dividend: float, divisor: float) -> float:
    return round(dividend / divisor, 3) if divisor > 0 else 0.0
