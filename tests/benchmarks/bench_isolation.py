"""Measures what one request can cost the others. It needs Linux, and an idle machine.

    python -m tests.benchmarks.bench_isolation [--program OTHER/bin/dspark] [--template FILE] [--verbose]

The model is tiny, so the figures are those of the endpoint.

- **Bursts.** Endless streams fill the slots while all others are opened.
- **The event loop's hold** is the slowest answer of /health, which is asked without a pause while one body is served.
  The bodies are those of `tests/support/hostile_bodies.py`, for every POST route.
- **Memory** is the peak of the server during a refused body, above what it had before the first such body. What the
  allocator has kept from earlier bodies therefore counts too. The processes that render chats are reported apart.
- **A stream's rate** is that beside the rendering of long histories, as a share of the rates before and after it.
"""

import argparse
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path

import psutil

from dspark import system
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from tests.support import hostile_bodies
from tests.support.hostile_bodies import Client

BURSTS = (300, 1000)
WINDOW_S = 3.0
STREAM_TOKENS = 500
HISTORY_MESSAGES = 800
MAX_BODIES_PER_ROUTE = None


def read_mib(pid, key):
    return int(Path(f"/proc/{pid}/status").read_text("ascii").split(f"{key}:")[1].split()[0]) / 1024


def ask_beside_probes(client, path, body):
    """Return the body's status, and the longest wait for /health meanwhile."""
    waits_s = [0.0]
    is_done = threading.Event()

    def probe():
        with closing(client.connect()) as connection:
            while not is_done.wait(0.002):
                started_s = time.perf_counter()
                connection.request("GET", "/health")
                connection.getresponse().read()
                waits_s.append(time.perf_counter() - started_s)

    prober = threading.Thread(target=probe)
    prober.start()
    try:
        status, _ = client.ask(path, body.data, body.encoding)
    finally:
        is_done.set()
        prober.join()
    return status, max(waits_s)


def measure_bodies(client, process, is_verbose):
    routes = client.list_post_routes()
    for route in routes:
        client.ask(route.path, route.example)  # this builds its validator
    idle_mib = read_mib(process.pid, "VmRSS")
    holds, growths, children_mib = [], [], 0.0
    for route in routes:
        bodies = chain(route.list_generic_bodies(), route.list_field_bodies(), route.list_chat_bodies())
        for body in list(bodies)[:MAX_BODIES_PER_ROUTE]:
            Path(f"/proc/{process.pid}/clear_refs").write_text("5", "ascii")  # this resets the peak
            status, hold_s = ask_beside_probes(client, route.path, body)
            growth_mib = read_mib(process.pid, "VmHWM") - idle_mib
            name = f"{route.path}, {body.name}"
            holds.append((hold_s, name))
            if status >= 400:
                growths.append((growth_mib, name))
            with suppress(OSError, IndexError):  # a child has just ended
                children_mib = max(children_mib, sum(read_mib(one.pid, "VmHWM") for one in process.children()))
            if is_verbose:
                print(f"{status} {hold_s:6.3f} s {growth_mib:4.0f} MiB  {name}", flush=True)
    print("The longest hold of the event loop by {} bodies: {:.3f} s ({})".format(len(holds), *max(holds)))
    print("The most memory for {} refused bodies: {:.0f} MiB ({})".format(len(growths), *max(growths)))
    print(f"The most memory of the children that were kept: {children_mib:.0f} MiB")


def measure_stream_rate(client):
    history = {"messages": hostile_bodies.long_history(HISTORY_MESSAGES)}

    request = hostile_bodies.ENDLESS | {"stream": True, "max_tokens": STREAM_TOKENS}

    def count_tokens_per_s():
        started_s, token_count = time.perf_counter(), 0
        while time.perf_counter() - started_s < WINDOW_S:
            assert client.ask("/v1/completions", request)[1].endswith(b"[DONE]\n\n")
            token_count += STREAM_TOKENS
        return token_count / (time.perf_counter() - started_s)

    def render_until_done():
        while not is_done.is_set():
            assert client.ask("/tokenize", history)[0] == 200

    count_tokens_per_s()
    before = count_tokens_per_s()
    is_done = threading.Event()
    with ThreadPoolExecutor(1) as thread:
        rendering = thread.submit(render_until_done)
        try:
            beside = count_tokens_per_s()
        finally:
            is_done.set()
        rendering.result()
    after = count_tokens_per_s()
    share = 200 * beside / (before + after)
    print(f"A stream beside a long rendering keeps {share:.0f} % ({before:.0f}, {beside:.0f}, {after:.0f} tokens/s)")


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--program", type=Path, help="the dspark command of another installation")
    parser.add_argument("--template", help="a chat template's file, in place of a quadratic one like Gemma 4's")
    parser.add_argument("--verbose", action="store_true", help="print the figures of each body")
    options = parser.parse_args()
    system.raise_max_open_files(4 * max(BURSTS))
    with tempfile.TemporaryDirectory() as folder:
        target = str(hostile_bodies.write_model(Path(folder)))
        arguments = ["--num-speculative-tokens", "0", "--threads", "1"]
        arguments += ["--chat-template-file", options.template] if options.template else []
        capacity = ComparedCapacity(slots=8, context=hostile_bodies.CONTEXT)
        server = DsparkServer("dspark", target, "{}", capacity, arguments, options.program)
        try:
            server.start()
            server.wait_until_idle()
            client = Client(server.url)
            (process,) = (one for one in psutil.Process().children() if target in one.cmdline())
            measure_stream_rate(client)
            measure_bodies(client, process, options.verbose)
            for count in BURSTS:
                print(f"Of {count} streams at once, {hostile_bodies.count_finished_streams(client, count)} finish")
        finally:
            server.stop()


if __name__ == "__main__":
    main()
