"""What clients can cost the router, under a limit of 1,024 open files."""

import asyncio
import json
import ssl

import httpx
import psutil
import pytest

from dspark import system
from dspark_spark.engine.api import Delta
from tests.dspark.app.router.fleet import TEXT, Cluster, read_error
from tests.dspark.app.router.routers import write_pair
from tests.spark.http.conftest import EOS
from tests.support.processes import wait_until

pytestmark = [pytest.mark.system, pytest.mark.skipif(not system.IS_LINUX, reason="needs prlimit")]

FEW_FILES = ("prlimit", "--nofile=1024")
MAX_CONNECTIONS = 384
HEAD_START = f"POST {TEXT} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
CHUNKED_HEAD = f"{HEAD_START}transfer-encoding: chunked\r\n\r\n".encode()


def upload_head(length):
    return f"{HEAD_START}content-length: {length}\r\n\r\n".encode()


def is_answered(client, url):
    """Return whether a request succeeds. During a flood of connections, a newcomer may still be refused."""
    try:
        return client.post(url, json={"prompt": "a"}).is_success
    except httpx.TransportError:
        return False


@pytest.fixture(autouse=True)
def files_for_the_clients():
    system.raise_max_open_files(8192)


def test_heads_and_bodies_are_bounded_in_size_and_time(cluster):
    cluster.start("--client-timeout=2", prefix=FEW_FILES)
    for data, error in (
        (b"GET / HTTP/1.1\r\nx: " + b"x" * 65_600, (431, "headers_too_large")),
        (CHUNKED_HEAD + b"0\r\nx: " + b"x" * 140_000, (431, "headers_too_large")),
        (b"no HTTP\r\n\r\n", (400, "invalid_http")),
        (upload_head(1 << 30), (413, "body_too_large")),
        (b"GET / HTTP/1.1\r\n", (408, "request_timeout")),
        (upload_head(9) + b"{", (408, "request_timeout")),
    ):
        assert read_error(cluster.connect(data)) == error
    assert not any(replica.posts for replica in cluster.replicas)


@pytest.mark.parametrize("data", [b"", b"GET / HT", upload_head(9)], ids=["silent", "in its head", "in its body"])
def test_stalled_connections_lock_nobody_out(cluster, data):
    router = psutil.Process(cluster.start("--client-timeout=600", prefix=FEW_FILES).pid)
    (held,) = cluster.hold()
    for _ in range(1100):
        cluster.connect(data)
    wait_until(lambda: is_answered(cluster.client, TEXT))
    wait_until(lambda: router.num_fds() < MAX_CONNECTIONS + 60)
    cluster.released.set()
    assert held.read().endswith(b"[DONE]\n\n")


def test_unfinished_handshakes_lock_nobody_out(cluster):
    certificate, key = write_pair(cluster.folder / "tls")
    cluster.start(f"--tls-certificate={certificate}", f"--tls-key={key}", "--client-timeout=600", prefix=FEW_FILES)
    for _ in range(1100):
        cluster.connect()
    with httpx.Client(verify=ssl.create_default_context(cafile=certificate), timeout=30, trust_env=False) as client:
        wait_until(lambda: is_answered(client, f"https://127.0.0.1:{cluster.port}{TEXT}"))
    with pytest.raises(httpx.TransportError):
        cluster.client.get("/health")
    assert "Traceback" not in cluster.log


def test_a_client_that_does_not_read_costs_only_itself(tmp_path, stack):
    cluster = Cluster(tmp_path, stack, slots=1)
    cluster.urls.pop()
    cluster.replicas[0].engine.scripts["flood"] = [*[b"x" * 150, 0.0] * 100_000, (EOS,)]
    cluster.replicas[0].engine.max_context = 10**8
    cluster.start("--client-timeout=2", prefix=FEW_FILES)
    stalled = cluster.send(prompt="flood", stream=True, max_tokens=10**7).getresponse()
    assert stalled.status == 200
    assert cluster.ask() == 0
    wait_until(lambda: cluster.replicas[0].engine.aborted)


@pytest.mark.parametrize("delta_count", [3, 200], ids=["the rest has arrived", "the rest waits in the replica"])
def test_a_slow_client_holds_no_slot_that_the_engine_has_freed(tmp_path, stack, delta_count):
    cluster = Cluster(tmp_path, stack, slots=1)
    cluster.urls.pop()
    large, small = (Delta("x" * size, (1,), (False,)) for size in (8 << 20, 40_000))
    cluster.replicas[0].engine.scripts["flood"] = [large, 1.0, *[small] * delta_count, 1.0, small, (EOS,)]
    cluster.start("--client-timeout=600")
    slow = cluster.send(prompt="flood", stream=True).getresponse()
    assert cluster.ask() == 0
    assert slow.read().endswith(b"[DONE]\n\n")


def test_300_streams_at_once_all_finish(tmp_path, stack):
    cluster = Cluster(tmp_path, stack, slots=16)
    for replica in cluster.replicas:
        replica.engine.scripts = {f"{number}.": [b"is ", 0.05, b"%d" % number, (EOS,)] for number in range(300)}
    cluster.start(prefix=FEW_FILES)

    async def read_text(number):
        reader, writer = await asyncio.open_connection("127.0.0.1", cluster.port)
        body = json.dumps({"prompt": f"{number}.", "stream": True}).encode()
        writer.write(upload_head(len(body)).replace(b"1.1", b"1.0") + body)
        events = [json.loads(line[6:]) for line in (await reader.read()).splitlines() if line.startswith(b"data: {")]
        writer.close()
        return "".join(event["choices"][0]["text"] for event in events)

    async def read_all():
        return await asyncio.wait_for(asyncio.gather(*map(read_text, range(300))), 300)

    assert asyncio.run(read_all()) == [f"is {number}" for number in range(300)]
