"""Measures the memory of 1,024 waiting requests: `python -m tests.benchmarks.bench_waiting_memory [KIND ...]`.

Each kind gets a new server with the default limits, whose address space may grow by 2 GiB. A language model's only slot
is taken by an urgent request, so that all others wait. The run fails if a server's resident memory grows by more than
1 GiB, if a request gets any other error than 503 `server_busy`, or if a small request is not answered afterwards.
"""

import argparse
import http.client
import json
import resource
import select
import socket
import sys
from collections import Counter
from contextlib import ExitStack, closing

import psutil

from dspark import system
from tests.support.processes import until_ready, wait_until

MIB = 2**20
REQUESTS = 1022  # the default limit, less the urgent request and the small one
MAX_GROWTH_MIB = 1024
REFUSALS_TO_STOP = 40
LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
CROSS_ENCODER = "cross-encoder/ms-marco-MiniLM-L6-v2"
EMBEDDER = "sentence-transformers/all-MiniLM-L6-v2"
TEXT = "/v1/completions"
CHAT = "/v1/chat/completions"
HELLO = [{"role": "user", "content": "Hello"}]
KINDS = {
    "chats": (LANGUAGE_MODEL, CHAT, {"messages": [{"role": "user", "content": "Some word. " * 2000}]}),
    "prompts": (LANGUAGE_MODEL, TEXT, {"prompt": ["a"] * 2048, "max_tokens": 1}),
    "choices": (LANGUAGE_MODEL, TEXT, {"prompt": "word " * 2000, "n": 2048, "max_tokens": 1}),
    "ids": (LANGUAGE_MODEL, TEXT, {"prompt": [[1000] * 4000] * 200, "max_tokens": 1}),
    "objects": (LANGUAGE_MODEL, CHAT, {"messages": HELLO, "metadata": {"a": [{}] * 250_000}}),
    "judged": (LANGUAGE_MODEL, "/v1/rerank", {"query": "word " * 500, "documents": [""] * 2048}),
    "pairs": (CROSS_ENCODER, "/v1/rerank", {"query": "a " * 500, "documents": [""] * 2048}),
    "embeddings": (EMBEDDER, "/v1/embeddings", {"input": [[101, *[1000] * 250, 102]] * 2048}),
}
SMALL_REQUESTS = {
    LANGUAGE_MODEL: (TEXT, {"prompt": "a", "max_tokens": 1, "priority": -2}),
    CROSS_ENCODER: ("/v1/rerank", {"query": "a", "documents": ["b"]}),
    EMBEDDER: ("/v1/embeddings", {"input": "a"}),
}


def post(port, path, fields):
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=300)
    client.request("POST", path, json.dumps(fields, separators=(",", ":")), {"Content-Type": "application/json"})
    return client


def count_in_engine(port):
    with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=300)) as client:
        client.request("GET", "/ready")
        load = json.load(client.getresponse())["engine"]["load"]
    return load["running"] + load["waiting"]


def read_outcome(client):
    answer = client.getresponse()
    body = json.load(answer)
    return "answered" if answer.status == 200 else body["error"]["code"]


def send_until_refused(port, path, fields, connections):
    """Send the requests in groups, each once the engine's queue has stopped growing. Return their outcomes."""
    outcomes = Counter()
    waiting = []
    while outcomes.total() + len(waiting) < REQUESTS and outcomes["server_busy"] < REFUSALS_TO_STOP:
        for _ in range(min(32, REQUESTS - outcomes.total() - len(waiting))):
            waiting.append(connections.enter_context(closing(post(port, path, fields))))
        counts = [-1]
        wait_until(lambda seen=counts: seen.append(count_in_engine(port)) or seen[-1] == seen[-2], 600, 0.5)
        poller = select.poll()
        for client in waiting:
            poller.register(client.sock, select.POLLIN)
        ended = {descriptor for descriptor, _ in poller.poll(0)}
        for client in [client for client in waiting if client.sock.fileno() in ended]:
            waiting.remove(client)
            outcomes[read_outcome(client)] += 1
    return outcomes + Counter(waiting=len(waiting))


def read_peak_mib(pid):
    with open(f"/proc/{pid}/status") as status:
        return int(status.read().partition("VmHWM:")[2].split()[0]) // 1024


def measure(kind):
    """Print the kind's row, and return whether it keeps the bounds."""
    model, path, fields = KINDS[kind]
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [sys.executable, "-m", "dspark.cli", "serve", model, "--port", str(port), "--threads", "1"]
    if model == LANGUAGE_MODEL:
        command += ["--max-num-seqs", "1", "--num-speculative-tokens", "0", "--join-listen", "off"]
    server, _ = until_ready(command, "ready")
    with ExitStack() as cleanup:
        cleanup.enter_context(server)
        cleanup.callback(server.kill)
        if model == LANGUAGE_MODEL:
            urgent = {"prompt": "a", "n": 16, "max_tokens": 2000, "ignore_eos": True, "priority": -1}
            cleanup.enter_context(closing(post(port, TEXT, urgent)))
        read_outcome(post(port, *SMALL_REQUESTS[model]))
        idle = psutil.Process(server.pid).memory_info()
        resource.prlimit(server.pid, resource.RLIMIT_AS, (idle.vms + 2048 * MIB,) * 2)
        outcomes = send_until_refused(port, path, fields, cleanup)
        small_outcome = read_outcome(post(port, *SMALL_REQUESTS[model]))
        growth_mib = read_peak_mib(server.pid) - idle.rss // MIB
    print(f"{kind}: {growth_mib} MiB at the peak, {dict(outcomes)}, a small request is {small_outcome}", flush=True)
    is_clear = outcomes.keys() <= {"waiting", "answered", "server_busy"}
    return growth_mib <= MAX_GROWTH_MIB and is_clear and small_outcome == "answered"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", choices=KINDS, metavar="KIND", help=", ".join(KINDS))
    kinds = parser.parse_args().kinds or KINDS
    system.raise_max_open_files(4 * REQUESTS)
    verdicts = [measure(kind) for kind in kinds]
    if not all(verdicts):
        sys.exit(1)


if __name__ == "__main__":
    main()
