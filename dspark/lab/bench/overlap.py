"""`dspark bench overlap`: compare one request group with two, over links of different latency.

A relay process between the engine and one worker adds a delay to every round trip (`dspark.lab.relay`). For each delay
and concurrency, three arms alternate at temperature 0 (see `runner`): one group, two groups, and the engine's own
choice. Their texts must be the same, so that only the times differ.

The engine runs in this process, since no HTTP route sets the number of groups or reports the engine's choice.

The command fails if the texts differ. In the keys, `ARM` is `1_group`, `2_groups` or `auto`:

- `tok_s_ARM_{delay}ms_n{requests}`: the median tokens per second of all requests, prefill included
- `speedup_ARM_{delay}ms_n{requests}`: the median speed-up over one group
- `speedup_ARM_{delay}ms`: the same over all numbers of requests
- `speedup_range_...`: the lowest and the highest speed-up
- `groups_chosen_{delay}ms_n{requests}`: the number of groups that the engine chose
- `relay_adds_us`: what the relay costs at a delay of 0
"""

from __future__ import annotations

import queue
import socket
import statistics
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from dspark.errors import UserError
from dspark.lab.bench.cases import Case, Prompts
from dspark.lab.bench.peer_servers import Server
from dspark.lab.bench.record import Repetition, median, ratios, remarks
from dspark.lab.bench.runner import Arm, BenchRunner
from dspark.lab.bench.streamed_completions import Answer, Body, RequestFailed
from dspark.lab.relay import DelayedLink
from dspark.reports import tables
from dspark.training.held_out import SELF_WRITTEN
from dspark_spark.build import Spark
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR

LINK_TIMEOUT_S = 30.0
ARRANGEMENTS: dict[str, int | None] = {"1_group": 1, "2_groups": 2, "auto": None}
COLUMNS = ("added ms", "requests", "1 group", "2 groups", "auto", "2 : 1", "auto : 1", "chosen")
ECHOES = 200
WARM_UPS = 2
"""The number of unmeasured repetitions. The engine needs about twenty steps of each request to make its choice."""


@dataclass(frozen=True, slots=True)
class OverlapOptions:
    """The workload: each round-trip delay is measured at each concurrency, with answers of `max_tokens` tokens."""

    delays_ms: tuple[float, ...] = (0.0, 0.1, 1.0, 5.0, 20.0)
    concurrency: tuple[int, ...] = (4, 8)
    repetitions: int = 5
    max_tokens: int = 64


class _Engine(Server):
    """A server that submits requests directly to an engine in this process."""

    def __init__(self, spark: Spark) -> None:
        super().__init__("the engine")
        self._spark = spark

    def tokenize(self, question: str) -> list[int]:
        return self._spark.tokenizer.encode_chat([{"role": "user", "content": question}])

    def _answer(self, body: Body) -> Answer:
        params = SamplingParams(temperature=0.0, max_tokens=body["max_tokens"], ignore_eos=True)
        sink: queue.SimpleQueue[Delta] = queue.SimpleQueue()
        began = time.perf_counter()
        salt = body["cache_salt"]
        self._spark.engine.submit(GenerateRequest(salt, tuple(body["prompt"]), params, cache_salt=salt), sink.put)
        deltas = [sink.get()]
        first_s = time.perf_counter() - began
        while deltas[-1].finish_reason is None:
            deltas.append(sink.get())
        if deltas[-1].finish_reason in (FINISH_ERROR, FINISH_ABORT):
            raise RequestFailed(str(deltas[-1].error))
        ids = [token for delta in deltas for token in delta.token_ids]
        return Answer(first_s, time.perf_counter() - began, len(body["prompt"]), len(ids), 0, text=str(ids))


def run(
    build: Callable[[str], Spark], worker: str, options: OverlapOptions, log: Callable[[str], None]
) -> dict[str, object]:
    """Measure, and return the result, whose keys the module's docstring lists.

    `build` takes a worker's address, and returns a Spark that has not started. `worker` is the tcp:// address of a
    worker that is ready.
    """
    result: dict[str, object] = {}
    with BenchRunner(log) as runner:
        link = runner.enter_context(DelayedLink(worker))
        spark = build(link.endpoint)
        engine = spark.engine
        server = _Engine(spark)
        engine.start()
        runner.callback(engine.stop)
        if engine.link is not None and not engine.link.wait_up(LINK_TIMEOUT_S):
            raise UserError(f"the drafter worker did not come up in {LINK_TIMEOUT_S:.0f} s: {engine.link.last_error}")
        arms = [Arm(n, server, prepare=partial(setattr, engine.groups, "fixed", g)) for n, g in ARRANGEMENTS.items()]
        prompts = Prompts(server.tokenize, SELF_WRITTEN, options.max_tokens, ignore_eos=True)
        for delay in options.delays_ms:
            link.delay(delay)
            cells = {}
            for requests in options.concurrency:
                engine.groups.forget()
                case = Case(f"{delay:g}ms_n{requests}", requests)
                cells[case.name] = runner.measure(case, arms, prompts, WARM_UPS + options.repetitions)
                result[f"groups_chosen_{case.name}"] = engine.groups.preferred_groups(requests)
                if runner.record.differences:
                    raise UserError("\n".join(remarks(runner.record.shared_keys())))
            result |= figures(delay, cells)
    sizes = {"delays_ms": list(options.delays_ms), "concurrency": list(options.concurrency)}
    counts = {"repetitions": options.repetitions, "max_tokens": options.max_tokens}
    hop_us = round(relay_hop_us(), 1)
    return {"model": spark.model_name, **spark.facts, **sizes, **counts, "relay_adds_us": hop_us, **result}


def figures(delay_ms: float, cells: Mapping[str, Mapping[str, Sequence[Repetition]]]) -> dict[str, object]:
    """The keys of one delay, from the repetitions of each case and arrangement."""
    result: dict[str, object] = {}
    for name in ARRANGEMENTS:
        all_speedups = []
        for place, arms in cells.items():
            result[f"tok_s_{name}_{place}"] = median([repetition.rate for repetition in arms[name][WARM_UPS:]])
            if name != "1_group":
                speedups = ratios(arms[name], arms["1_group"], "rate")[WARM_UPS:]
                all_speedups += speedups
                result[f"speedup_{name}_{place}"] = median(speedups)
                result[f"speedup_range_{name}_{place}"] = [round(min(speedups), 3), round(max(speedups), 3)]
                result[f"speedup_{name}_{delay_ms:g}ms"] = median(all_speedups)
    return result


def relay_hop_us() -> float:
    """What the relay adds to a round trip at zero delay: median microseconds, against the same echo without it."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=_echo, args=(server, 2), daemon=True)
        thread.start()
        port = server.getsockname()[1]
        direct = _echo_us(port)
        with DelayedLink(f"tcp://127.0.0.1:{port}") as link:
            relayed = _echo_us(int(link.endpoint.rpartition(":")[2]))
        thread.join(LINK_TIMEOUT_S)
    return relayed - direct


def _echo(server: socket.socket, connections: int) -> None:
    for _ in range(connections):
        with server.accept()[0] as peer:
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := peer.recv(4096):
                peer.sendall(data)


def _echo_us(port: int) -> float:
    times = []
    with socket.create_connection(("127.0.0.1", port)) as end:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(ECHOES):
            started = time.perf_counter()
            end.sendall(bytes(512))
            received = 0
            while received < 512:
                received += len(end.recv(4096))
            times.append(time.perf_counter() - started)
    return statistics.median(times) * 1e6


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    keys = [*(f"tok_s_{name}" for name in ARRANGEMENTS), "speedup_2_groups", "speedup_auto", "groups_chosen"]
    places = [(f"{delay:g}", requests) for delay in result["delays_ms"] for requests in result["concurrency"]]
    rows = [[delay, n, *(result[f"{key}_{delay}ms_n{n}"] for key in keys)] for delay, n in places]
    return (
        "{model} ({dtype}, {device}), depth {num_speculative_tokens}, {repetitions} repetitions x {max_tokens} tokens, "
        "T = 0\nthe relay itself adds {relay_adds_us} us to a round trip\n\n"
    ).format(**result) + tables.as_columns([COLUMNS, *rows])
