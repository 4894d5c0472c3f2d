"""An engine that hangs ends its requests in every API, says where it hangs, and takes its process with it."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from dspark.errors import HungError
from dspark.process.health import progress

pytestmark = pytest.mark.system

PROGRAM = """
import time
from dspark.app import cli
from dspark.app.serving import endpoints

def stuck_kernel(*batch, **rows):
    time.sleep(600)

def slow_load(engine):
    target = engine.core.model

    def load():
        time.sleep(5)
        print("loaded", flush=True)
        return target

    def break_kernel(target):
        target.forward = stuck_kernel

    engine.replace_target(load)
    engine.call_with_target(break_kernel)

def serve_with_faults(spark, *others, serve=endpoints.serve_endpoint, **named):
    slow_load(spark.engine)
    serve(spark, *others, **named)

endpoints.serve_endpoint = serve_with_faults
cli.main()
"""
MESSAGES = {"messages": [{"role": "user", "content": "Why?"}], "max_tokens": 4}
REQUESTS = [
    ("/v1/chat/completions", MESSAGES, '"type":"server_error"'),
    ("/v1/chat/completions", MESSAGES | {"stream": True}, '"type":"server_error"'),
    ("/v1/messages", MESSAGES | {"stream": True}, '"type":"api_error"'),
    ("/v1/responses", {"input": "Why?", "stream": True}, '"error"'),
]


@pytest.mark.expensive
def test_a_slow_load_is_no_hang_and_a_stuck_pass_is_one(packed_pair):
    options = [str(packed_pair.target), "--port=0", "--threads=1", "--slots=1", "--num-speculative-tokens=0"]
    command = [sys.executable, "-c", PROGRAM, "serve", *options, "--progress-deadline-s=3"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            url = next(line.split()[1] for line in server.stdout if line.startswith("ready: "))

            def ask(path, body):
                return httpx.post(url + path, json=body | {"model": "target"}, trust_env=False, timeout=120).text

            with ThreadPoolExecutor(len(REQUESTS)) as pool:
                answers = [pool.submit(ask, path, body) for path, body, _ in REQUESTS]
            output, log = server.communicate(timeout=60)
        finally:
            server.kill()
    for answer, (_, _, error) in zip(answers, REQUESTS, strict=True):
        assert error in answer.result()
        assert "the engine has made no progress for 3 s" in answer.result()
    assert "loaded" in output
    assert "in stuck_kernel" in log
    assert server.returncode == HungError.EXIT_STATUS


BLOCKED_LOOP_PROGRAM = """
import time
from dspark_spark.http import EndpointServer

async def blocking_app(scope, receive, send):
    time.sleep(600)

EndpointServer(blocking_app, "127.0.0.1", 0, on_listening=lambda port: print(port, flush=True)).run_with_watchdog()
"""


def test_a_server_whose_event_loop_hangs_exits(monkeypatch):
    monkeypatch.setenv(progress.DEADLINE_VARIABLE, "3")
    command = [sys.executable, "-c", BLOCKED_LOOP_PROGRAM]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as server:
        try:
            url = f"http://127.0.0.1:{int(server.stdout.readline())}"
            with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
                httpx.get(url, trust_env=False, timeout=60)
            _, log = server.communicate(timeout=60)
        finally:
            server.kill()
    assert "in blocking_app" in log
    assert server.returncode == HungError.EXIT_STATUS
