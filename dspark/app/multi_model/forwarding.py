"""Forwards a request from a multi-model server to the child process that serves its model, and relays the response.

That child, the *model server*, listens on a private loopback port and asks for a secret.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing
from typing import NamedTuple

from starlette.types import Scope, Send

from dspark.app.forwarding.answers import pass_on
from dspark.app.forwarding.exchange import LOCAL_SHORTAGES, LOOPBACK, ForwardedExchange, open_exchange
from dspark.app.multi_model.gateway_link import KEY_HEADER, SECRET_HEADER
from dspark_spark.http.body_budget import body_budget_share
from dspark_spark.http.middleware import REQUEST_ID_HEADER, access_record
from dspark_spark.requests.errors import ApiError, unavailable

logger = logging.getLogger(__name__)

_NO_BODY = memoryview(b"")


class ModelServerAddress(NamedTuple):
    """The loopback port of a model server, and the secret that it asks for."""

    port: int
    secret: str


@asynccontextmanager
async def _request(
    address: ModelServerAddress, path: str, extra_headers: Mapping[bytes, bytes], body: memoryview
) -> AsyncIterator[ForwardedExchange]:
    """Send a POST of `body`, or a GET if `body` is empty. Raises OSError."""
    headers = {
        b"host": LOOPBACK.encode(),
        b"content-type": b"application/json",
        b"content-length": b"%d" % len(body),
        SECRET_HEADER: address.secret.encode(),
        **extra_headers,
    }
    method = "POST" if body else "GET"
    with closing(await open_exchange(address.port, method, path.encode(), headers.items())) as exchange:
        await exchange.write(body)
        yield exchange


async def fetch(address: ModelServerAddress, path: str, timeout_s: float) -> bytes:
    """Return the body of the answer to a GET. Raises OSError."""
    async with asyncio.timeout(timeout_s), _request(address, path, {}, _NO_BODY) as exchange:
        await exchange.wait_for_answer()
        return await exchange.read()


async def forward(address: ModelServerAddress, scope: Scope, send: Send, body: memoryview | None = None) -> None:
    """Answer a client's request with the model server's answer. None of the client's own headers is passed on.

    `body` is freed as soon as it is sent, and stops counting against the limit on buffered bodies, since an answer may
    take hours.
    """
    access_fields = access_record(scope)
    headers = {
        REQUEST_ID_HEADER.encode(): str(access_fields["request_id"]).encode(),
        KEY_HEADER: str(access_fields.get("key", "")).encode(),
    }
    try:
        async with _request(address, scope["path"], headers, body or _NO_BODY) as exchange:
            if body is not None:
                body.release()
                body_budget_share(scope).release()
            await exchange.wait_for_answer()
            await pass_on(exchange, send, scope["path"], _describe_lost_model())
    except OSError as failure:
        if failure.errno in LOCAL_SHORTAGES:
            logger.warning("a request cannot be forwarded to its model: %s", failure.strerror)
            raise unavailable(f"the server is busy ({failure.strerror}); try again later", "server_busy", 1) from None
        raise _describe_lost_model() from None


def _describe_lost_model() -> ApiError:
    message = "the model's server ended before the answer was complete; see the server's log"
    return ApiError(500, message, type="server_error", code="model_failed")
