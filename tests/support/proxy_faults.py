"""Kills, freezes and resumes the UCX proxy of a serving verifier, for the tests over TCP and on Soft-RoCE."""

import json
import os
import re
import signal
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.processes import child, wait_until

REQUESTS = [
    {"prompt": [3, 14, 15, 92], "temperature": 0},
    {"prompt": [65, 35, 89], "temperature": 0},
    {"prompt": [27, 18, 28], "temperature": 0.8, "seed": 7},
]
ACCEPTED = "spec_decode_num_accepted_tokens_total"
LATE = 'proposal_discards_total{reason="late"}'


def process_state(pid):
    """Return Linux's letter for the state, such as T for stopped, or None for a process that has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
        return None if state == "Z" else state
    return None


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def find_proxy(ancestor_pid):
    """Return the id of the one proxy among the descendants of a process."""
    proxies = []
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            pid = int(folder.name)
            while pid not in (0, ancestor_pid):
                pid = parent_of(pid)
            if pid and b"ucx_proxy_main" in (folder / "cmdline").read_bytes():
                proxies.append(int(folder.name))
    (proxy,) = proxies
    return proxy


def freeze(pid):
    os.kill(pid, signal.SIGSTOP)
    wait_until(lambda: process_state(pid) == "T")


def has_loaded_ucx(pid):
    return "libucp" in Path(f"/proc/{pid}/maps").read_text()


class Verifier:
    """A running `dspark spark`."""

    def __init__(self, started):
        self.started = started
        self.pid = started.process.pid
        self.url = started.wait_for(r"ready: (http\S+)")

    def complete(self, request, **options):
        body = {"model": "target", "max_tokens": 24, "ignore_eos": True, "return_token_ids": True} | request | options
        headers = {"Content-Type": "application/json"}
        post = urllib.request.Request(f"{self.url}/v1/completions", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(post, timeout=120) as response:
            token_ids = json.load(response)["choices"][0]["token_ids"]
        assert len(token_ids) == 24
        return token_ids

    def count(self, series):
        with urllib.request.urlopen(f"{self.url}/metrics", timeout=120) as response:
            text = response.read().decode()
        name, _, label = series.rstrip("}").partition("{")
        return sum(map(float, re.findall(rf"^dspark:{name}\S*{label}\S* (\S+)$", text, re.MULTILINE)))

    @contextmanager
    def expect_increase(self, series):
        """Wait, after the block, until a counter is higher than before it."""
        before = self.count(series)
        yield
        wait_until(lambda: self.count(series) > before or time.sleep(0.3))

    def wait_for_drafts(self):
        with self.expect_increase(ACCEPTED):
            pass


@contextmanager
def under_load(verifier, pause_s):
    """Repeat each request in a thread of its own, and compare every answer with the one without drafts."""
    expected = [verifier.complete(request, dspark_speculate=False) for request in REQUESTS]
    assert verifier.count(ACCEPTED) == 0
    stop = threading.Event()

    def repeat(request, token_ids):
        answers = 0
        while not stop.wait(pause_s):
            assert verifier.complete(request) == token_ids
            answers += 1
        return answers

    with ThreadPoolExecutor(len(REQUESTS)) as pool:
        counts = pool.map(repeat, REQUESTS, expected)
        try:
            yield
        finally:
            stop.set()
            print(f"{sum(counts)} answers, all with the tokens of the target alone")


def inject_faults(verifier):
    """Take the proxy through each fault, check that it has taken effect, and wait for drafts after it."""
    verifier.wait_for_drafts()
    proxy = find_proxy(verifier.pid)
    assert has_loaded_ucx(proxy)

    with verifier.expect_increase(LATE):
        freeze(proxy)
    os.kill(proxy, signal.SIGCONT)
    verifier.wait_for_drafts()
    assert find_proxy(verifier.pid) == proxy
    print("frozen past a deadline and resumed: the same proxy brings drafts again")

    for fault, cause in ((signal.SIGKILL, "exited"), (signal.SIGSTOP, "hung")):
        proxy = find_proxy(verifier.pid)
        with verifier.expect_increase("worker_reconnects_total"):
            os.kill(proxy, fault)
        verifier.wait_for_drafts()
        assert process_state(proxy) is None
        assert verifier.count(f'worker_proxy_restarts_total{{cause="{cause}"}}') == 1
        print(verifier.started.wait_for(rf"(gets a new proxy .*pid {proxy}\).*)"))


def check_serving_through_proxy_faults(pair, address, secret_file, pause_s):
    """Start a verifier for the worker at `address`, and inject the faults under load. Clients pause for `pause_s`."""
    options = ["--target", str(pair.target), "--threads", "1", "--slots", "4", "--max-context", "256", "--port", "0"]
    options += ["--speculative-config", pair.speculative(), "--fixed-depth", "--no-copy", "--draft-deadline-ms", "500"]
    with child(
        "spark", "--worker", address, "--secret-file", str(secret_file), "--private-network", *options
    ) as started:
        verifier = Verifier(started)
        with under_load(verifier, pause_s):
            inject_faults(verifier)
        assert not has_loaded_ucx(verifier.pid)
        assert not any("Traceback" in line for line in started.lines)

        proxy = find_proxy(verifier.pid)
        assert secret_file.read_bytes() not in Path(f"/proc/{proxy}/cmdline").read_bytes()
        freeze(proxy)
        started.process.kill()
        wait_until(lambda: process_state(proxy) is None)


def write_secret(folder):
    secret_file = folder / "link.secret"
    secret_file.touch(0o600)
    secret_file.write_text("sixteen bytes or more")
    return secret_file
