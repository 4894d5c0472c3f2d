"""Parses a JSON body that exceeds the size limit because it has files in base64, such as images.

Each file stays in the body's buffer, and the parsed JSON has a short *reference*, such as "[file 1]", in its place.
Only the code that reads images resolves references, so no other field of a request can exceed the limit.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

from msgspec import Struct

from dspark.images.formats import BASE64_SIGNATURE
from dspark_spark.http.unpacking import json_object, path_of, too_large
from dspark_spark.requests.json_size import estimate_parsed_bytes

_FILE_KEY = rb'"(?:file_data|data|base64|url|image_url|image)"\s{0,8}:\s{0,8}'
_IMAGE_IN_LIST = rb'[\[,]\s{0,64}+(?="(?:data:image|%b))' % BASE64_SIGNATURE.encode()
_FILE_START = re.compile(
    rb'(?:%b|%b)(")(?:(?i:data):[^,"]{0,200},)?[A-Za-z0-9+/=_\\-]{1024}' % (_FILE_KEY, _IMAGE_IN_LIST)
)
"""The beginning of a value that is a file in base64. JSON writers may escape its slashes and line breaks."""
_MAX_FILE_START_BYTES = 2048
_TEXT_ESCAPE = re.compile(rb"\\u(?:[^0]|0[^0]|00[^23])")
"""A JSON escape of a character that is not base64. Without this check, escaped Chinese text would look like a file."""
_QUOTE = re.compile(b'"')
_MAX_PATH_CHARACTERS = 200

_Location = tuple[str | int, ...]


class InlineFiles(Struct, frozen=True):
    """The files that were left out of a parsed body."""

    strings: dict[str, memoryview] = {}
    """The JSON string of each file, with its quotes, by its reference."""
    paths: list[str] = []
    """The path of each reference in the request, such as `messages[0].content[1].image_url.url`."""
    parsed_bytes: int = 0
    """The memory of the parsed JSON, which is held beside the body."""

    def release(self) -> None:
        """Free the body, after which reading one of its files raises ValueError.

        After an error or a disconnect, reference cycles would keep the files until some later garbage collection.
        """
        for view in list(self.strings.values()):
            with suppress(BufferError):  # a thread is reading it, and will drop it then
                view.release()
        self.strings.clear()

    def unclaimed_paths(self, part_paths: Iterable[str]) -> list[str]:
        """Return the paths of the files that belong to none of these parts."""
        parts = set(part_paths)
        return [path for path in self.paths if parts.isdisjoint(_enclosing_paths(path))]


def parse_with_files(body: memoryview, max_text_bytes: int) -> tuple[dict[str, object], InlineFiles]:
    """Return the body's JSON object and its files. Raises ApiError 400, or 413 for too much text."""
    text, file_strings = _extract_files(body, max_text_bytes)
    fields = json_object(text)
    text_bytes = len(text)
    path_by_reference = {}
    for container, location, reference in _find_references(fields, (), file_strings):
        if location[-1] == "data" and container.get("type") == "text":
            # This is a text document that only looks like base64, as a column of numbers may. It counts as text.
            text_bytes += len(file_strings[reference])
            if text_bytes > max_text_bytes:
                raise too_large(max_text_bytes)
            container.update(json_object(b'{"data":%b}' % bytes(file_strings[reference])))
        elif reference not in path_by_reference:
            path_by_reference[reference] = path_of(location)[:_MAX_PATH_CHARACTERS]
    return fields, InlineFiles(file_strings, list(path_by_reference.values()), text_bytes + estimate_parsed_bytes(text))


def _extract_files(body: memoryview, max_bytes: int) -> tuple[bytes, dict[str, memoryview]]:
    """Return the same JSON with a reference in place of each file, and the files.

    References are numbered and not random, because one in a tool's result becomes part of the prompt, which must hit
    the prefix cache. Raises ApiError 413 if the rest of the body is larger than `max_bytes`.
    """
    files: dict[str, memoryview] = {}
    json_without_files = bytearray()
    position = 0
    while file_start := _FILE_START.search(
        body, position, position + max_bytes - len(json_without_files) + _MAX_FILE_START_BYTES
    ):
        quote = _QUOTE.search(body, file_start.end())
        if quote is None:
            break
        end = quote.end()
        has_inner_quote = bytes(body[end - 2 : end]) == b'\\"'
        if has_inner_quote or _TEXT_ESCAPE.search(file_start[0]):
            json_without_files += body[position:end][: max_bytes + 1]
        else:
            reference = f"[file {len(files) + 1}]"
            files[reference] = body[file_start.start(1) : end]
            json_without_files += body[position : file_start.start(1)]
            json_without_files += f'"{reference}"'.encode()
        if len(json_without_files) > max_bytes:
            raise too_large(max_bytes)
        position = end
    if len(json_without_files) + len(body) - position > max_bytes:
        raise too_large(max_bytes)
    return b"".join((json_without_files, body[position:])), files


def _find_references(
    container: Any, location: _Location, strings: dict[str, memoryview]
) -> Iterator[tuple[Any, _Location, str]]:
    """Yield (parent object or list, location, reference) for each reference within `container`."""
    for key, value in container.items() if isinstance(container, dict) else enumerate(container):
        if isinstance(value, dict | list):
            yield from _find_references(value, (*location, key), strings)
        elif value in strings:
            yield container, (*location, key), value


def _enclosing_paths(path: str) -> Iterator[str]:
    """Yield "a", "a[0]" and "a[0].b" for "a[0].b"."""
    for separator in re.finditer(r"[.\[]|$", path):
        yield path[: separator.start()]
