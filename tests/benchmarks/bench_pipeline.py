"""Measures pipeline stages in network namespaces, through `dspark serve` and HTTP. It needs root and two cores.

    python -m tests.benchmarks.bench_pipeline real TARGET [--servers NAME...] [--rows NAME...] [-- OPTIONS OF SERVE]
    python -m tests.benchmarks.bench_pipeline sleeping [--plot FILE]
    python -m tests.benchmarks.bench_pipeline waiting
    python -m tests.benchmarks.bench_pipeline large TARGET
    python -m tests.benchmarks.bench_pipeline encryption [--layouts NAME...] [--row-seconds S]

`real` compares a server and a `dspark join --compute`, on one core each, with a server on one core. A second such
server is the control. Each repetition asks all of them the same, in shuffled order. The texts of the stages and of the
control must equal those of the server alone. The server `other` has the stages of another installation, such as an
earlier release.

`sleeping` is a simulation of more machines than there are cores: see `sleeping_stage`. All other stages share the
host's cable, as they would behind a switch.

`waiting` measures how long a short request and a cancellation wait behind a long prompt, on such sleeping stages and on
one sleeping machine. They arrive at evenly spread moments.

`large` serves a model on four machines that each have too little memory for it, and reports what they took.

`encryption` compares links that the secret encrypts with links in the clear, for the default model: to a remote worker,
between two stages, and between two ranks. Each machine has one core, and the cable has no limit, which hides no cost.
The two servers of a row take turns for `--row-seconds`. A worker drafts in every round, and ranks have no drafter.

The requests of `real` are greedy, and its chats are timed with their prompts cached.
"""

import argparse
import json
import os
import re
import secrets
import socket
import sys
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from random import Random
from statistics import harmonic_mean, mean, median
from typing import NamedTuple

import httpx

from dspark.bench.processes import RestartableProcess, process_tree
from dspark.hub import hub
from dspark.models.files.gguf_source import find_block
from dspark.process.output.tables import as_columns
from dspark.startup.settings.common import DEFAULT_TARGET
from dspark.targets.source import open_target
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.monitoring import pool_view
from tests.benchmarks import sleeping_stage
from tests.e2e.household import Household
from tests.lab.chaos.joined_cluster import pair_stores
from tests.lab.two_hosts import Cable, TwoHosts
from tests.support.process_status import rss_kib
from tests.support.processes import wait_until

LINK = Cable(1000, 1)
SLOW_LINK = Cable(100, 10)
TIMEOUT_S = 1800
START_TIMEOUT_S = 60
FIRST_MASTER_PORT = 29500
STATUS_DELAY_S = 0.5
SHORT_PROMPT_TOKENS = 16
DSPARK = (sys.executable, "-m", "dspark.cli")
TASKS = (
    "Explain how {} works.",
    "Write a short story in which {} matters.",
    "List five facts about {}.",
    "Describe {} to a child.",
    "What is often misunderstood about {}?",
    "Write a quiz about {}.",
)
TOPICS = (
    "a rainbow",
    "a compiler",
    "inflation",
    "a vaccine",
    "a jet engine",
    "the tide",
    "a library",
    "yeast",
    "a glacier",
    "a battery",
    "an election",
    "a violin",
    "a bridge",
    "sleep",
    "a telescope",
    "a beehive",
    "a mortgage",
    "a volcano",
)
QUESTIONS = [task.format(topic) for task in TASKS for topic in TOPICS]


@dataclass
class Server:
    """A running server, and the process of each of its nodes."""

    url: str
    nodes: list[RestartableProcess]

    def post(self, path, **body):
        response = httpx.post(self.url + path, json={"temperature": 0, **body}, timeout=TIMEOUT_S, trust_env=False)
        return response.raise_for_status().json()

    def is_idle(self):
        metrics = httpx.get(f"{self.url}/metrics", timeout=TIMEOUT_S, trust_env=False).text
        return not float(re.search(r"^dspark:num_requests_running\S* (\S+)", metrics, re.MULTILINE)[1])

    def read_facts(self):
        return httpx.get(f"{self.url}/ready", timeout=TIMEOUT_S, trust_env=False).json()["engine"]

    def describe_stages(self):
        return ", ".join(f"{stage.layers} busy {stage.busy}" for stage in pool_view.stage_views(self.read_facts()))

    def read_announced_gain(self, kind):
        time.sleep(STATUS_DELAY_S)
        return self.read_facts()["compute"][0][f"{kind}_gain"]

    def measure_memory_gb(self):
        """Return the resident memory of each node, with its drafter."""
        return [sum(map(rss_kib, process_tree(node.pid))) * 1024 / 1e9 for node in self.nodes]


class Testbed:
    """Two machines on which servers run until `stack` closes. The calling thread moves to the first."""

    def __init__(self, stack):
        self.stack = stack
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.hosts = TwoHosts(stack)
        self.hosts.set_cable(LINK)
        stack.enter_context(self.hosts.first.enter())
        self._secret_file = self.folder / "secret"
        self._secret_file.touch(0o600)
        self._secret_file.write_text(secrets.token_hex(32))
        self._process_count = 0
        self._port = FIRST_MASTER_PORT

    def start(self, machine, words, *, core=None, ready="ready: ", **environment):
        """Start a process on a machine, and stop it at the end."""
        self._process_count += 1
        pinning = [] if core is None else ["taskset", "--cpu-list", core]
        log = self.folder / f"{self._process_count}.log"
        environment |= {"XDG_STATE_HOME": str(self.folder), "HF_HUB_OFFLINE": "1"}
        child = RestartableProcess(
            log.stem, [str(word) for word in (*pinning, *words)], ready, log, environment=environment
        )
        self.stack.callback(child.stop)
        with machine.enter():
            child.start()
        return child

    def serve_nodes(self, stage_count, options, *, module="dspark.cli", core=None, **environment):
        """Start a server whose host is on the first machine, and whose other stages are nodes on the second."""
        command = [sys.executable, "-m", module, "serve", "--threads", "1", "--port", "0", *options]
        if stage_count > 1:
            command += ["--pipeline-parallel-size", stage_count, "--nnodes", stage_count]
            command += ["--master-addr", self.hosts.first.address, "--secret-file", self._secret_file]
            command += ["--master-port", self._take_port(), "--join-deadline-s", TIMEOUT_S]
        others = [
            self.start(self.hosts.second, [*command, "--node-rank", rank], **environment)
            for rank in range(1, stage_count)
        ]
        host = self.start(self.hosts.first, command, core=core, **environment)  # it stops first, so no stage is lost
        return Server(host.wait_ready(TIMEOUT_S).split()[0], [host, *others])

    def serve_with_secret(self, layout, options, cores):
        """Start the default model with a worker, a second stage or a second rank on the second machine."""
        common = ["--threads", 1, "--slots", 16, "--max-context", 1024, "--secret-file", self._secret_file, *options]
        serve = [*DSPARK, "serve", "--port", 0, "--join-listen", "off", "--prefix-cache-gib", 0, *common]
        if layout in ("stages", "ranks"):
            serve += ["--nnodes", 2, "--master-addr", self.hosts.first.address, "--master-port", self._take_port()]
            serve += ["--spec-method", "dspark", "--num-speculative-tokens", 0]
            serve += ["--pipeline-parallel-size", 2] if layout == "stages" else []
            other = self.start(self.hosts.second, [*serve, "--node-rank", 1], core=cores[1])
            host = self.start(self.hosts.first, serve, core=cores[0])
            return Server(host.wait_ready(START_TIMEOUT_S).split()[0], [host, other])

        address = f"{self.hosts.second.address}:{self._take_port()}"
        serve += ["--workers", 0, "--worker", address, "--fixed-depth", "--draft-deadline-ms", 60_000]
        if layout == "dense":
            serve += ["--speculative-config", '{"method": "dspark", "draft_support": "dense"}']
        target = DEFAULT_TARGET if hub.is_cached(DEFAULT_TARGET) else "embedded"  # as `serve` chooses offline
        worker_words = [*DSPARK, "worker", "--target", target, "--listen", address, *common]
        worker = self.start(self.hosts.second, worker_words, core=cores[1], ready="worker ready ")
        worker.wait_ready(START_TIMEOUT_S)
        host = self.start(self.hosts.first, serve, core=cores[0])
        server = Server(host.wait_ready(START_TIMEOUT_S).split()[0], [host, worker])
        wait_until(lambda: server.read_facts()["workers"][0]["state"] == "up", START_TIMEOUT_S, 0.5)
        return server

    def serve_paired(self, layout, options, cores, program=DSPARK):
        """Start a server and a paired machine, and wait until that computes."""
        address = f"{self.hosts.first.address}:{self._take_port()}"
        folder = self.folder / f"paired-{self._port}"
        host_store, guest_store = pair_stores(folder, allowed=["compute"])
        serve = [*program, "serve", "--threads=1", "--port=0", "--join-listen", address, "--compute", layout, *options]
        host = self.start(self.hosts.first, serve, core=cores[0], DSPARK_PAIRINGS=str(host_store.folder))
        server = Server(host.wait_ready(TIMEOUT_S).split()[0], [host])
        environment = {"DSPARK_PAIRINGS": str(guest_store.folder), "HF_ASSETS_CACHE": str(folder)}
        join = [*program, "join", address, "--compute", "--threads=1"]
        server.nodes.append(self.start(self.hosts.second, join, core=cores[1], **environment))

        def is_computing():
            return any(status["state"] == "computing" for status in server.read_facts().get("compute", ()))

        wait_until(is_computing, TIMEOUT_S, interval_s=1)
        print(server.read_facts()["compute"][0]["note"], flush=True)
        return server

    def serve_llama(self, options, cores):
        """Start llama-server with half of the layers on an RPC server, both with huge pages."""
        environment = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
        rpc_port = self._take_port()
        rpc_address = self.hosts.second.address
        rpc_words = [options.rpc_server, "--host", rpc_address, "--port", rpc_port, "--threads", 1]
        rpc_server = self.start(self.hosts.second, rpc_words, core=cores[1], **environment)
        wait_until(lambda: is_listening(rpc_address, rpc_port), TIMEOUT_S)
        port = self._take_port()
        offloaded_layers = open_target(options.target).config.layers // 2 + 1  # the LM head counts as one
        words = [options.llama_server, "--model", options.target, "--rpc", f"{rpc_address}:{rpc_port}", "--port", port]
        words += ["--n-gpu-layers", offloaded_layers, "--fit", "off", "--threads", 1, "--parallel", 1]
        words += ["--ctx-size", options.prompt_tokens + 512]
        host = self.start(self.hosts.first, words, core=cores[0], **environment)
        url = f"http://127.0.0.1:{port}"
        wait_until(lambda: is_listening("127.0.0.1", port) and httpx.get(f"{url}/health").is_success, TIMEOUT_S, 1)
        return Server(url, [host, rpc_server])

    def _take_port(self):
        self._port += 10
        return self._port


def is_listening(address, port):
    with socket.socket() as probe:
        return not probe.connect_ex((address, port))


def time_prefill(server, token_count):
    """Return the tokens per second of a prompt that is not cached, and the token that follows it."""
    prompt = Random(0).choices(range(32, 127), k=token_count)
    started_s = time.perf_counter()
    answer = server.post(
        "/v1/completions", prompt=prompt, max_tokens=1, cache_salt=secrets.token_hex(8), cache_prompt=False
    )
    return token_count / (time.perf_counter() - started_s), answer["choices"][0]["text"]


def time_chats(server, questions, max_tokens, **sampling):
    """Return the tokens per second of chats that run at the same time and have cached prompts, and their texts."""

    def ask(question, token_count=max_tokens):
        messages = [{"role": "user", "content": question}]
        return server.post(
            "/v1/chat/completions", messages=messages, max_tokens=token_count, ignore_eos=True, **sampling
        )

    for question in questions:
        ask(question, token_count=1)
    started_s = time.perf_counter()
    with ThreadPoolExecutor(len(questions)) as pool:
        answers = list(pool.map(ask, questions))
    duration_s = time.perf_counter() - started_s
    token_count = sum(answer["usage"]["completion_tokens"] for answer in answers)
    return token_count / duration_s, json.dumps([answer["choices"][0]["message"] for answer in answers])


class Row(NamedTuple):
    """A workload. It is a prefill if it has no `streams`. The server announces a gain only for some."""

    cable: Cable
    streams: int = 0
    announced: str | None = None


SERVERS = ("alone", "control", "stages", "ranks", "llama.cpp", "other")
ROWS = {
    "chat": Row(LINK, 1, announced="chat"),
    "prefill": Row(LINK, announced="prefill"),
    "chat-slow": Row(SLOW_LINK, 1),
    "prefill-slow": Row(SLOW_LINK, announced="prefill"),
    "4-streams": Row(LINK, 4),
    "16-streams": Row(LINK, 16),
}
"""The rows in their order. An announced gain covers all earlier rows of its kind too."""


def count_repetitions(row, options):
    """Return how often a row is measured."""
    return options.chats if row.streams == 1 else options.repetitions


def choose_questions(options):
    """Return a question for the warm-up and for each stream. None repeats, or a drafter could know its answer."""
    rows = [row for name, row in ROWS.items() if name in options.rows]
    question_count = 1 + sum(row.streams * count_repetitions(row, options) for row in rows)
    if question_count > len(QUESTIONS):
        sys.exit(f"this needs {question_count} of {len(QUESTIONS)} questions: give fewer --rows or --repetitions")
    return Random(0).sample(QUESTIONS, len(QUESTIONS))[:question_count]


def measure_row(name, servers, questions, options):
    """Return each server's tokens per second in each repetition."""
    row = ROWS[name]
    speeds = defaultdict(list)
    for repetition in range(count_repetitions(row, options)):
        asked = [next(questions) for _ in range(row.streams)]
        texts = {}
        for arm in Random(f"{name} {repetition}").sample(list(servers), len(servers)):
            if row.streams:
                max_tokens = options.chat_tokens if row.streams == 1 else options.stream_tokens
                speed, texts[arm] = time_chats(servers[arm], asked, max_tokens)
            else:
                speed, texts[arm] = time_prefill(servers[arm], options.prompt_tokens)
            speeds[arm].append(speed)
        if len({text for arm, text in texts.items() if arm not in ("ranks", "llama.cpp", "other")}) > 1:
            sys.exit(f"{name}: the servers' texts differ: {texts}")
    return speeds


def run_real(testbed, options):
    questions = iter(choose_questions(options))
    cores = sorted(os.sched_getaffinity(0))[:2]
    words = ["--target", options.target, "--slots", 16, "--max-context", options.prompt_tokens + 512]
    words += ["--prefix-cache-gib", 0, *options.serve_options]
    servers = {}
    for name in options.servers:
        if name == "llama.cpp":
            servers[name] = testbed.serve_llama(options, cores)
        elif name == "other":
            servers[name] = testbed.serve_paired("stages", words, cores, program=[options.other_dspark])
        elif name in ("stages", "ranks"):
            servers[name] = testbed.serve_paired(name, words, cores)
        else:
            servers[name] = testbed.serve_nodes(1, words, core=cores[0])
    base = next(iter(servers))
    warm_up = [next(questions)]
    for server in servers.values():  # the depth planners learn their times
        time_chats(server, warm_up, options.chat_tokens)
    base_gb = sum(servers[base].measure_memory_gb())
    host_gb, guest_gb = servers["stages"].measure_memory_gb()
    print(f"memory: {base} {base_gb:.2f} GB; host {host_gb / base_gb:.2f} and guest {guest_gb / base_gb:.2f} of that")

    table = [["row", "link", f"{base}, tokens/s", "server", "ratio", "announced", "layers"]]
    for name, row in ROWS.items():
        if name not in options.rows:
            continue
        testbed.hosts.set_cable(row.cable)
        arms = [arm for arm in servers if arm != "ranks" or (row.announced and row.cable == LINK)]
        speeds = measure_row(name, {arm: servers[arm] for arm in arms}, questions, options)
        for arm in arms[1:]:
            is_paired = arm in ("stages", "ranks")
            announced = servers[arm].read_announced_gain(row.announced) if is_paired and row.announced else "-"
            ratio = summarize_ratios(speeds[arm], speeds[base])
            base_speed = f"{harmonic_mean(speeds[base]):.1f}"
            layers = servers[arm].describe_stages() if is_paired else ""
            table.append([name, str(row.cable), base_speed, arm, ratio, str(announced), layers])
            print("  ".join(table[-1]), file=sys.stderr, flush=True)
    print(as_columns(table, str.ljust))


ENCRYPTION_ROWS = {
    "worker": {
        "chat, remote worker": lambda server, asked: time_chats(server, asked[:1], 48),
        "16 streams, remote worker": lambda server, asked: time_chats(server, asked, 12),
    },
    # Only a sampled request without a seed gets the draft distributions.
    "dense": {"chat, dense replies": lambda server, asked: time_chats(server, asked[:1], 48, temperature=0.7)},
    "stages": {"prefill, two stages": lambda server, _asked: time_prefill(server, 768)},
    "ranks": {"chat, two ranks": lambda server, asked: time_chats(server, asked[:1], 32)},
}
"""The workloads of each layout, as functions of a server and 16 questions."""


def run_encryption(testbed, options):
    cores = sorted(os.sched_getaffinity(0))[:2]
    testbed.hosts.set_cable(Cable())
    table = [["row", "clear, tokens/s", "encrypted over clear", "repetitions"]]
    for layout in options.layouts:
        clear = testbed.serve_with_secret(layout, ["--private-network"], cores)
        encrypted = testbed.serve_with_secret(layout, [], cores)
        print(f"{layout}: {httpx.get(clear.url + '/v1/models', trust_env=False).json()['data'][0]['id']}", flush=True)
        for server in (clear, encrypted):
            time_chats(server, QUESTIONS[:1], 8)
        for name, measure in ENCRYPTION_ROWS[layout].items():
            clear_speeds, encrypted_speeds = [], []
            turns = [(clear, clear_speeds), (encrypted, encrypted_speeds)]
            until_s = time.monotonic() + options.row_seconds
            while not clear_speeds or time.monotonic() < until_s:
                asked = Random(f"{name} {len(clear_speeds)}").sample(QUESTIONS, 16)
                turns.reverse()
                for server, speeds in turns:
                    speeds.append(measure(server, asked)[0])
            ratio = summarize_ratios(encrypted_speeds, clear_speeds, digits=3)
            table.append([name, f"{harmonic_mean(clear_speeds):.1f}", ratio, str(len(clear_speeds))])
            print("  ".join(table[-1]), file=sys.stderr, flush=True)
        for node in (*clear.nodes, *encrypted.nodes):
            node.stop()
    print(as_columns(table, str.ljust))


def run_large(testbed, options):
    household = Household(testbed.folder, testbed.stack, testbed.hosts)
    names = ("ann", "bob", "cy")
    memory_bytes = int(options.memory_gb * 1e9)
    for name in names:
        household.pair(name)
        household.join(name, memory_bytes=memory_bytes)
    household.serve(options.target, "--step-deadline-s=60", *options.serve_options, memory_bytes=memory_bytes)
    household.server.wait_ready(TIMEOUT_S)
    household.http.timeout = TIMEOUT_S
    answer = household.http.post("/v1/completions", json={"prompt": list(range(32, 96)), "max_tokens": 8}).json()
    print(f"{answer['usage']['completion_tokens']} tokens were answered")

    tensors = open_target(options.target).file.container.tensors
    table = [["machine", "layers", "peak GB", "downloaded GB", "over its layers"]]
    for stage in household.facts()["pipeline_stages"]:
        name = stage["host"] if stage["host"] in names else "server"
        layers = range(stage["first_layer"], stage["last_layer"] + 1)
        child = household.guests.get(name, household.server)
        peak_bytes = sum(map(read_peak_bytes, process_tree(child.pid)))
        files = (testbed.folder / f"{name}-cache").rglob("*.gguf")
        downloaded_bytes = sum(512 * file.stat().st_blocks for file in files)
        layer_bytes = sum(int(tensor.n_bytes) for tensor in tensors.values() if find_block(tensor.name) in layers)
        figures = (peak_bytes / 1e9, downloaded_bytes / 1e9, downloaded_bytes / layer_bytes)
        table.append([name, f"{layers[0]}-{layers[-1]}", *(f"{figure:.3f}" for figure in figures)])
    print(as_columns(table, str.ljust))


def read_peak_bytes(pid):
    return 1024 * int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1])


def prepare_sleeping_target(testbed, options, slots):
    """Write a model with the shape of `sleeping_stage`, and return the options that serve it."""
    from dspark.random_models.tiny_pair import write_target

    sizes = {"hidden_size": sleeping_stage.HIDDEN_SIZE, "num_hidden_layers": sleeping_stage.LAYERS}
    sizes |= {"num_attention_heads": 1, "num_key_value_heads": 1, "head_dim": 32, "intermediate_size": 32}
    target = write_target(testbed.folder / "target", max_position_embeddings=options.prompt_tokens + 512, **sizes)
    return ["--target", target, "--slots", slots, "--spec-method", "dspark", "--num-speculative-tokens", 0]


def time_waits(server, prompt_tokens, delay_s):
    """Return the seconds that a short request takes behind a long prompt, and those until that is cancelled."""
    prompt = Random(0).choices(range(32, 127), k=prompt_tokens)
    body = json.dumps({"prompt": prompt, "max_tokens": 1, "stream": True, "cache_salt": secrets.token_hex(8)})
    with closing(HTTPConnection(server.url.removeprefix("http://"))) as connection:
        connection.request("POST", "/v1/completions", body, {"content-type": "application/json"})
        time.sleep(delay_s)
        short_speed, _ = time_prefill(server, SHORT_PROMPT_TOKENS)
        time.sleep(delay_s)
        if server.is_idle():
            sys.exit("the long prompt has ended too early: raise --prompt-tokens")
    cancelled_s = time.perf_counter()
    wait_until(server.is_idle, TIMEOUT_S, interval_s=0.05)
    return SHORT_PROMPT_TOKENS / short_speed, time.perf_counter() - cancelled_s


def run_waiting(testbed, options):
    # With a RAM tier, a request would also wait for the offloading of the previous repetition's prompt.
    words = [*prepare_sleeping_target(testbed, options, slots=2), "--prefix-cache-gib", 0]
    step_s = sleeping_stage.PASS_S + sleeping_stage.TOKEN_S * EngineSettings().max_num_batched_tokens
    delays_s = [step_s * (number + 0.5) / options.repetitions for number in range(options.repetitions)]
    rows = [["stages", "short request, s", "over one machine", "cancellation, s", "over one machine"]]
    means_s = {}
    for stage_count in (1, *options.stages):
        server = testbed.serve_nodes(stage_count, words, module=sleeping_stage.__name__)
        waits_s = [time_waits(server, options.prompt_tokens, delay_s) for delay_s in delays_s]
        means_s[stage_count] = [mean(column) for column in zip(*waits_s, strict=True)]
        rows.append([str(stage_count)])
        for mean_s, alone_s in zip(means_s[stage_count], means_s[1], strict=True):
            rows[-1] += [f"{mean_s:.2f}", f"{mean_s / alone_s:.2f}"]
    print(as_columns(rows, str.ljust))


def run_sleeping(testbed, options):
    words = prepare_sleeping_target(testbed, options, slots=1)

    def measure(server):
        return [time_prefill(server, options.prompt_tokens)[0] for _ in range(options.repetitions)]

    alone = measure(testbed.serve_nodes(1, words, module=sleeping_stage.__name__))
    rows = [["stages", "link", "alone, tokens/s", "stages over alone", "layers"]]
    for stage_count in options.stages:
        log = testbed.folder / f"passes-{stage_count}"
        environment = {sleeping_stage.LOG_VARIABLE: str(log)}
        server = testbed.serve_nodes(stage_count, words, module=sleeping_stage.__name__, **environment)
        if options.plot and stage_count == options.stages[0]:
            testbed.hosts.set_cable(LINK)
            log.write_text("")
            time_prefill(server, options.prompt_tokens)
            sleeping_stage.draw_passes(log, options.plot)
        for cable in (LINK, SLOW_LINK):
            testbed.hosts.set_cable(cable)
            ratios = summarize_ratios(measure(server), alone)
            rows.append([str(stage_count), str(cable), f"{median(alone):.1f}", ratios, server.describe_stages()])
    print(as_columns(rows, str.ljust))


def summarize_ratios(speeds, base_speeds, digits=2):
    """Return the ratio of the total times for equal work, with the range of the single ratios."""
    ratios = [speed / base for speed, base in zip(speeds, base_speeds, strict=True)]
    return f"{harmonic_mean(speeds) / harmonic_mean(base_speeds):.{digits}f} ({min(ratios):.2f} to {max(ratios):.2f})"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    modes = parser.add_subparsers(required=True)
    real = modes.add_parser("real")
    real.add_argument("--chats", type=int, default=8, help="the repetitions of the rows with one chat")
    real.add_argument("--chat-tokens", type=int, default=64)
    real.add_argument("--stream-tokens", type=int, default=32)
    real.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    real.add_argument("--servers", nargs="+", choices=SERVERS, default=SERVERS[:3], help="the first is the base")
    real.add_argument("--llama-server", default="llama-server")
    real.add_argument("--rpc-server", default="ggml-rpc-server")
    real.add_argument("--other-dspark", help="the program `dspark` of the server `other`")
    real.set_defaults(run=run_real)
    sleeping = modes.add_parser("sleeping")
    sleeping.add_argument("--stages", type=int, nargs="+", default=[4, 8])
    sleeping.add_argument("--plot", type=Path, help="draw one prompt's micro-batches on the first number of stages")
    sleeping.set_defaults(run=run_sleeping)
    waiting = modes.add_parser("waiting")
    waiting.add_argument("--stages", type=int, nargs="+", default=[4])
    waiting.add_argument("--prompt-tokens", type=int, default=4000)
    waiting.add_argument("--repetitions", type=int, default=6)
    waiting.set_defaults(run=run_waiting)
    large = modes.add_parser("large")
    large.add_argument("--memory-gb", type=float, default=6.5, help="the memory that each machine is told it has")
    large.set_defaults(run=run_large)
    encryption = modes.add_parser("encryption")
    encryption.add_argument("--layouts", nargs="+", choices=ENCRYPTION_ROWS, default=list(ENCRYPTION_ROWS))
    encryption.add_argument("--row-seconds", type=float, default=25, help="no repetition of a row begins after this")
    encryption.set_defaults(run=run_encryption)
    for mode in (real, large):
        mode.add_argument("target", help="a model that is on this machine already, as is its drafter")
    for mode in (real, sleeping):
        mode.add_argument("--prompt-tokens", type=int, default=2000)
        mode.add_argument("--repetitions", type=int, default=3)

    words = sys.argv[1:]
    own_count = words.index("--") if "--" in words else len(words)
    options = parser.parse_args(words[:own_count])
    options.serve_options = words[own_count + 1 :]
    with ExitStack() as stack:
        options.run(Testbed(stack), options)


if __name__ == "__main__":
    main()
