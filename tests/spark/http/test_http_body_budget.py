"""The bodies of all requests share one budget of memory."""

import gc
import gzip
import http.client
import json
import socket
import tracemalloc
from contextlib import ExitStack, closing, contextmanager
from types import SimpleNamespace
from unittest import mock

import pytest

from dspark.images.interface import EncoderError, ImageError, ImageTile
from dspark_spark.http import EndpointSettings
from dspark_spark.http.body_budget import BodyShare
from tests.spark.chat import families
from tests.spark.http.conftest import running_endpoint
from tests.support.image_files import as_base64
from tests.support.processes import wait_until

MIB = 2**20
ROUTE = "/v1/chat/completions"
JSON = {"content-type": "application/json"}


class Encoder:
    """Keeps the file in its image, as the real encoder does."""

    def prepare(self, file, scope):
        if file[:3] == b"bad":
            raise ImageError("it is bad")
        if file[:5] == b"crash":
            raise EncoderError("it has crashed")
        return SimpleNamespace(digest=bytes(32), pieces=[ImageTile(1, 1)], file=file)


@pytest.fixture(scope="module")
def shared_server():
    settings = EndpointSettings(max_body_bytes=MIB, body_budget_bytes=16 * MIB, text_reserve_bytes=MIB)
    tokenizer = families.tokenizer_of("{% for m in messages %}{{ m.content }}{% endfor %}")
    with running_endpoint(settings, tokenizer=tokenizer, image_encoder=Encoder()) as endpoint:
        yield endpoint


@pytest.fixture
def server(shared_server):
    shared_server.engine.reset()
    yield shared_server
    assert wait_until(lambda: has_room(shared_server, 16 * MIB)), "a share of the budget was not returned"


def body_of(size_bytes, file_start=b"", **fields):
    """Return a request of about this size, with 16 images."""
    image = {"type": "image", "data": as_base64(file_start.ljust(size_bytes // 16 * 3 // 4))}
    return json.dumps({"messages": [{"role": "user", "content": [image] * 16}], "max_tokens": 1} | fields).encode()


def post(server, body, headers=None):
    with closing(http.client.HTTPConnection(server.url.removeprefix("http://"), timeout=60)) as client:
        client.request("POST", ROUTE, body, JSON | (headers or {}))
        answer = client.getresponse()
        return SimpleNamespace(status=answer.status, headers=answer.headers, body=answer.read())


@contextmanager
def announce(server, size_bytes):
    """Send only the head of a request. Yield its socket, and whether the server asks for the body."""
    with socket.create_connection(("127.0.0.1", server.http.base_url.port), timeout=60) as client:
        head = f"POST {ROUTE} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        client.sendall(f"{head}expect: 100-continue\r\ncontent-length: {size_bytes}\r\n\r\n".encode())
        yield client, client.recv(4096).startswith(b"HTTP/1.1 100")


def has_room(server, size_bytes):
    with announce(server, size_bytes) as (_, is_admitted):
        return is_admitted


@contextmanager
def stalled_upload(server, size_bytes):
    """Send all but the last byte of a body, and wait until the server has charged for all of them.

    A request that overtook the rest of the upload could fill the budget, so that the upload is refused instead.
    """
    with announce(server, size_bytes) as (client, is_admitted):
        assert is_admitted
        with mock.patch.object(BodyShare, "resize", autospec=True, side_effect=BodyShare.resize) as resize:
            client.sendall(bytes(size_bytes - 1))
            wait_until(lambda: mock.call(mock.ANY, size_bytes - 1) in resize.call_args_list)
        yield


@pytest.mark.parametrize(
    "send",
    [
        post,
        lambda server, body: post(server, iter([body])),
        lambda server, body: post(server, gzip.compress(body, 1), {"content-encoding": "gzip"}),
        lambda server, body: post(server, body, {"connection": "close"}),
    ],
    ids=["plain", "chunked", "compressed", "without keep-alive"],
)
def test_a_body_beyond_the_budget_gets_503_until_there_is_room(server, send):
    body = body_of(15 * MIB)
    with stalled_upload(server, 4 * MIB):
        assert not has_room(server, 12 * MIB + 2)
        answer = send(server, body)
    assert answer.status == 503
    assert answer.headers["retry-after"] == "1"
    assert json.loads(answer.body)["error"]["code"] == "server_busy"
    assert wait_until(lambda: has_room(server, 16 * MIB))
    assert send(server, body).status == 200


def test_uploads_that_send_nothing_hold_nothing(server):
    with ExitStack() as uploads:
        for _ in range(8):
            uploads.enter_context(announce(server, 16 * MIB))
        assert post(server, body_of(4 * MIB)).status == 200


def test_stalled_uploads_do_not_starve_smaller_requests(server):
    with stalled_upload(server, 16 * MIB):
        assert not has_room(server, MIB + 1)
        assert post(server, body_of(MIB // 2)).status == 200
        with stalled_upload(server, MIB):
            assert not has_room(server, MIB // 2)
            assert post(server, body_of(MIB // 8)).status == 200


@pytest.mark.parametrize(
    ("make_body", "status"),
    [
        (body_of, 200),
        (lambda size: body_of(size, stream=True), 200),
        (lambda size: body_of(size, b"bad"), 400),
        (lambda size: body_of(size, b"crash"), 500),
        (lambda size: body_of(size, model="other"), 404),
        (lambda size: body_of(size, temperature="hot"), 400),
        (lambda size: body_of(size, chat_template_kwargs={"messages": 1}), 400),
        (lambda size: body_of(size)[:-1], 400),
        (bytes, 413),
    ],
    ids=["answer", "stream", "bad image", "crash", "model", "field", "template", "JSON", "text"],
)
def test_a_body_is_held_once_and_freed_with_its_answer(server, monkeypatch, make_body, status):
    """Neither a reference cycle nor the requests that the scripted engine records may keep a body."""
    body = make_body(8 * MIB)
    monkeypatch.setattr("dspark.system.anonymous_memory", bytearray)  # tracemalloc sees no mappings
    gc.disable()
    tracemalloc.start()
    try:
        assert post(server, body).status == status
        assert tracemalloc.get_traced_memory()[1] < 1.5 * len(body)
        assert wait_until(lambda: tracemalloc.get_traced_memory()[0] < len(body) / 2)
    finally:
        tracemalloc.stop()
        gc.enable()
