"""Converts the `input` of an embedding request to token ids.

An input is truncated only on request, or with `--auto-truncate`. Token ids that may come from another tokenizer are
refused. Each error names the input that caused it. `preparation` runs the CPU work on a thread, so that it does not
block the event loop.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

import numpy as np
from msgspec import Struct

from dspark_spark.engine.embedding_engine import TokenIds
from dspark_spark.http import request_memory
from dspark_spark.http.body_budget import BodyShare
from dspark_spark.http.embeddings.special_tokens import SpecialTokens
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import CONTEXT_OVERFLOW_CODE, ApiError, ContextOverflowError, bad_request
from dspark_spark.requests.prompts import (
    all_ints,
    check_ids,
    limit_text,
    max_prompt_bytes,
    require_tokens,
    tokenize_kept_part,
)
from dspark_spark.requests.schema import EmbeddingRequest
from dspark_spark.requests.text_limit import TextLimit
from dspark_spark.requests.tokenizer import TextTokenizer

_TOKENS_PER_SLICE = 8192
"""The tokens that are read in one call on a thread. Between calls, other requests and cancellations get their turn."""
_MAX_CHARS_ON_EVENT_LOOP = 256
"""The length up to which a single text is tokenized on the event loop, which is faster than switching threads."""
_SEND_TEXTS_ADVICE = (
    "Send texts instead. LangChain's OpenAIEmbeddings sends OpenAI's token ids unless you set "
    "check_embedding_ctx_length=False."
)


class _Truncation(Struct, frozen=True):
    """How the long inputs of one request are cut. `max_tokens` includes the special tokens."""

    max_tokens: int
    keeps_end: bool


class InputReader:
    """Tokenizes one model's inputs. With `auto_truncate`, it truncates to `max_context` even if not requested."""

    def __init__(self, tokenizer: TextTokenizer, max_inputs: int, max_context: int, auto_truncate: bool) -> None:
        self._tokenizer = tokenizer
        self._max_inputs = max_inputs
        self._max_context = max_context
        self._auto_truncate = auto_truncate
        self._special_tokens = SpecialTokens.of(tokenizer)

    async def read(self, fields: EmbeddingRequest, budget_share: BodyShare) -> list[TokenIds]:
        """Return the ids of each input. Raises ApiError 400 or 503."""
        truncation = self._choose_truncation(fields)
        inputs_with_paths = await preparation.run_if_large(_list_inputs, fields.input, self._max_inputs)
        unread_inputs = iter(inputs_with_paths)
        add_special = fields.add_special_tokens is not False
        _, first_item = inputs_with_paths[0]
        if len(inputs_with_paths) == 1 and isinstance(first_item, str) and len(first_item) <= _MAX_CHARS_ON_EVENT_LOOP:
            return self._read_slice(unread_inputs, truncation, add_special)
        preparation.mark_large_if_many(len(inputs_with_paths))
        budget_share.set_sequence_count(len(inputs_with_paths))
        budget_share.add(len(inputs_with_paths) * request_memory.BYTES_PER_INPUT)
        inputs: list[TokenIds] = []
        while len(inputs) < len(inputs_with_paths):
            new_inputs = await preparation.run(self._read_slice, unread_inputs, truncation, add_special)
            budget_share.add(request_memory.estimate_array_bytes(new_inputs))
            inputs += new_inputs
        return inputs

    def _choose_truncation(self, fields: EmbeddingRequest) -> _Truncation | None:
        asked_tokens = fields.truncate_prompt_tokens
        if asked_tokens is None and not self._auto_truncate:
            return None
        keeps_end = fields.truncation_side == "left"
        if asked_tokens is None or asked_tokens == -1:  # -1 asks for as many tokens as fit
            return _Truncation(self._max_context, keeps_end)
        if asked_tokens <= self._special_tokens.count:
            message = (
                f"truncate_prompt_tokens: {asked_tokens} leaves none of the text, since special tokens count too; "
                f"give at least {self._special_tokens.count + 1}, or -1 for as many as fit"
            )
            raise bad_request(message, "truncate_prompt_tokens")
        return _Truncation(min(asked_tokens, self._max_context), keeps_end)

    def _read_slice(
        self, unread_inputs: Iterator[tuple[str, object]], truncation: _Truncation | None, add_special: bool
    ) -> list[TokenIds]:
        inputs = []
        token_count = 0
        for path, item in unread_inputs:
            inputs.append(self._read_input(item, path, truncation, add_special))
            token_count += len(inputs[-1])
            if token_count >= _TOKENS_PER_SLICE:
                break
        return inputs

    def _read_input(self, item: object, path: str, truncation: _Truncation | None, add_special: bool) -> TokenIds:
        if isinstance(item, str) and truncation:
            ids = tokenize_kept_part(
                self._tokenizer, item, truncation.max_tokens, keeps_end=truncation.keeps_end, add_special=add_special
            )
        elif isinstance(item, str):
            ids = tokenize_text(self._tokenizer, item, TextLimit(self._max_context, path), add_special)
        elif isinstance(item, list) and all_ints(item):
            # This precedes the check of the length, whose error would give the wrong advice for foreign ids.
            self._refuse_foreign_ids(require_tokens(item, path), path, needs_special=add_special)
            ids = item
        else:
            raise bad_request(f"{path}: give a text or a non-empty list of token ids", path)
        if truncation and len(ids) > truncation.max_tokens:
            ids = self._truncate(ids, truncation)
        if len(ids) > self._max_context:
            raise _explain_overflow(path, f"{len(ids)} tokens", self._max_context)
        return np.array(require_tokens(ids, path), np.int32)

    def _refuse_foreign_ids(self, ids: Sequence[int], path: str, *, needs_special: bool) -> None:
        """Raise ApiError 400 for ids that may come from another tokenizer.

        Only the model's special tokens, such as [CLS], show where ids come from. With `needs_special`, ids without them
        are refused. A client can skip that check by sending `add_special_tokens: false`.
        """
        try:
            check_ids(self._tokenizer, ids, path)
        except ApiError as error:
            message = f"{error}. The ids must be this model's own. {_SEND_TEXTS_ADVICE}"
            raise bad_request(message, error.body.error.param) from None
        if needs_special and not self._special_tokens.are_in(ids):
            message = (
                f"{path}: no special token shows that these ids are this model's, and another tokenizer's would give "
                f"noise. {_SEND_TEXTS_ADVICE} If they are this model's own, send add_special_tokens: false."
            )
            raise bad_request(message, path)

    def _truncate(self, ids: list[int], truncation: _Truncation) -> list[int]:
        """Truncate the text between the special tokens, which CLS and last-token pooling need."""
        special = self._special_tokens.find_in(ids)
        content = ids[len(special.prefix) : len(ids) - len(special.suffix)]
        kept_count = max(truncation.max_tokens - special.count, 1)
        kept = content[-kept_count:] if truncation.keeps_end else content[:kept_count]
        return [*special.prefix, *kept, *special.suffix]


def tokenize_text(tokenizer: TextTokenizer, text: str, limit: TextLimit, add_special: bool) -> list[int]:
    """Return the ids of a text. Raises ApiError 400 for one that is too large to be worth tokenizing."""
    size_bytes = len(text.encode())
    if size_bytes <= max_prompt_bytes(tokenizer, limit.max_context):
        with suppress(ContextOverflowError):
            return tokenizer.encode(limit_text(tokenizer, text, limit), add_special)
    raise _explain_overflow(limit.param, f"{size_bytes} bytes of text", limit.max_context)


def _list_inputs(input_field: object, max_inputs: int) -> list[tuple[str, object]]:
    """Return each input with its path in the request."""
    if isinstance(input_field, str):
        return [("input", input_field)]
    if not isinstance(input_field, list) or not input_field:
        raise bad_request("input: give a string, or a non-empty list of strings, token ids or lists of them", "input")
    if all_ints(input_field):
        return [("input", input_field)]
    if len(input_field) > max_inputs:
        raise bad_request(f"input: {len(input_field)} inputs, at most {max_inputs} in one request", "input")
    return [(f"input[{index}]", item) for index, item in enumerate(input_field)]


def _explain_overflow(path: str, length: str, max_context: int) -> ApiError:
    message = (
        f"This model's maximum context length is {max_context} tokens. However, {path} has {length}. "
        "Please split it into shorter texts. To have it cut instead, send truncate_prompt_tokens: -1 to "
        "/v1/embeddings, or start the server with --auto-truncate."
    )
    return bad_request(message, path, CONTEXT_OVERFLOW_CODE)
