"""Decompresses a request's body and parses it as a strict JSON object.

A body is decompressed in small steps, so that the caller can stop at a size limit. An error names the offending field
where there is one.
"""

import codecs
import gc
import json
import math
import zlib
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, bad_request, clip
from dspark_spark.requests.json_size import MAX_CONTAINERS, count_containers
from dspark_spark.requests.surrogates import replace_lone_surrogates

_SUPPORTED_ENCODINGS = "gzip, deflate"
_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS  # adding 32 makes zlib detect the header's format
_INPUT_STEP_BYTES = 2**17
_OUTPUT_STEP_BYTES = 2**18


def too_large(max_bytes: int) -> ApiError:
    return ApiError(413, f"the request body is larger than {max_bytes} bytes; send less", code="body_too_large")


def decompress(body: memoryview, coding: str) -> Iterator[bytes]:
    """Yield the body without its Content-Encoding, in pieces that are not empty. Raises ApiError 400 or 415."""
    if coding not in ("gzip", "x-gzip", "deflate"):
        message = f"content encoding {clip(coding)}: send {_SUPPORTED_ENCODINGS} or none"
        headers = {"Accept-Encoding": _SUPPORTED_ENCODINGS}
        raise ApiError(415, message, code="unsupported_content_encoding", headers=headers)
    stream = zlib.decompressobj(_GZIP_OR_ZLIB)
    with suppress(zlib.error):
        for start in range(0, len(body), _INPUT_STEP_BYTES):
            piece = stream.decompress(body[start : start + _INPUT_STEP_BYTES], _OUTPUT_STEP_BYTES)
            while piece:
                yield piece
                piece = stream.decompress(stream.unconsumed_tail, _OUTPUT_STEP_BYTES)
            if stream.unused_data:
                break
    if not stream.eof or stream.unused_data:
        raise bad_request(f"the body is not whole {coding} data, which its Content-Encoding says", None)


def json_object(body: bytes) -> dict[str, object]:
    """Parse the body as a strict JSON object, without infinity or NaN. Raises ApiError 400."""
    container_count = count_containers(body)
    if container_count > MAX_CONTAINERS:
        message = f"the body has {container_count} JSON objects and lists, and may have {MAX_CONTAINERS}; send fewer"
        raise bad_request(message, None, "too_many_parts")
    if container_count > preparation.MAX_SMALL_CONTAINERS:
        preparation.mark_large()
    try:
        parsed_body = _parse_json(body.removeprefix(codecs.BOM_UTF8))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        number_path = _find_non_finite_path(body)
        if number_path is not None:
            message = f"{clip(number_path)}: give a finite number; JSON has no infinity and no NaN"
            raise bad_request(message, clip(number_path), "invalid_json") from None
        raise bad_request(f"the body is not valid JSON: {clip(str(error))}", None, "invalid_json") from None
    if not isinstance(parsed_body, dict):
        raise bad_request("the body must be a JSON object", None, "invalid_json")
    return parsed_body


def _parse_json(body: bytes) -> object:
    """Parse the body. If that fails, replace lone surrogates and retry, since a history may keep them for good."""
    with suppress(msgspec.DecodeError, UnicodeDecodeError):
        return _parse_without_gc(body)
    return _parse_without_gc(replace_lone_surrogates(body))


def _parse_without_gc(body: bytes) -> object:
    """Parse without garbage collection, which would scan the growing result many times while holding the GIL."""
    gc.disable()
    try:
        return msgspec.json.decode(body)
    finally:
        gc.enable()


def path_of(location: tuple[str | int, ...]) -> str:
    """Format a location in a body as a path: ("messages", 0, "role") becomes `messages[0].role`."""
    path = ""
    for step in location:
        path += f"[{step}]" if isinstance(step, int) else f".{step}"
    return path.removeprefix(".")


def _find_non_finite_path(body: bytes) -> str | None:
    """Return the path of an infinite or NaN number, or None if there is none or the body has other errors."""
    try:
        location = _locate_non_finite(json.loads(body))
    except ValueError, RecursionError:
        return None
    return None if location is None else path_of(location)


def _locate_non_finite(value: object) -> tuple[str | int, ...] | None:
    if isinstance(value, dict | list):
        for step, item in value.items() if isinstance(value, dict) else enumerate(value):
            if (location := _locate_non_finite(item)) is not None:
                return (step, *location)
    return () if isinstance(value, float) and not math.isfinite(value) else None
