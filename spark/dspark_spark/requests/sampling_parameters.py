"""Converts a validated request to the engine's `SamplingParams`, and to one `GenerateRequest` for each choice.

It fills in the server's defaults, truncates the prompt if asked to, and lowers `max_tokens` to the context that is
left. `CAPPED_HEADER` tells a client that asked for more. Afterwards, prompt tokens + max_tokens <= context, and
min_tokens <= max_tokens. A *lane* is the mode in which drafts are accepted, and `ratio` is rejection sampling.
"""

import math
from collections.abc import Sequence
from copy import replace

from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.lanes import AUTO, choose_lane
from dspark_spark.requests.defaults import SamplingDefaults
from dspark_spark.requests.errors import ContextOverflowError, bad_request
from dspark_spark.requests.field_types import MAX_CHOICES
from dspark_spark.requests.generation_fields import GenerationFields
from dspark_spark.requests.llama_cpp_samplers import add_llama_cpp_samplers
from dspark_spark.requests.logit_fields import bias_by_id, word_sequences
from dspark_spark.requests.prompts import TokenizedPrompt, check_ids, require_tokens
from dspark_spark.requests.tokenizer import ServingTokenizer

CAPPED_HEADER = "x-dspark-max-tokens"
MAX_LOGPROBS = 2**21
"""The most logprobs of one request. All are kept until its answer is sent, in about 300 bytes each."""
OPENAI_MAX_TOP = 20
"""The top logprobs that OpenAI allows. Its clients expect these for a single choice as long as the context."""


def sampling_params(
    fields: GenerationFields, tokenizer: ServingTokenizer, defaults: SamplingDefaults, route_max_tokens: int
) -> SamplingParams:
    """Return the parameters that all choices of a request share.

    `route_max_tokens` is the route's default `max_tokens`.
    Raises ApiError 400 for an id outside the vocabulary or a word that has no tokens.
    """
    allowed_ids = fields.allowed_token_ids
    n, best_of = fields.choice_counts()
    special_texts = tokenizer.special_texts if fields.skip_special_tokens is False else {}
    default_max_tokens = min(route_max_tokens, defaults.max_tokens or route_max_tokens)
    params = SamplingParams(
        temperature=_value_or_default(fields.temperature, defaults.temperature),
        top_p=_value_or_default(fields.top_p, defaults.top_p),
        top_k=max(_value_or_default(fields.top_k, defaults.top_k), 0),
        min_p=_value_or_default(fields.min_p, defaults.min_p),
        seed=_as_signed_seed(fields.seed),
        stop=tuple(fields.stops()) or defaults.stop,
        stop_token_ids=check_ids(tokenizer, fields.stop_token_ids or (), "stop_token_ids"),
        ignore_eos=bool(fields.ignore_eos),
        logit_bias=bias_by_id(tokenizer, fields.logit_bias or {}),
        presence_penalty=_value_or_default(fields.presence_penalty, defaults.presence_penalty),
        frequency_penalty=_value_or_default(fields.frequency_penalty, defaults.frequency_penalty),
        repetition_penalty=_value_or_default(fields.repetition_penalty, defaults.repetition_penalty),
        repetition_window=defaults.repetition_window if fields.repetition_penalty is None else None,
        min_tokens=fields.min_tokens or 0,
        bad_words=word_sequences(tokenizer, fields.bad_words or ()),
        allowed_token_ids=None if allowed_ids is None else check_ids(tokenizer, allowed_ids, "allowed_token_ids"),
        max_tokens=_value_or_default(fields.requested_max_tokens(), default_max_tokens),
        logprobs=(fields.top_count() or 0) if best_of > n else fields.top_count(),  # `best_of` ranks by logprobs
        prompt_logprobs=fields.prompt_top_count(),
        logprob_token_ids=check_ids(tokenizer, fields.extra_logprob_ids(), "logprob_token_ids"),
        processes_logprobs=defaults.logprobs_mode == "processed_logprobs",
        include_stop_str_in_output=bool(fields.include_stop_str_in_output),
        shown_tokens={token: text.encode() for token, text in special_texts.items()},
    )
    _require_a_first_token(params, tokenizer)
    return add_llama_cpp_samplers(params, fields, tokenizer)


def _as_signed_seed(seed: int | None) -> int | None:
    """Reinterpret an unsigned 64-bit seed, which some clients send, as a signed one."""
    return seed if seed is None or seed < 2**63 else seed - 2**64


def _require_a_first_token(params: SamplingParams, tokenizer: ServingTokenizer) -> None:
    """Refuse bans that leave no first token. A contradiction at a later token is found by the engine."""
    if params.allowed_token_ids is None:
        return
    banned = {word[-1] for word in params.bad_words if len(word) == 1}
    if params.min_tokens:
        banned |= {*params.stop_token_ids, *(() if params.ignore_eos else tokenizer.eos_ids)}
    if banned.issuperset(params.allowed_token_ids):
        message = "allowed_token_ids: min_tokens and bad_words ban all of them; allow another token or lift a ban"
        raise bad_request(message, "allowed_token_ids")


def _checked_lane(fields: GenerationFields, temperature: float) -> str:
    """Return the requested acceptance mode. Raises ApiError where the temperature does not allow it."""
    lane = fields.dspark_lane or AUTO
    try:
        choose_lane(lane, temperature)
    except ValueError as error:
        raise bad_request(str(error), "dspark_lane") from None
    return lane


def engine_requests(
    fields: GenerationFields,
    prompts: Sequence[TokenizedPrompt],
    params: SamplingParams,
    max_context: int,
    name: str,
    scope: str,
) -> list[GenerateRequest]:
    """Build an engine request for each choice of each prompt. Raises ApiError 400.

    `name` is the response's id, and `scope` is the request's scope in the prefix cache.
    """
    n, best_of = fields.choice_counts()
    if best_of > 1 and best_of * len(prompts) > MAX_CHOICES:
        param = "best_of" if best_of > n else "n"
        raise bad_request(f"{param}: {best_of * len(prompts)} choices of all prompts, at most {MAX_CHOICES}", param)
    lane = _checked_lane(fields, params.temperature)
    # The prompts share a grammar, and drafts are cut for all of them when its masks are slow. With a shared seed, that
    # cut could depend on a prompt's own random numbers, which would bias rejection sampling.
    drafts_would_bias = lane == "ratio" and params.seed is not None and params.grammar is not None and len(prompts) > 1
    truncated_prompts = [truncate_prompt(prompt, fields, params, max_context) for prompt in prompts]
    if params.prompt_logprobs is not None and any(prompt.images for prompt in truncated_prompts):
        message = "prompt_logprobs: image tokens have no logprobs; remove this field or the images"
        raise bad_request(message, "prompt_logprobs", "unsupported_parameter")
    requests = [
        GenerateRequest(
            request_id=f"{name}-{index * best_of + choice}",
            prompt_ids=prompt.ids,
            images=prompt.images,
            params=_fit_max_tokens(params, max_context, len(prompt.ids)),
            speculate=fields.dspark_speculate is not False and not drafts_would_bias,
            lane=lane,
            choice=choice,
            priority=fields.priority or 0,
            cache_salt=scope,
            reports_progress=choice == 0 and fields.wants_progress(),  # a prompt's choices share its prefill
        )
        for index, prompt in enumerate(truncated_prompts)
        for choice in range(best_of)
    ]
    _check_logprob_count(requests)
    return requests


def _check_logprob_count(requests: Sequence[GenerateRequest]) -> None:
    """Raise ApiError 400 if the choices may have more than `MAX_LOGPROBS` together."""
    params = requests[0].params
    if len(requests) == 1 and max(params.logprobs or 0, params.prompt_logprobs or 0) <= OPENAI_MAX_TOP:
        return
    if (count := sum(map(_logprob_count, requests))) > MAX_LOGPROBS:
        param = "prompt_logprobs" if params.logprobs is None else "logprobs"
        message = f"{param}: up to {count} values, at most {MAX_LOGPROBS}; ask for fewer, or lower n or max_tokens"
        raise bad_request(message, param)


def _logprob_count(request: GenerateRequest) -> int:
    params = request.params
    top_count = len(params.logprob_token_ids) or params.logprobs
    scored = ((params.max_tokens, top_count), (len(request.prompt_ids), params.prompt_logprobs))
    return sum(tokens * (top + 1) for tokens, top in scored if top is not None)


def max_prompt_tokens(params: SamplingParams, max_context: int, fixed: int = 0) -> int:
    """Return the token budget of a prompt that is truncated to fit. `fixed` counts its tokens that cannot be cut.

    Clients often set `max_tokens` as high as they may, so at most a quarter of the context is reserved for it.
    """
    reserve = min(params.max_tokens, max_context // 4, (max_context - fixed) // 2)
    return max(1, max_context - max(1, reserve, params.min_tokens))


def truncate_prompt(
    prompt: TokenizedPrompt, fields: GenerationFields, params: SamplingParams, max_context: int
) -> TokenizedPrompt:
    """Cut the prompt as `truncate_prompt_tokens` and `truncation_side` ask. Raises ApiError 400 if nothing is left."""
    kept_tokens = fields.truncate_prompt_tokens
    if kept_tokens is None:
        return prompt
    if fields.truncation_side == "right":
        kept_count = max_prompt_tokens(params, max_context) if kept_tokens == -1 else kept_tokens
        truncated_prompt = prompt.keep_first(kept_count)
    elif kept_tokens == -1:
        prompt_budget = max_prompt_tokens(params, max_context)
        # Tokens are dropped in large steps, since a cut that moved with every turn would miss the prefix cache.
        step = max(1, min(max_context // 4, prompt_budget // 2))
        dropped_tokens = math.ceil((len(prompt.ids) - prompt_budget) / step) * step
        truncated_prompt = prompt.drop_first(max(0, dropped_tokens))
    else:
        truncated_prompt = prompt.drop_first(max(0, len(prompt.ids) - kept_tokens))
    require_tokens(truncated_prompt.ids, "truncate_prompt_tokens")  # all that was kept may be part of an image
    return truncated_prompt


def capped_headers(fields: GenerationFields, requests: Sequence[GenerateRequest]) -> dict[str, str]:
    """Return the response header with the lowest `max_tokens` of any choice, if that is less than was requested."""
    requested_tokens = fields.requested_max_tokens()
    granted_tokens = min(request.params.max_tokens for request in requests)
    if requested_tokens is not None and granted_tokens < requested_tokens:
        return {CAPPED_HEADER: str(granted_tokens)}
    return {}


def _value_or_default[Number: (int, float)](value: Number | None, default: Number) -> Number:
    return default if value is None else value


def _fit_max_tokens(params: SamplingParams, max_context: int, prompt_tokens: int) -> SamplingParams:
    free_tokens = max_context - prompt_tokens
    if free_tokens < 1:
        raise ContextOverflowError(prompt_tokens, max_context)
    max_tokens = min(params.max_tokens, free_tokens)
    if params.min_tokens > max_tokens:
        message = f"min_tokens: {params.min_tokens} is more than the {max_tokens} tokens that may be generated"
        raise bad_request(message, "min_tokens")
    return replace(params, max_tokens=max_tokens)
