"""What forwarding a request costs the gateway, and which requests may load a model."""

import asyncio
import errno
import weakref

import pytest
from starlette.datastructures import Headers

from dspark import system
from dspark.app.multi_model import descriptors, forwarding
from dspark_spark.http.body_budget import BodyBudget, body_budget_share
from dspark_spark.http.connection import ConnectionLimits
from dspark_spark.http.cross_origin import may_come_from_other_site
from dspark_spark.http.middleware import access_record
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError

BODY_BYTES = 1 << 20
BROWSER = {"user-agent": "Mozilla/5.0"}


class Memory(bytearray):
    """A buffer that a weak reference can follow."""


def new_scope():
    scope = {"path": "/v1/completions"}
    access_record(scope)["request_id"] = "1"
    return scope


async def test_a_body_and_its_share_are_released_before_the_answer():
    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        await reader.readexactly(BODY_BYTES)
        writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
        writer.close()

    async def route(scope, receive, send):
        body_budget_share(scope).resize(BODY_BYTES)
        body = memoryview(Memory(BODY_BYTES))
        memory = weakref.ref(body.obj)

        async def check(message):
            assert memory() is None
            await send(message)

        await forwarding.forward(address, scope, check, body)

    async def another_request(message):
        is_first = not statuses
        statuses.append(message.get("status"))
        if is_first:
            await app(new_scope(), None, another_request)

    statuses = []
    app = BodyBudget(route, EndpointSettings(body_budget_bytes=BODY_BYTES, text_reserve_bytes=0))
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = forwarding.ModelServerAddress(server.sockets[0].getsockname()[1], "")
        await app(new_scope(), None, another_request)
    assert statuses.count(200) == 2


@pytest.mark.parametrize(("number", "status"), [(errno.EMFILE, 503), (errno.ENOBUFS, 503), (errno.ECONNREFUSED, 500)])
async def test_a_local_shortage_is_not_blamed_on_the_model(monkeypatch, number, status):
    async def fail(*address):
        raise OSError(number, "the cause")

    monkeypatch.setattr(forwarding, "open_exchange", fail)
    with pytest.raises(ApiError) as refusal:
        await forwarding.forward(forwarding.ModelServerAddress(0, ""), new_scope(), None)
    assert refusal.value.status == status


async def test_busy_models_stay_below_the_limit_on_open_files_and_block_no_idle_one(monkeypatch):
    monkeypatch.setattr(system, "max_open_files", lambda: 1024)
    limit = descriptors.ForwardingLimit(max_requests=1024)
    forwarded = []
    may_finish = asyncio.Event()

    async def request(model_name):
        async with limit.reserve(model_name):
            forwarded.append(model_name)
            await may_finish.wait()

    tasks = [asyncio.create_task(request(name)) for name in ["busy", "other"] * 300 + ["idle"]]
    await asyncio.sleep(0)
    assert 100 < len(forwarded) < 1000 - ConnectionLimits().max_connections
    assert "idle" in forwarded
    tasks.pop(-2).cancel()  # its client has left while it waited
    may_finish.set()
    await asyncio.gather(*tasks)
    assert len(forwarded) == len(tasks)


@pytest.mark.parametrize(
    ("headers", "is_suspect"),
    [
        ({"user-agent": "curl/8"}, False),
        ({"user-agent": "node", "sec-fetch-mode": "cors"}, False),
        (BROWSER, True),  # an image on a plain HTTP host, without a referrer
        ({"referer": "http://other.test/"}, True),
        (BROWSER | {"content-type": "text/plain; application/json"}, True),
        (BROWSER | {"authorization": "Basic abc"}, True),  # a browser adds a proxy's password by itself
        (BROWSER | {"content-type": "application/json"}, False),
        (BROWSER | {"authorization": "Bearer abc"}, False),
        (BROWSER | {"sec-fetch-site": "same-site"}, True),
        (BROWSER | {"sec-fetch-site": "none"}, False),
    ],
)
def test_which_gets_may_come_from_another_site(headers, is_suspect):
    assert may_come_from_other_site(Headers(headers)) == is_suspect
