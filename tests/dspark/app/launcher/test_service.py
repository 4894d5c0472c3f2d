"""A cluster as one service, with real processes and the real router.

`tests/dspark/app/router/scenario.py` is the long version.
"""

import re
import signal
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import anthropic
import httpx
import openai
import pytest

from dspark.errors import UserError
from tests.dspark.app.launcher.conftest import PATIENCE_S, PATIENT, SECRET, complete, gone
from tests.dspark.app.router.routers import private_network, write_pair
from tests.dspark.app.router.traffic import repeating
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

URL = "http://127.0.0.1:8000"
MESSAGES = [{"role": "user", "content": "A question that fills several blocks of the prefix cache. " * 2}]
OTHER_KEY = "the-key-of-another-tenant"


@pytest.fixture(autouse=True)
def _in_private_network():
    with private_network():
        yield


def fields(user, workers=1, **group):
    keys = user.home / "keys"
    if not keys.exists():
        keys.touch(0o600)
        keys.write_text(f"{SECRET}\n{OTHER_KEY}\n")
    return {
        "router": {"port": 8000},
        "secrets": {"api_key_file": str(keys)},
        "groups": {"main": group},
        "workers": {"pool": {"replicas": workers}},
    }


@contextmanager
def steady_requests():
    """Send requests during the block. All must succeed with the same text."""
    is_over = threading.Event()

    def ask():
        texts = []
        while not is_over.wait(0.1):
            texts.append(complete(URL))
        return texts

    with ThreadPoolExecutor() as clients:
        asking = clients.submit(ask)
        try:
            yield
        finally:
            is_over.set()
    assert len(set(asking.result())) == 1


def check_official_clients():
    def cached_tokens(key, **extra):
        with openai.OpenAI(base_url=f"{URL}/v1", api_key=key, max_retries=0) as client:
            answer = client.chat.completions.create(model="target", messages=MESSAGES, max_tokens=2, extra_body=extra)
        return answer.usage.prompt_tokens_details.cached_tokens

    assert [cached_tokens(SECRET) > 0 for _ in range(4)] == [False, False, True, True]
    assert cached_tokens(OTHER_KEY) == 0
    assert cached_tokens(SECRET, cache_salt="private") == 0
    with pytest.raises(openai.AuthenticationError):
        cached_tokens("wrong")
    with openai.OpenAI(base_url=f"{URL}/v1", api_key=SECRET, max_retries=0) as client:
        assert client.responses.create(model="target", input="Hi", max_output_tokens=16, store=True).usage.output_tokens
    with (
        anthropic.Anthropic(base_url=URL, api_key=SECRET, max_retries=0) as client,
        client.messages.stream(model="target", messages=MESSAGES, max_tokens=4) as stream,
    ):
        assert stream.get_final_message().usage.output_tokens
    for path in ("/v1/models", "/metrics?replica=0"):
        assert httpx.get(URL + path, trust_env=False).status_code == 401


def test_one_url_serves_through_scaling_upgrades_and_failures(user):
    def apply(*options, **settings):
        return user.run("apply", user.write(**fields(user, **settings)), *options).stdout

    launcher = user.launch(**fields(user))
    wait_until(lambda: f"\nready: {URL}\n" in user.output(), PATIENCE_S)
    first = user.process("main")
    first_address = user.replica()["address"]
    worker = user.process("pool-0")

    assert "plan: add main-1" in apply("--dry-run", replicas=2)
    with pytest.raises(UserError, match="slots"):
        apply(replicas=2, slots="many")
    assert set(user.record()["replicas"]) == {"main", "pool-0", "router"}
    with steady_requests():
        apply(replicas=2, workers=2)
    assert user.process("main-0") == first
    check_official_clients()
    wait_until(
        lambda: re.search(rf"(?s)endpoint: {URL}.*\nmain-1 +yes +0 +0 +0 +0% +[1-9]\d*%", user.run("status").stdout),
        PATIENCE_S,
    )

    with steady_requests():
        second = user.process("main-1")
        with pytest.raises(UserError, match=r"main-0 (goes on with its old process|runs with its old settings)"):
            apply(replicas=2, workers=2, env={"DSPARK_SHUTDOWN_TIMEOUT": "a value that ends the start"})
        assert user.process("main-1") == second
        removed = [second, user.process("pool-1")]
        apply(replicas=1, slots=3)
    assert gone(removed)
    assert "--slots 3" in " ".join(user.process("main").cmdline())
    assert user.replica()["address"] == first_address
    assert complete(first_address) == complete(URL)
    assert user.process("pool-0") == worker
    assert "nothing to change" in apply(replicas=1, slots=3)

    user.process("router").kill()
    user.await_restart(1, "router")
    complete(URL)
    processes = launcher.children(recursive=True)
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(120) == 0
    assert gone(processes)


@pytest.mark.slow
def test_the_router_is_replaced_under_load_without_a_failed_request(user):
    def launched_fields(**router):
        return {"router": {"port": 8000} | router, "max_context": 8192, "deadlines": PATIENT | {"stop_s": 600}}

    user.launch(**launched_fields())
    first = user.process("router")
    endless = {"prompt": ["abc"] * 4, "max_tokens": 8000, "ignore_eos": True, "stream": True}
    with (
        httpx.Client(base_url=URL, timeout=120, trust_env=False) as client,
        repeating([lambda: client.get("/v1/models").status_code, lambda: 200 if complete(URL, 2) else 0]) as statuses,
    ):
        with client.stream("POST", "/v1/completions", json=endless) as stream:
            assert "has taken over" in user.run("restart", "router").stdout
            changed = user.write(**launched_fields(access_log=True, metrics_port=9100))
            assert "has taken over" in user.run("apply", changed).stdout
            assert stream.status_code == 200
            assert not gone([first])
            assert "client left" not in user.run("logs", "main").stdout, "the first router must keep its stream"
        assert "dspark:router_replicas_ready" in client.get("http://127.0.0.1:9100/metrics").text
        wait_until(lambda: gone([first]), 60)
    assert set(statuses) == {200}
    assert 'path="/v1/models"' in user.run("logs", "router").stdout
    assert user.run("stop").exit_code == 0


@pytest.mark.slow
def test_two_routers_with_tls_share_a_state_folder_and_restart(user, monkeypatch):
    certificate, key = write_pair(user.home / "tls")
    monkeypatch.setenv("SSL_CERT_FILE", certificate)
    user.launch(router={"nodes": ["a", "b"], "port": 0, "tls_certificate": certificate, "tls_key": key})
    urls = user.record()["endpoints"]
    assert [url.partition(":")[0] for url in set(urls)] == ["https", "https"]
    assert user.run("restart", "router").stdout.count("has taken over") == 2
    for url in urls:
        assert httpx.get(f"{url}/v1/models", verify=ssl.create_default_context(), trust_env=False).is_success
    status = subprocess.run([sys.executable, "-m", "dspark.cli", "status", urls[1]], capture_output=True, text=True)
    assert status.returncode == 0, status.stderr
    assert user.run("stop").exit_code == 0


@pytest.mark.expensive
def test_a_stream_that_outlasts_stop_s_gets_an_error_and_the_operator_a_warning(user):
    user.launch(router={}, max_context=8192, deadlines=PATIENT | {"stop_s": 1})
    endless = {"prompt": ["abc"] * 500, "max_tokens": 8000, "ignore_eos": True, "stream": True}
    with (
        httpx.stream("POST", f"{URL}/v1/completions", json=endless, timeout=120, trust_env=False) as stream,
        ThreadPoolExecutor() as clients,
    ):
        reading = clients.submit(stream.read)
        wait_until(lambda: user.replica()["engine"]["load"]["kv_cache_usage"] > 0, PATIENCE_S)
        assert "main took more than 1 s (deadlines.stop_s) to stop, and has cut" in user.run("stop").stdout
    assert b"server_shutdown" in reading.result()[-400:]
