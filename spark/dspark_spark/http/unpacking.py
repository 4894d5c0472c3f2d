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
_MEDIA_KEY = rb'"(?:file_data|data|url|image_url)" ?: ?"'
_MEDIA_START = re.compile(_MEDIA_KEY)
_MEDIA = re.compile(rb"(" + _MEDIA_KEY + rb'(?:data:[\w/.+-]{1,99};base64,)?)[A-Za-z0-9+/=]{1024,}+"')
"""A field whose whole value is a file in base64."""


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


def without_media(body: bytes) -> bytes:
    """Return the same JSON with empty files, for a model that reads none."""
    return _MEDIA.sub(rb'\1"', body)


def check_size_apart_from_media(body: bytes, max_bytes: int) -> None:
    """Raise ApiError 413 if more than `max_bytes` of the body lie outside the strings that can hold a file.

    A long string costs only its bytes to parse, while as many bytes of small objects would cost many times that.
    """
    bytes_left = max_bytes
    position = 0
    while key := _MEDIA_START.search(body, position, position + bytes_left):
        bytes_left -= key.end() - position
        closing_quote = body.find(b'"', key.end())
        position = key.end() if closing_quote < 0 else closing_quote
    if len(body) - position > bytes_left:
        raise too_large(max_bytes)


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
