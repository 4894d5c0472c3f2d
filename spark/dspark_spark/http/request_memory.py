"""Estimates the memory that a request holds beside its body, for the budget in `body_budget`.

A body of a few kilobytes can name thousands of prompts, choices or documents, and each has its own Python objects. The
constants are sizes in 64-bit CPython, rounded up. `tests/spark/http/test_http_request_memory.py` measures them.
"""

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from dspark_spark.engine.api import Delta, GenerateRequest
from dspark_spark.engine.turns import find_size_class

BYTES_PER_PAIR = 256
"""A document of a rerank request before it is tokenized, with its path and its score."""
BYTES_PER_INPUT = 64
"""An input of an embedding request, apart from its array of token ids."""
_BYTES_PER_ARRAY = 160

_BYTES_PER_CHOICE = 1536
"""A choice's `GenerateRequest`, its parameters and its empty output."""
_BYTES_PER_PROMPT_TOKEN = 40
_BYTES_PER_SEQUENCE = 16 * 1024
"""A choice in the engine's queue, with the task that reads it."""
_BYTES_PER_SEQUENCE_TOKEN = 8
"""A prompt token in the sequence's own list, or in one array of a penalty."""
_BYTES_PER_LISTED_ID = 160
"""An entry of `stop_token_ids`, `logit_bias` or `bad_words` in a sequence's own sets and arrays."""

_BYTES_PER_ANSWER_TOKEN = 128
_BYTES_PER_LOGPROB = 400
"""One logprob of a position, as the engine gives it and as the answer has it."""
_BYTES_PER_REPEATED_TOKEN = 16
_MAX_PREPAID_TOKENS = 1024
"""The tokens of a choice that are charged in advance. A chat's `max_tokens` is the whole context by default."""


def estimate_array_bytes(arrays: Sequence[NDArray[Any]]) -> int:
    return sum(_BYTES_PER_ARRAY + array.nbytes for array in arrays)


def estimate_waiting_bytes(requests: Sequence[GenerateRequest], sequences_at_once: int, vocab_size: int) -> int:
    """Return the memory of a request's choices before any has run, if the engine takes this many at a time."""
    # The choices of a prompt share its ids, and all share the prediction.
    prompt_tokens = sum(len(request.prompt_ids) for request in requests if request.choice == 0)
    shared_bytes = (prompt_tokens + len(requests[0].prediction)) * _BYTES_PER_PROMPT_TOKEN
    longest = max(requests, key=lambda request: len(request.prompt_ids))
    engine_bytes = sequences_at_once * _estimate_sequence_bytes(longest, vocab_size)
    return shared_bytes + len(requests) * _BYTES_PER_CHOICE + engine_bytes


def _estimate_sequence_bytes(request: GenerateRequest, vocab_size: int) -> int:
    params = request.params
    prompt_copies = 1
    if params.repetition_penalty != 1:
        prompt_copies += 2
    if params.dry is not None:
        prompt_copies += 2
    listed_ids = len(params.stop_token_ids) + len(params.logit_bias) + len(params.bad_words)
    token_bytes = len(request.prompt_ids) * prompt_copies * _BYTES_PER_SEQUENCE_TOKEN
    mask_bytes = 0 if params.allowed_token_ids is None else vocab_size
    return _BYTES_PER_SEQUENCE + token_bytes + mask_bytes + listed_ids * _BYTES_PER_LISTED_ID


def estimate_prepaid_bytes(requests: Sequence[GenerateRequest]) -> int:
    """Return the memory to hold from the start for a request's answer.

    The engine's slots bound the answers of ordinary requests, which are charged as they arrive. But all bulk requests
    advance in turns, and each keeps its finished choices until its last one ends.
    """
    if find_size_class(len(requests)) == 0:
        return 0
    size_bytes = 0
    for request in requests:
        params = request.params
        logprob_count = 0 if params.logprobs is None else 1 + (len(params.logprob_token_ids) or params.logprobs)
        token_bytes = _BYTES_PER_ANSWER_TOKEN + logprob_count * _BYTES_PER_LOGPROB
        size_bytes += min(params.max_tokens, _MAX_PREPAID_TOKENS) * token_bytes
        if params.prompt_logprobs is not None:
            size_bytes += len(request.prompt_ids) * (1 + params.prompt_logprobs) * _BYTES_PER_LOGPROB
    return size_bytes


def estimate_echo_bytes(requests: Sequence[GenerateRequest]) -> int:
    """Return the memory of an answer in which each choice repeats its prompt, as text or as ids."""
    return sum(len(request.prompt_ids) for request in requests) * _BYTES_PER_REPEATED_TOKEN


def estimate_delta_bytes(delta: Delta) -> int:
    """Return the memory that a delta adds to its answer."""
    size_bytes = len(delta.token_ids) * _BYTES_PER_ANSWER_TOKEN
    for positions in (delta.logprobs, delta.prompt_logprobs):
        if positions:
            size_bytes += len(positions) * (1 + len(positions[0].top)) * _BYTES_PER_LOGPROB
    return size_bytes
