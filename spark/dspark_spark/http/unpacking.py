"""Decompresses a request's body and parses it into a JSON object.

Purpose: content codings and strict JSON, with an error that names the field where there is one to name.
Invariants: never more than `max_bytes` are unpacked.
Never: knows a parameter.
"""

from __future__ import annotations

import codecs
import json
import math
import re
import zlib
from contextlib import suppress

import msgspec

from dspark_spark.requests.errors import ApiError, bad_request, clip
from dspark_spark.requests.surrogates import replace_lone_surrogates

_CODINGS = "gzip, deflate"
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
_FILE_START = re.compile(
    rb'"(?:file_data|data|url|image_url)"\s{0,8}:\s{0,8}(")(?:(?i:data):[^,"]{0,200},)?[A-Za-z0-9+/=_\\-]{1024}'
)
"""The beginning of a field whose value is a file in base64. JSON writers may escape its slashes and line breaks."""
_MAX_FILE_START_BYTES = 2048
_TEXT_ESCAPE = re.compile(rb"\\u(?:[^0]|0[^0]|00[^23])")
"""An escape that stands for no character of base64. Escaped Chinese, which has no spaces, would pass for a file."""

Files = dict[str, memoryview]
"""The JSON strings that were taken out of a body, with their quotes, by the references that stand for them."""


def too_large(max_bytes: int) -> ApiError:
    """Return the error for a body that exceeds `max_bytes`."""
    return ApiError(413, f"the request body is larger than {max_bytes} bytes; send less", code="body_too_large")


def unpacked(body: bytes, coding: str, max_bytes: int) -> bytes:
    """The body without its Content-Encoding. Raises ApiError 400, 413 or 415."""
    coding = coding.strip().lower()
    if coding in ("", "identity"):
        return body
    if coding not in ("gzip", "x-gzip", "deflate"):
        message = f"content encoding {clip(coding)}: send {_CODINGS} or none"
        headers = {"Accept-Encoding": _CODINGS}
        raise ApiError(415, message, code="unsupported_content_encoding", headers=headers)
    stream = zlib.decompressobj(_GZIP_OR_ZLIB)
    try:
        plain = stream.decompress(body, max_bytes + 1)
    except zlib.error:
        plain = b""
    if len(plain) > max_bytes:
        raise too_large(max_bytes)
    if not stream.eof or stream.unused_data:
        raise bad_request(f"the body is not whole {coding} data, which its Content-Encoding says", None)
    return plain


def extract_files(body: bytes, max_bytes: int) -> tuple[bytes, Files]:
    """Return the same JSON with a short reference in place of each file, and the files.

    Only the reader of an image follows a reference, so nothing else in a request can exceed `max_bytes`. References are
    numbered and not random, because one in a tool's result becomes part of the prompt, whose prefix must stay cached.
    Raises ApiError 413 if the rest of the body is larger than `max_bytes`.
    """
    view = memoryview(body)
    files: Files = {}
    rest = bytearray()
    position = 0
    while found := _FILE_START.search(body, position, position + max_bytes - len(rest) + _MAX_FILE_START_BYTES):
        end = body.find(b'"', found.end()) + 1
        if not end:
            break
        has_inner_quote = body.endswith(b'\\"', 0, end)
        if has_inner_quote or _TEXT_ESCAPE.search(found[0]):
            rest += view[position:end][: max_bytes + 1]
        else:
            reference = f"[file {len(files) + 1}]"
            files[reference] = view[found.start(1) : end]
            rest += view[position : found.start(1)]
            rest += f'"{reference}"'.encode()
        if len(rest) > max_bytes:
            raise too_large(max_bytes)
        position = end
    if len(rest) + len(body) - position > max_bytes:
        raise too_large(max_bytes)
    return b"".join((rest, view[position:])), files


def json_object(body: bytes) -> dict[str, object]:
    """Strict JSON: no infinity, no NaN. Raises ApiError 400."""
    try:
        raw = _decoded(body.removeprefix(codecs.BOM_UTF8))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        where = _endless_number(body)
        if where is not None:
            message = f"{clip(where)}: give a finite number; JSON has no infinity and no NaN"
            raise bad_request(message, clip(where), "invalid_json") from None
        raise bad_request(f"the body is not valid JSON: {clip(str(error))}", None, "invalid_json") from None
    if not isinstance(raw, dict):
        raise bad_request("the body must be a JSON object", None, "invalid_json")
    return raw


def _decoded(body: bytes) -> object:
    """A history with half a character comes back in every turn. Only a body that fails is searched for one."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return msgspec.json.decode(body)
    return msgspec.json.decode(replace_lone_surrogates(body))


def path_of(location: tuple[str | int, ...]) -> str:
    """("messages", 0, "role") -> "messages[0].role"."""
    path = ""
    for step in location:
        path += f"[{step}]" if isinstance(step, int) else f".{step}"
    return path.removeprefix(".")


def _endless_number(body: bytes) -> str | None:
    """The path of a number that is infinite or NaN, where that is all that is wrong with the body."""
    try:
        values: list[tuple[tuple[str | int, ...], object]] = [((), json.loads(body))]
    except (ValueError, RecursionError):
        return None
    while values:
        location, value = values.pop()
        if isinstance(value, float) and not math.isfinite(value):
            return path_of(location)
        if isinstance(value, dict):
            values += [((*location, name), item) for name, item in value.items()]
        elif isinstance(value, list):
            values += [((*location, index), item) for index, item in enumerate(value)]
    return None
