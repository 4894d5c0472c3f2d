"""Converts the `input` of an embedding request to token ids.

Invariants: no input is ever cut, and each error names the input that caused it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import numpy as np

from dspark_spark.engine.embedding_engine import TokenIds
from dspark_spark.requests.errors import OVERFLOW, ApiError, bad_request
from dspark_spark.requests.prompts import all_ints, check_ids, max_prompt_bytes, not_empty
from dspark_spark.requests.tokenizer import TextTokenizer

_SLICE_TOKENS = 8192
"""The tokens after which a request gives its thread back, so that others get it, and a cancellation takes effect."""


async def tokenize_inputs(tokenizer: TextTokenizer, given: object, max_inputs: int, max_context: int) -> list[TokenIds]:
    """Return the ids of each input. Raises ApiError 400."""
    pending = iter(_list_inputs(given, max_inputs))
    inputs: list[TokenIds] = []
    while tokenized := await asyncio.to_thread(_tokenize_slice, tokenizer, pending, max_context):
        inputs += tokenized
    return inputs


def tokenize_text(tokenizer: TextTokenizer, text: str, max_context: int, path: str, add_special: bool) -> list[int]:
    """Return the ids of a text. Raises ApiError 400 for one that is too large to be worth tokenizing."""
    size_bytes = len(text.encode())
    if size_bytes > max_prompt_bytes(tokenizer, max_context):
        raise _explain_overflow(path, f"{size_bytes} bytes of text", max_context)
    return tokenizer.encode(text, add_special)


def _list_inputs(given: object, max_inputs: int) -> list[tuple[str, object]]:
    """Return each input with its path in the request."""
    if isinstance(given, str):
        return [("input", given)]
    if not isinstance(given, list) or not given:
        raise bad_request("input: give a string, or a non-empty list of strings, token ids or lists of them", "input")
    if all_ints(given):
        return [("input", given)]
    if len(given) > max_inputs:
        raise bad_request(f"input: {len(given)} inputs, at most {max_inputs} in one request", "input")
    return [(f"input[{index}]", item) for index, item in enumerate(given)]


def _tokenize_slice(
    tokenizer: TextTokenizer, pending: Iterator[tuple[str, object]], max_context: int
) -> list[TokenIds]:
    inputs = []
    token_count = 0
    for path, item in pending:
        inputs.append(_tokenize_input(tokenizer, item, path, max_context))
        token_count += len(inputs[-1])
        if token_count >= _SLICE_TOKENS:
            break
    return inputs


def _tokenize_input(tokenizer: TextTokenizer, item: object, path: str, max_context: int) -> TokenIds:
    if isinstance(item, str):
        ids = tokenize_text(tokenizer, item, max_context, path, add_special=True)
    elif isinstance(item, list) and all_ints(item):
        ids = item
    else:
        raise bad_request(f"{path}: give a text or a non-empty list of token ids", path)
    if len(ids) > max_context:
        raise _explain_overflow(path, f"{len(ids)} tokens", max_context)
    return np.array(check_ids(tokenizer, not_empty(ids, path), path), np.int32)


def _explain_overflow(path: str, length: str, max_context: int) -> ApiError:
    message = (
        f"This model's maximum context length is {max_context} tokens. However, {path} has {length}. "
        "Please split it into shorter texts, since this server cuts none."
    )
    return bad_request(message, path, OVERFLOW)
