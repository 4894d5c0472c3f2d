"""Measures what the router saves and what it costs: `python -m tests.benchmarks.bench_router [PART ...]`.

Each part runs real processes behind the real router in private network namespaces, and prints its rows of the table.

- `losses` kills, freezes and cuts off replicas under load. It fails if a stream fails, is cut or is altered.
- `delay` times the first token with the router and without. With `--before`, it also times that installation's router.
- `capacity` sends streams of a mock replica through one router, and reads that process's CPU time.
- `cost` compares this router with that of `--before`, in front of one mock replica that answers at once.

The last three need an idle machine.
"""

import argparse
import asyncio
import os
import random
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import uvloop

from dspark import system
from dspark_proto.transports.secret_keys import tls_context
from dspark_spark.requests.router_protocol import END, JOURNAL_HEADER, TLS_ANSWER, format_entry
from tests.benchmarks import earlier_router
from tests.dspark.app.launcher.conftest import PATIENCE_S
from tests.dspark.app.router.real_replicas import RealReplicas
from tests.dspark.app.router.routers import SECRET, router_command
from tests.dspark.app.router.scenario import TOPICS, report, time_first_token, user_message
from tests.dspark.app.router.traffic import APIS, repeating, stream_chat
from tests.support.processes import wait_until

FAULTS = ("killed",) * 14 + ("frozen", "cut off") * 3
CLIENTS = 8
MIN_STREAMS = 1000
MAX_ATTEMPTS_PER_FAULT = 10
FROZEN_S = 16
"""The time until a frozen replica is killed. A supervisor takes 60 s, for which a request without headers waits."""
MOCK_TOKENS_PER_S = 20
MOCK_S = 10
MOCK_FRAME = b'data: {"id":"chatcmpl-%s","choices":[{"index":0,"delta":{"content":" word"}}]}\n\n' % (b"0" * 170)
COST_TOKENS = 16
COST_CLIENTS = 16
COST_BODY = b'{"model": "chat", "stream": true, "messages": [{"role": "user", "content": "Why is ice cold?"}]}'
COST_REPORT = b'{"engine":{"load":{"slots":8}}}'


def losses(cluster, options, rng):
    url, _ = cluster.start_router()
    chats = [[user_message(f"Write about {topic}.")] for topic in TOPICS]
    references = [(chat, stream_chat(cluster.client, url, APIS[0], chat, 24).text) for chat in chats]

    def send():
        chat, expected = rng.choice(references)
        outcome = stream_chat(cluster.client, url, rng.choice(APIS), chat, 24)
        outcome.is_wrong = outcome.text != expected
        return outcome

    pauses_s = {fault: [] for fault in FAULTS}
    with repeating([send] * CLIENTS) as outcomes:
        for fault in rng.sample(FAULTS, len(FAULTS)):
            number = 1 if fault == "cut off" else rng.randrange(2)
            fault_at = disturb_a_stream(cluster, number, fault, outcomes)
            for one in outcomes:
                if one.ended_at > fault_at and (one.is_wrong or not one.is_complete):
                    print(f"replica {number} was {fault} at {fault_at}: {one}", flush=True)
            pauses_s[fault].append(
                max(one.longest_pause_s for one in outcomes if one.sent_at < fault_at < one.ended_at)
            )
        wait_until(lambda: len(outcomes) >= MIN_STREAMS, 1800)
    bad = [one for one in outcomes if one.is_wrong or not one.is_complete]
    report(f"failed, cut or altered streams in {len(FAULTS)} faults", f"{len(bad)} of {len(outcomes)}")
    report("streams that moved", cluster.count_moves())
    for fault, values in pauses_s.items():
        summary = f"median {statistics.median(values):.2f}, at most {max(values):.2f}"
        report(f"the longest pause of a stream whose replica is {fault}, with its prefill, s", summary)
    assert bad == [], (cluster.folder / "router.log").read_text()


def await_new_streams(outcomes, since):
    """Wait until as many streams as there are clients have begun after this time, and have ended."""
    wait_until(lambda: sum(one.sent_at > since for one in outcomes) >= CLIENTS, PATIENCE_S)


def disturb_a_stream(cluster, number, fault, outcomes):
    """Repeat a fault until it has moved a stream, and return the time of that fault.

    The replica's streams are short, so all may have ended by the time that a fault takes effect.
    """
    cluster.await_both()
    for _ in range(MAX_ATTEMPTS_PER_FAULT):
        await_new_streams(outcomes, time.monotonic())
        earlier_moves = cluster.count_moves()
        fault_at = disturb(cluster, number, fault)
        await_new_streams(outcomes, fault_at)
        cluster.await_both()
        if cluster.count_moves() > earlier_moves:
            return fault_at
        print(f"replica {number} was {fault} without moving a stream, so that fault is repeated", flush=True)
    raise AssertionError(f"no stream has moved from a replica that was {fault}")


def disturb(cluster, number, fault):
    """Take a busy replica away, bring it back once it has no request any more, and return the time of the fault."""
    wait_until(lambda: cluster.read_backends()[number]["open_requests"], PATIENCE_S)
    fault_at = time.monotonic()
    if fault == "cut off":
        cluster.hosts.set_plugged(False)
        wait_until(lambda: not cluster.read_backends()[number]["open_requests"], PATIENCE_S)
        cluster.hosts.set_plugged(True)
        return fault_at
    if fault == "frozen":
        cluster.replicas[number].suspend()
        time.sleep(FROZEN_S)
    cluster.kill_replica(number)
    cluster.start_replica(number)
    return fault_at


def delay(cluster, options, rng):
    urls = {"no": cluster.urls[0], "this": cluster.start_router("single", cluster.routed_urls[:1])[0]}
    if options.before:
        command = earlier_router.command_of(options.before)
        urls["the other"] = cluster.start_router("before", cluster.routed_urls[:1], command)[0]
    rounds = [
        {arm: time_first_token(cluster.client, urls[arm]) for arm in rng.sample(list(urls), len(urls))}
        for _ in range(options.rounds)
    ]
    for arm in list(urls)[1:]:
        low, median, high = statistics.quantiles(1000 * (seconds[arm] - seconds["no"]) for seconds in rounds)
        report(f"TTFT that {arm} router adds, ms", f"{median:.2f} (quartiles {low:.2f} and {high:.2f})")


async def answer_as_mock(tls, reader, writer):
    with suppress(OSError, asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(TLS_ANSWER)
        await writer.start_tls(tls)
        while (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
            writer.write(b'HTTP/1.1 200 OK\r\ncontent-length: 13\r\n\r\n{"engine":{}}')
        head = b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-type: text/event-stream\r\n%s: 1\r\n" % JOURNAL_HEADER
        writer.write(head + b"transfer-encoding: chunked\r\n\r\n")
        began = time.monotonic()
        record = MOCK_FRAME + format_entry(b'[0," word",[1234],[false]]')
        for count in range(MOCK_S * MOCK_TOKENS_PER_S):
            await asyncio.sleep(began + count / MOCK_TOKENS_PER_S - time.monotonic())
            writer.write(b"%x\r\n%s\r\n" % (len(record), record))
        writer.write(b"%x\r\n%s\r\n0\r\n\r\n" % (len(format_entry(END)), format_entry(END)))
        await reader.read()
    writer.close()


async def read_mock_stream(port, delay_s):
    """Return the seconds by which a stream has ended late."""
    await asyncio.sleep(delay_s)
    began = time.monotonic()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    body = b'{"stream": true}'
    writer.write(b"POST /v1/completions HTTP/1.0\r\ncontent-type: application/json\r\n")
    writer.write(b"content-length: %d\r\n\r\n%s" % (len(body), body))
    assert (await reader.read()).count(MOCK_FRAME) == MOCK_S * MOCK_TOKENS_PER_S
    writer.close()
    return time.monotonic() - began - MOCK_S


def capacity(cluster, options, rng):
    answer = partial(answer_as_mock, tls_context(SECRET.encode(), "tls router", is_server=True))

    def command(*arguments):
        return router_command(*arguments, f"--max-requests={options.mock_streams}")

    async def run():
        async with await asyncio.start_server(answer, "127.0.0.1", 8001, backlog=4096):
            url, router = await asyncio.to_thread(cluster.start_router, "mock", ["dspark://127.0.0.1:8001"], command)
            cpu_s = -sum(router.cpu_times()[:2])
            streams = [read_mock_stream(urlsplit(url).port, 2 * rng.random()) for _ in range(options.mock_streams)]
            late_s = max(await asyncio.gather(*streams))
            cpu_s += sum(router.cpu_times()[:2])
            router.kill()  # the mock waits for its connections to close
            return late_s, cpu_s

    system.raise_max_open_files(8 * options.mock_streams)
    late_s, cpu_s = uvloop.run(run())
    figures = f"{cpu_s / MOCK_S:.0%} of a core; the last ended {late_s:.2f} s late"
    report(f"{options.mock_streams} streams of {MOCK_TOKENS_PER_S} tokens/s through one router", figures)


async def answer_at_once(tls, reader, writer):
    """Answer each POST with a whole stream, and keep the connection as a replica does."""
    records = [MOCK_FRAME + format_entry(b'[0," word",[1234],[false]]')] * COST_TOKENS + [format_entry(END)]
    head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n%s: 1\r\n" % JOURNAL_HEADER
    with suppress(OSError, asyncio.IncompleteReadError):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(TLS_ANSWER)
        await writer.start_tls(tls)
        while True:
            if (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
                writer.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n%s" % (len(COST_REPORT), COST_REPORT))
                continue
            await reader.readexactly(len(COST_BODY))
            writer.write(head + b"transfer-encoding: chunked\r\n\r\n")
            for record in records:
                writer.write(b"%x\r\n%s\r\n" % (len(record), record))
            writer.write(b"0\r\n\r\n")
    writer.close()


async def time_first_frames(port, count):
    """Send requests one after another on one connection, and return the seconds until the first frame of each."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    head = b"POST /v1/chat/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
    waits_s = []
    for _ in range(count):
        began_s = time.perf_counter()
        writer.write(head + b"content-length: %d\r\n\r\n%s" % (len(COST_BODY), COST_BODY))
        await reader.readuntil(MOCK_FRAME)
        waits_s.append(time.perf_counter() - began_s)
        assert (await reader.readuntil(b"\r\n0\r\n\r\n")).count(MOCK_FRAME) == COST_TOKENS - 1
    writer.close()
    return waits_s


def cost(cluster, options, rng):
    answer = partial(answer_at_once, tls_context(SECRET.encode(), "tls router", is_server=True))
    commands = {"this": router_command, "before": earlier_router.command_of(options.before or sys.executable)}

    async def measure(port):
        ttft_s = statistics.median(await time_first_frames(port, 30))
        began_s = time.perf_counter()
        await asyncio.gather(*(time_first_frames(port, 10) for _ in range(COST_CLIENTS)))
        return ttft_s, 10 * COST_CLIENTS / (time.perf_counter() - began_s)

    async def run():
        async with await asyncio.start_server(answer, "127.0.0.1", 8001):
            ports, routers = {}, []
            for arm, command in commands.items():
                url, router = await asyncio.to_thread(cluster.start_router, arm, ["dspark://127.0.0.1:8001"], command)
                ports[arm] = urlsplit(url).port
                routers.append(router)
            try:
                return [
                    {arm: await measure(ports[arm]) for arm in rng.sample(list(ports), 2)}
                    for _ in range(options.rounds)
                ]
            finally:
                for router in routers:
                    router.kill()  # the mock waits for its connections to close

    rounds = uvloop.run(run())
    for index, (figure, scale) in enumerate([("TTFT through the router, ms", 1000), ("streams per second", 1)]):
        now, before = (scale * statistics.median(one[arm][index] for one in rounds) for arm in commands)
        low, median, high = statistics.quantiles(one["this"][index] / one["before"][index] for one in rounds)
        report(figure, f"{now:.2f} against {before:.2f}; ratio {median:.3f} (quartiles {low:.3f} and {high:.3f})")


def main():
    parts = {part.__name__: part for part in (losses, delay, capacity, cost)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(parts), metavar="PART")
    parser.add_argument("--target", default="embedded", help="a model that is on this machine already")
    parser.add_argument("--before", metavar="PYTHON", help="the Python of another installation of dspark")
    parser.add_argument("--rounds", type=int, default=200)
    parser.add_argument("--mock-streams", type=int, default=1000)
    options = parser.parse_args()
    if unknown := set(options.parts) - set(parts):
        parser.error(f"no part is named {unknown.pop()}")
    os.environ["HF_HUB_OFFLINE"] = "1"
    for name in options.parts:
        with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
            arguments = [options.target, "--drafter", "ngram", "--slots", "16", "--max-context", "1024"]
            parts[name](RealReplicas(Path(folder), stack, arguments), options, random.Random(0))


if __name__ == "__main__":
    main()
