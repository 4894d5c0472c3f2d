"""Workers and verifiers as the processes that a user starts."""

import json
from contextlib import contextmanager

import httpx

from tests.compatibility.record_wire import ROOT, started
from tests.support.processes import wait_until

TOKENS, PATIENCE_S = 120, 300
BODY = {"prompt": "abc abc abc abc", "temperature": 0, "max_tokens": TOKENS, "ignore_eos": True}


def role(name, pair, *options):
    return started(ROOT, name, pair.target, "--threads", "1", "--max-context", "2000", "--slots", "2", *options)


@contextmanager
def verifier(name, pair, *options, **config):
    drafting = ("--speculative-config", json.dumps(config), "--fixed-depth") if config else ()
    with (
        role(name, pair, "--port", "0", "--draft-deadline-ms", "60000", *drafting, *options) as url,
        httpx.Client(base_url=url, timeout=PATIENCE_S, trust_env=False) as client,
    ):
        yield client


def worker(pair, *options):
    return role("worker", pair, "--drafter", pair.drafter, "--listen", "tcp://127.0.0.1:0", *options)


def count(client, name, url="/metrics"):
    return sum(float(line.split()[-1]) for line in client.get(url).text.splitlines() if line.startswith(name))


def await_workers(client, number):
    wait_until(lambda: count(client, 'dspark:pool_workers{state="up"}') == number, PATIENCE_S)


def drafted(client):
    """The statistics of a greedy answer, which must be that of the target alone."""
    alone, answer = (
        client.post("/v1/completions", json=BODY | {"dspark_speculate": on}).json() for on in (False, True)
    )
    assert answer["choices"][0]["text"] == alone["choices"][0]["text"]
    assert answer["speculation"]["accepted"] > 10
    return answer["speculation"]
