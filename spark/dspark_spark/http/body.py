"""Reads a request's body and validates it into a pydantic model.

The checks run in this order: content type, size, content encoding, JSON, unsupported fields (`refusals`), and then
types and ranges. The first failure is returned, and nothing is tokenised or generated before all have passed.

At most `max_body_bytes` are parsed. Base64 files such as images may exceed that, as far as `MediaHandling` allows.
The body and its parsed form count against the memory budget, of which `body_budget_share` is this request's part.
`preparation` runs CPU work on a thread, so that a large body does not block the event loop.
"""

from collections.abc import Iterator, Mapping, Sequence
from enum import Enum
from itertools import islice
from typing import get_args, get_origin

from pydantic import BaseModel, ValidationError
from starlette.requests import Request

from dspark import system
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.inline_files import parse_with_files
from dspark_spark.http.refusals import Neutral, check_unsupported_fields
from dspark_spark.http.unpacking import decompress, json_object, path_of, too_large
from dspark_spark.requests import preparation
from dspark_spark.requests.errors import ApiError, bad_request, clip
from dspark_spark.requests.field_types import StrictModel
from dspark_spark.requests.json_size import estimate_parsed_bytes

IGNORED_HEADER = "x-dspark-ignored-params"

_MAX_IGNORED_NAMES = 20
_MAX_HEAP_BODY_BYTES = 2**20


class MediaHandling(Enum):
    """Whether a route takes base64 files. The value multiplies the size limit of a body that has such files.

    The factors are large, because an agent resends all its images in every turn.
    """

    NONE = 1  # the route takes no files
    DROPPED = 8  # files are accepted, but the model cannot read them
    KEPT = 32


class _BodyBuffer:
    """Collects a body of at most `max_bytes`.

    A large body moves to an anonymous mmap, whose pages take memory only once they are written. Growing it on the heap
    would fragment the heap, and the server tunes malloc to keep freed memory.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._memory: bytearray | memoryview = bytearray()
        self.size_bytes = 0

    def append(self, chunk: bytes) -> None:
        end = self.size_bytes + len(chunk)
        if end > self._max_bytes:
            raise too_large(self._max_bytes)
        if self.size_bytes <= _MAX_HEAP_BODY_BYTES < end:
            mapping = memoryview(system.anonymous_memory(self._max_bytes)).cast("B")
            mapping[: self.size_bytes] = self._memory
            self._memory = mapping
        self._memory[self.size_bytes : end] = chunk
        self.size_bytes = end

    def view(self) -> memoryview:
        return memoryview(self._memory)[: self.size_bytes]


async def read_model[Model: StrictModel](
    request: Request,
    model: type[Model],
    max_bytes: int,
    refusals: Mapping[str, Neutral] | None = None,
    *,
    media: MediaHandling = MediaHandling.NONE,
) -> Model:
    """Parse the body as `model`. Raises ApiError 400, 413, 415 or 503.

    `refusals` has the route's unsupported fields, which are accepted only with a value that has no effect.
    """
    budget_share = body_budget_share(request.scope)
    body = await _read_decompressed(request, max_bytes * media.value)
    if len(body) <= max_bytes:  # a refusal must come before the parsing has taken the memory
        budget_share.add(await preparation.run_if_large(lambda: estimate_parsed_bytes(bytes(body))))
    fields = await _parse(request, body, max_bytes, media)
    validated = await preparation.run_if_large(
        lambda: validate_fields(model, check_unsupported_fields(fields, refusals or {}))
    )
    budget_share.add(budget_share.files.parsed_bytes + preparation.estimate_part_bytes())
    return validated


async def read_json(request: Request, max_bytes: int, media: MediaHandling) -> tuple[memoryview, dict[str, object]]:
    """Return the decompressed body, and its JSON object. Raises ApiError 400, 413, 415 or 503.

    Only the body is charged to the budget, so the caller must not keep the object while the request waits.
    """
    body = await _read_decompressed(request, max_bytes * media.value)
    return body, await _parse(request, body, max_bytes, media)


async def _read_decompressed(request: Request, max_bytes: int) -> memoryview:
    _require_json(request)
    body = await read_body(request, max_bytes)
    content_encoding = request.headers.get("content-encoding", "").strip().lower()
    if content_encoding not in ("", "identity"):
        body = await _decompress(request, body, content_encoding, max_bytes)
    if len(body) > preparation.MAX_SMALL_BODY_BYTES:
        preparation.mark_large()
    return body


async def _parse(request: Request, body: memoryview, max_bytes: int, media: MediaHandling) -> dict[str, object]:
    if len(body) <= max_bytes:
        return await preparation.run_if_large(lambda: json_object(bytes(body)))
    fields, files = await preparation.run(parse_with_files, body, max_bytes)
    if media is MediaHandling.DROPPED:
        files.release()
        body_budget_share(request.scope).resize(max_bytes)
    body_budget_share(request.scope).files = files
    return fields


def validate_fields[Model: StrictModel](model: type[Model], fields: Mapping[str, object]) -> Model:
    """Validate `fields` as `model`. Raises ApiError 400."""
    preparation.reset_part_count()
    try:
        return model.model_validate(fields)
    except ValidationError as error:
        raise _first_validation_error(model, error) from None


async def ignored_headers(model: BaseModel, ignored_fields: Sequence[str] = ()) -> dict[str, str]:
    """Return the response header that lists the ignored fields and then the unknown ones, if there are any.

    Header values are ASCII: other characters and commas of a name are replaced by "?".
    """
    unknown_names = await preparation.run_if_large(_list_unknown_names, model, ignored_fields)
    names = [*ignored_fields[:_MAX_IGNORED_NAMES], *unknown_names]
    listed_names = [_header_safe(name) for name in names[:_MAX_IGNORED_NAMES]]
    return {IGNORED_HEADER: ", ".join(listed_names)} if listed_names else {}


def _list_unknown_names(model: BaseModel, ignored_fields: Sequence[str]) -> list[str]:
    """Return the paths of the first unknown fields that are not within an ignored one."""
    ignored_prefixes = tuple(f"{path}." for path in ignored_fields[:_MAX_IGNORED_NAMES])
    names = (name for name in _unknown_names(model, "") if not name.startswith(ignored_prefixes))
    return list(islice(names, _MAX_IGNORED_NAMES))


def _unknown_names(model: BaseModel, prefix: str) -> Iterator[str]:
    yield from (prefix + name for name, value in (model.model_extra or {}).items() if value is not None)
    for name in type(model).model_fields:
        value = getattr(model, name)
        if isinstance(value, dict) and isinstance(next(iter(value.values()), None), BaseModel):
            for key, item in value.items():
                yield from _unknown_names(item, f"{prefix}{name}.{key}.")
        # The first item shows the type of all. Most lists hold token ids, and may be too long to scan.
        is_model_list = isinstance(value, list) and bool(value) and isinstance(value[0], BaseModel)
        items = value if is_model_list else [value]
        for index, item in enumerate(items):
            if isinstance(item, BaseModel):
                path = f"{name}[{index}]" if isinstance(value, list) else name
                yield from _unknown_names(item, f"{prefix}{path}.")


def _header_safe(name: str) -> str:
    return "".join(char if "!" <= char <= "~" and char != "," else "?" for char in clip(name))


def _require_json(request: Request) -> None:
    media_type = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if media_type != "application/json":
        received_type = clip(media_type) or "none"
        raise ApiError(415, f"content type {received_type}: send application/json", code="unsupported_media_type")


async def read_body(request: Request, max_bytes: int) -> memoryview:
    """Return the body as it was sent. Raises ApiError 413 or 503."""
    content_length = request.headers.get("content-length", "")
    budget_share = body_budget_share(request.scope)
    if content_length.isdecimal():
        if int(content_length) > max_bytes:
            raise too_large(max_bytes)
        max_bytes = int(content_length)
        budget_share.check(max_bytes)
    body = _BodyBuffer(max_bytes)
    async for chunk in request.stream():
        body.append(chunk)
        budget_share.resize(body.size_bytes)
    return body.view()


async def _decompress(request: Request, compressed: memoryview, content_encoding: str, max_bytes: int) -> memoryview:
    budget_share = body_budget_share(request.scope)
    chunks = decompress(compressed, content_encoding)
    body = _BodyBuffer(max_bytes)
    while chunk := await preparation.run(next, chunks, b""):  # streams must not wait for zlib
        body.append(chunk)
        if body.size_bytes > preparation.MAX_SMALL_BODY_BYTES:
            preparation.mark_large()
        budget_share.resize(len(compressed) + body.size_bytes)
    budget_share.resize(body.size_bytes)
    return body.view()


def _first_validation_error(model: type[BaseModel], error: ValidationError) -> ApiError:
    """Return a 400 for the first wrong value. It avoids pydantic's message, which names internal classes."""
    problems = error.errors(include_url=False, include_input=False, include_context=False)
    # A wrong `type` field is reported first, since it explains the other errors of its object.
    type_location = (*problems[0]["loc"][:-1], "type")
    problem = next((candidate for candidate in problems if candidate["loc"] == type_location), problems[0])
    param = clip(path_of(problem["loc"]))
    allowed = _describe_allowed_values(model, problem["loc"])
    if problem["type"] == "missing":
        return bad_request(f"{param}: missing; give {allowed}", param, "missing_parameter")
    return bad_request(f"{param}: give {allowed}", param)


def _describe_allowed_values(model: type[BaseModel] | None, location: Sequence[str | int]) -> str:
    """Return the description of the innermost field on the path `location`, which says what the field takes."""
    allowed = "an object"
    is_client_key = False  # whether the next name is a key of a dict, and not a declared field
    for name in location:
        if is_client_key:
            is_client_key = False
        elif isinstance(name, str) and model is not None:
            field = next(info for key, info in model.model_fields.items() if name == (info.alias or key))
            allowed = field.description or "another value"
            model = _model_in(field.annotation)
            is_client_key = get_origin(field.annotation) is dict
    return allowed


def _model_in(annotation: object) -> type[BaseModel] | None:
    """Return the pydantic model within a type annotation, such as `Message` for `list[Message]`."""
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        return annotation
    return next(filter(None, map(_model_in, get_args(annotation))), None)
