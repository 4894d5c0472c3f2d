"""Relays another server's answer to the client. A stream that breaks off is ended with an error event."""

import msgspec
from starlette.types import Send

from dspark.app.forwarding.exchange import ForwardedExchange
from dspark_spark.requests.errors import ANTHROPIC_PATH, JSON_TYPE, ApiError
from dspark_spark.requests.paths import normalize_path

_END_OF_EVENT = b"\n\n"


async def pass_on_head(exchange: ForwardedExchange, send: Send) -> None:
    """Send the client the status and the headers of an answer."""
    if exchange.headers.get(b"content-type") == b"application/json":  # a replica may be another server, such as vLLM
        exchange.headers[b"content-type"] = JSON_TYPE.encode()
    headers = [*exchange.repeated_headers, *exchange.headers.items()]
    await send({"type": "http.response.start", "status": exchange.status, "headers": headers})


async def pass_on(exchange: ForwardedExchange, send: Send, path: str, error: ApiError) -> bool:
    """Send the client an answer that has begun. If it breaks off, end it with `error`, in the form of `path`'s API.

    Return whether it was complete. Only whole events are sent, since an error after half an event would be unreadable.
    """
    await pass_on_head(exchange, send)
    unsent = bytearray()
    try:
        while not exchange.is_complete:
            searched_bytes = max(0, len(unsent) - 1)  # the end of an event may straddle two reads
            unsent += await exchange.read()
            if not exchange.is_complete and (separator_index := unsent.rfind(_END_OF_EVENT, searched_bytes)) >= 0:
                end = separator_index + len(_END_OF_EVENT)
                await send({"type": "http.response.body", "body": bytes(unsent[:end]), "more_body": True})
                del unsent[:end]
    except OSError:
        unsent[:] = format_error_event(path, error)
    await send({"type": "http.response.body", "body": bytes(unsent)})
    return exchange.is_complete


def format_error_event(path: str, error: ApiError) -> bytes:
    """Return the last event of a failed stream, without which many clients would take it for complete."""
    fields = error.body.error
    route = normalize_path(path)
    if route.endswith(ANTHROPIC_PATH):
        return b"event: error\n" + _format_data(error.anthropic_body)
    if route.endswith("/responses"):  # the API documents the flat fields, while OpenAI's client looks for `error`
        body = {"type": "error", "code": fields.code, "message": fields.message, "param": None, "error": fields}
        return b"event: error\n" + _format_data(body)
    return _format_data(error.body) + (b"" if route.endswith("/infill") else b"data: [DONE]" + _END_OF_EVENT)


def _format_data(body: object) -> bytes:
    return b"data: " + msgspec.json.encode(body) + _END_OF_EVENT
