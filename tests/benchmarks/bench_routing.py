"""What routing by load gains and costs. It needs root for its network namespace.

    python -m tests.benchmarks.bench_routing waits
    python -m tests.benchmarks.bench_routing ttft --before PYTHON
    python -m tests.benchmarks.bench_routing throughput --target MODEL --before PYTHON

`--before` is the Python of another installation of dspark, with all that its router needs.

`waits` and `ttft` are simulations: each release's router stands in front of its own replicas, whose passes only sleep.
`waits` times how long a request goes on waiting after a slot has become free for it. `ttft` sends requests of mixed
sizes at random times, and gives both routers the same ones, in shuffled order.

`throughput` runs `dspark serve --data-parallel-size 2` of both releases with a real model.
"""

import argparse
import asyncio
import json
import os
import random
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median, quantiles

import httpx

from dspark.app.router import control
from dspark.random_models.tiny_pair import write_target
from dspark_spark.requests.router_protocol import SECRET_VARIABLE
from tests.benchmarks import earlier_router, sleeping_replica
from tests.dspark.app.router.routers import free_port, private_network, router_command
from tests.support.processes import wait_until

NOW = "this checkout"
BEFORE = "the other installation"
PATIENCE_S = 600
LOAD = 0.85
STREAMS = 16
PROMPT_TOKENS = (32, 32, 32, 128, 128, 512)
ANSWER_TOKENS = (8, 8, 24, 24, 48, 160)
ENDLESS_TOKENS = 1900
GIVE_UP_S = 2.0
"""`waits` counts a request as stuck after this time."""
SETTLE_S = 0.3


@dataclass(frozen=True)
class Machine:
    """A simulated replica."""

    slots: int
    pass_s: float
    token_s: float


UNEQUAL = (Machine(4, 0.04, 4e-4), Machine(4, 0.03, 3e-4), Machine(8, 0.03, 2e-4), Machine(16, 0.025, 1e-4))
EQUAL = (Machine(4, 0.03, 1e-4),) * 2


class Testbed:
    """Starts servers, and ends them with its `stack`."""

    def __init__(self, folder, stack, before):
        self.folder = folder
        self.stack = stack
        self.before = before
        self.processes = []
        self.client = stack.enter_context(httpx.Client(trust_env=False))

    def start(self, command, **environment):
        environment |= {SECRET_VARIABLE: "benchmark", "XDG_STATE_HOME": str(self.folder), "HF_HUB_OFFLINE": "1"}
        words = [str(word) for word in command]
        process = subprocess.Popen(words, env=os.environ | environment, stdout=subprocess.DEVNULL)
        self.processes.append(process)
        self.stack.callback(process.wait)
        self.stack.callback(process.terminate)

    def await_ports(self, ports):
        def is_ready(port):
            for process in self.processes:
                assert process.poll() is None, f"this has ended: {' '.join(process.args)}"
            with suppress(httpx.TransportError):
                return self.client.get(f"http://127.0.0.1:{port}/ready").is_success

        assert wait_until(lambda: all(map(is_ready, ports)), PATIENCE_S)

    def start_cluster(self, machines, python=sys.executable):
        """Start a sleeping replica for each machine, and a router. Return its port, its folder and their ports."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        target = write_target(folder / "target", head_dim=32, max_position_embeddings=2048)
        ports = [8101 + len(self.processes) + number for number in range(len(machines))]
        for port, machine in zip(ports, machines, strict=True):
            command = [python, "-P", sleeping_replica.__file__, "serve", target, "--slots", machine.slots]
            speed = {sleeping_replica.SPEED_VARIABLE: f"{machine.pass_s} {machine.token_s}"}
            self.start([*command, *serving_options(port), "--threads", 1, "--join-listen", "off"], **speed)
        self.await_ports(ports)
        router_port = free_port()
        command_for = router_command if python == sys.executable else earlier_router.command_of(python)
        self.start(command_for(folder, router_port, [f"dspark://127.0.0.1:{port}" for port in ports]))
        self.await_ports([router_port])
        return router_port, folder, ports


def serving_options(port):
    return ["--port", port, "--max-context", 2048, "--num-speculative-tokens", 0, "--log-level", "error"]


class Stream:
    """A streamed completion of random tokens, which no cache has. It is read in the background."""

    def __init__(self, port, prompt_tokens, answer_tokens, choices=1):
        self.sent_at_s = time.monotonic()
        self.token_times_s = []
        self.has_begun = asyncio.Event()
        prompt = random.choices(range(32, 127), k=prompt_tokens)
        fields = {"prompt": prompt, "max_tokens": answer_tokens, "n": choices, "ignore_eos": True, "temperature": 1}
        self.task = asyncio.create_task(self._read(port, fields | {"stream": True, "return_token_ids": True}))

    @property
    def ttft_s(self):
        return self.token_times_s[0] - self.sent_at_s

    async def _read(self, port, fields):
        body = json.dumps(fields).encode()
        head = b"POST /v1/completions HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n"
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(head + b"content-length: %d\r\n\r\n%s" % (len(body), body))
            while not (line := await reader.readline()).startswith(b"data: [DONE]"):
                assert line, "a stream was cut"
                assert b'{"error"' not in line, line
                if line.startswith(b"data: "):
                    for choice in json.loads(line[6:])["choices"]:
                        self.token_times_s += [time.monotonic()] * len(choice.get("token_ids") or ())
                if self.token_times_s:
                    self.has_begun.set()
        finally:
            writer.close()


async def time_waits(port, folder, replica_ports):
    """Return, for three events, the time from a slot's becoming free until a waiting request's first token."""
    backends = [(backend_id, f"dspark://127.0.0.1:{one}") for backend_id, one in enumerate(replica_ports)]
    slots = EQUAL[0].slots
    streams = []

    def send(choices=1):
        streams.append(Stream(port, 8, ENDLESS_TOKENS, choices))
        return streams[-1]

    async def fill(count, choices=1):
        for _ in range(count):
            await asyncio.wait_for(send(choices).has_begun.wait(), PATIENCE_S)

    async def time_start(waiting, cause=lambda: None):
        """Time the start of all these requests from the call of `cause` on, and then end all streams."""
        began_s = time.monotonic()
        cause()
        with suppress(TimeoutError):
            await asyncio.wait_for(asyncio.gather(*(one.has_begun.wait() for one in waiting)), GIVE_UP_S)
        wait_s = time.monotonic() - began_s
        while streams:
            streams.pop().task.cancel()
        await asyncio.sleep(SETTLE_S)
        return wait_s

    async def send_and_settle():
        stream = send()
        await asyncio.sleep(SETTLE_S + random.random() / 5)  # not in step with the router's checks
        return stream

    waits_s = {"nothing: TTFT of an idle cluster": await time_start([send()])}
    await fill(2 * slots)
    waiting = await send_and_settle()
    random.choice(streams[:-1]).task.cancel()
    waits_s["a stream ends on a full cluster"] = await time_start([waiting])

    await fill(1, choices=slots)
    await asyncio.sleep(SETTLE_S)
    waits_s["one request's choices fill the other replica"] = await time_start([send() for _ in range(slots)])

    control.set_replicas(str(folder), backends[:1])
    await fill(slots)
    waiting = await send_and_settle()
    waits_s["a replica joins"] = await time_start([waiting], lambda: control.set_replicas(str(folder), backends))
    return waits_s


def waits(testbed, options):
    cluster = testbed.start_cluster(EQUAL)
    rounds = [asyncio.run(time_waits(*cluster)) for _ in range(options.rounds)]
    for event in rounds[0]:
        times_s = [one[event] for one in rounds]
        stuck_count = sum(time_s >= GIVE_UP_S for time_s in times_s)
        figures = f"median {median(times_s):.3f} s, longest {max(times_s):.3f} s, {stuck_count} of {len(times_s)}"
        print(f"{event}: {figures} stuck", flush=True)


async def measure_capacity(replica_ports, duration_s):
    """Return the requests a second that the replicas serve together, with all their slots always taken."""
    streams = []
    sizes = random.Random(0)

    async def keep_busy(port):
        while True:
            streams.append(Stream(port, sizes.choice(PROMPT_TOKENS), sizes.choice(ANSWER_TOKENS)))
            await streams[-1].task

    ports = [port for port, machine in zip(replica_ports, UNEQUAL, strict=True) for _ in range(machine.slots + 1)]
    clients = [asyncio.create_task(keep_busy(port)) for port in ports]
    await asyncio.sleep(duration_s / 5)  # at first, all read their prompts at once
    began_s = time.monotonic()
    await asyncio.sleep(duration_s)
    tokens = sum(time_s > began_s for stream in streams for time_s in stream.token_times_s)
    for client in clients:
        client.cancel()
    await asyncio.sleep(SETTLE_S)
    return max(1, tokens) / duration_s / mean(ANSWER_TOKENS)


async def send_arrivals(port, requests_per_s, duration_s, seed):
    """Send the Poisson arrivals of a seed, and return their TTFTs."""
    rng = random.Random(seed)
    streams = []
    began_s = time.monotonic()
    arrival_s = 0.0
    while arrival_s < duration_s or len(streams) < 2:  # percentiles need two
        await asyncio.sleep(began_s + arrival_s - time.monotonic())
        streams.append(Stream(port, rng.choice(PROMPT_TOKENS), rng.choice(ANSWER_TOKENS)))
        arrival_s += rng.expovariate(requests_per_s)
    await asyncio.gather(*(stream.task for stream in streams))
    return [stream.ttft_s for stream in streams]


def ttft(testbed, options):
    routers = {NOW: testbed.start_cluster(UNEQUAL), BEFORE: testbed.start_cluster(UNEQUAL, testbed.before)}
    capacity = asyncio.run(measure_capacity(routers[NOW][2], options.seconds * 0.6))
    asyncio.run(measure_capacity(routers[BEFORE][2], options.seconds * 0.1))  # its replicas touch their memory too
    times_s = {arm: [] for arm in routers}
    for seed in range(options.rounds):
        for arm in random.sample(list(routers), len(routers)):
            times_s[arm] += asyncio.run(send_arrivals(routers[arm][0], LOAD * capacity, options.seconds, seed))
    percentiles_s = {arm: quantiles(times, n=100, method="inclusive") for arm, times in times_s.items()}
    print(f"{len(times_s[NOW])} requests for each router, at {LOAD * capacity:.1f} a second")
    for percent in (50, 95, 99):
        now_s, before_s = (percentiles_s[arm][percent - 1] for arm in (NOW, BEFORE))
        print(f"percentile {percent} of TTFT: {now_s:.3f} s over {before_s:.3f} s is {now_s / before_s:.2f}")


async def time_streams(port):
    began_s = time.monotonic()
    await asyncio.gather(*(Stream(port, 24, 48).task for _ in range(STREAMS)))
    return time.monotonic() - began_s


def throughput(testbed, options):
    ports = {NOW: 8101, BEFORE: 8102}
    for arm, python in ((NOW, sys.executable), (BEFORE, testbed.before)):
        command = [python, "-P", "-m", "dspark.cli", "serve", options.target, "--data-parallel-size", 2, "--slots", 8]
        testbed.start([*command, *serving_options(ports[arm])])
        testbed.await_ports([ports[arm]])
    for port in ports.values():
        asyncio.run(time_streams(port))  # the replicas touch their memory
    ratios = []
    for _ in range(options.rounds):
        seconds = {arm: asyncio.run(time_streams(ports[arm])) for arm in random.sample(list(ports), len(ports))}
        ratios.append(seconds[BEFORE] / seconds[NOW])
    low, middle, high = quantiles(ratios)
    print(f"throughput at {STREAMS} streams over that before: {middle:.3f} (quartiles {low:.3f} and {high:.3f})")


def main():
    parts = {part.__name__: part for part in (waits, ttft, throughput)}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--before", metavar="PYTHON")
    parser.add_argument("--target", default="embedded", help="a model that is on this machine already")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=25, help="the length of a round of `ttft`")
    options = parser.parse_args()
    if options.before is None and options.part != "waits":
        parser.error("--before is needed")
    with private_network(), tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        parts[options.part](Testbed(Path(folder), stack, options.before), options)


if __name__ == "__main__":
    main()
