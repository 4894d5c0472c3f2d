"""A tiny pair that really serves: worker process, wire, engine and HTTP endpoint, for the length of a ``with`` block.

Purpose: the real path of Tiers 2 and 3. Part of the composition root: the roles are imported when a pair is served,
not before, and this module and its callers are the only ones in ``tests.lab.proof`` that know them.

Invariants: loopback only; the worker is a child of this process and ended by its own process id; the endpoint and the
engine end with the block; nothing is left in the file system.

The pair is tiny and random. It is served with the defaults of `dspark serve` and with both rules of verification, and
in fp32 if the compiled pass is missing. Each series without faults must both accept and reject enough drafts, the early
stop must cut some, and prompts must hit the prefix cache.
"""

import http.client
import json
import os
import queue
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest import mock

from dspark.app.serving import local_worker, standalone
from dspark.bench.metrics_reading import MetricsReading
from dspark.startup.settings import AnswerMemoryOptions, DecodingOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from tests.lab.proof.observer import Observer
from tests.lab.proof.target_distribution import checked_dtype
from tests.support.endpoint_view import EndpointView

if TYPE_CHECKING:
    from dspark_spark.build import LoadedVerifier
    from dspark_spark.engine.pacing.depth import DepthPlanner

PROMPT = (*range(100, 114), 3, 14, 15, 92, 65, 35)
"""Longer than a block of the prefix cache, so that requests begin with a hit."""
SLOTS = 8
CONTEXT = 384
CLIENTS = 8
WAIT_S = 90.0
_LOCAL = "127.0.0.1"


class ServingError(RuntimeError):
    """The real path did not come up, or did not answer."""


@dataclass(frozen=True)
class Pair:
    """The directories of a target and of its drafter, if any. ``method`` names the source of drafts."""

    target: Path
    drafter: Path | None
    method: str = "dspark"


@contextmanager
def tiny_pair() -> Iterator[Pair]:
    """A pair of random weights (the same in every run), in a directory of its own."""
    from dspark.random_models.tiny_pair import write_drafter
    from tests.support.tiny_variants import write_packable_target

    with tempfile.TemporaryDirectory(prefix="dspark-prove-") as name:
        target = write_packable_target(Path(name) / "target")
        yield Pair(target, write_drafter(Path(name) / "drafter", target))


def with_draft_model(pair: Pair) -> Pair:
    """The same target, for which a sibling drafts."""
    from dspark.random_models.tiny_pair import write_noisy_copy

    return Pair(pair.target, write_noisy_copy(pair.target.with_name("sibling"), pair.target), "draft_model")


def with_other_tokens(pair: Pair) -> Pair:
    """The same target, for which a model with another tokenizer drafts."""
    from tests.support.tiny_variants import write_noisy_copy_with_other_tokenizer

    drafter = write_noisy_copy_with_other_tokenizer(pair.target.with_name("stranger"), pair.target)
    return Pair(pair.target, drafter, "draft_model")


def with_dflash2(pair: Pair) -> Pair:
    """The same target, for which a DFlash 2 drafts."""
    from tests.support.tiny_variants import write_dflash2

    return Pair(pair.target, write_dflash2(pair.target.with_name("dflash2"), pair.target), "dflash")


def with_mtp_head(pair: Pair) -> Pair:
    """Another target beside this one, with a recurrent state, for which its own head drafts."""
    from dspark.random_models.tiny_pair import write_target_with_mtp_head

    target = write_target_with_mtp_head(pair.target.with_name("hybrid"))
    return Pair(target, Path(f"mtp:{target}"), "mtp")


@dataclass(frozen=True)
class Worker:
    """A worker's process, and its metrics."""

    process: local_worker.LocalWorker
    view: EndpointView

    def count(self, name: str) -> float:
        return self.view.metrics().total(f"worker_{name}_total")


class Drafts(NamedTuple):
    verified: float
    accepted: float


@contextmanager
def worker_process(pair: Pair, *, remembers: bool = False) -> Iterator[Worker]:
    """A drafter worker that is started again when it dies. A draft model works ahead, and a head has a shortlist."""
    port = local_worker.ReservedPort()
    options = {"target": pair.target, "drafter": pair.drafter, "dtype": checked_dtype(), "threads": 1, "slots": SLOTS}
    options |= {"work-ahead": "on", "http-port": port.number}
    if pair.method == "mtp":
        options["draft-shortlist"] = 64
    arguments = [text for name, value in options.items() for text in (f"--{name}", str(value))]
    arguments += ["--remember-answers"] if remembers else []
    worker = local_worker.LocalWorker(arguments, restart=True, log=lambda line: None)
    worker.start()
    try:
        worker.wait_ready()
        yield Worker(worker, EndpointView(f"http://{_LOCAL}:{port.number}"))
    finally:
        worker.stop()
        port.close()


@dataclass
class Served:
    """A running endpoint with its engine, worker and observer. ``clients`` requests are sent at once."""

    pair: Pair
    spark: LoadedVerifier
    worker: Worker | None
    port: int
    observer: Observer
    clients: int = CLIENTS
    _clients: threading.local = field(default_factory=threading.local)

    def complete(self, **fields: object) -> dict[str, Any]:
        """Answer of POST /v1/completions: token ids, and which of them were drafts, under ``dspark`` of the choice.

        Sampled ones are in the ratio mode, whose distribution is the harder one. With ``messages`` it is a chat.
        """
        lane = "ratio" if fields.get("temperature", 1) else "auto"
        path, prompt = ("chat/completions", {}) if "messages" in fields else ("completions", {"prompt": list(PROMPT)})
        body = {**prompt, "ignore_eos": True, "dspark_token_origins": True, "dspark_lane": lane, **fields}
        connection = self._connection()
        connection.request("POST", f"/v1/{path}", json.dumps(body), {"Content-Type": "application/json"})
        response = connection.getresponse()
        answer: dict[str, Any] = json.loads(response.read())
        if response.status != 200:
            raise ServingError(f"HTTP {response.status}: {answer}")
        return answer

    def tokens(self, **fields: object) -> tuple[int, ...]:
        """Token ids of one completion."""
        return tuple(self.complete(**fields)["choices"][0]["dspark"]["token_ids"])

    def many(self, seeds: Sequence[int], **fields: object) -> list[tuple[int, ...]]:
        """Completions of many seeds, ``clients`` at once."""
        return self.each([{"seed": seed, **fields} for seed in seeds])

    def each(self, bodies: Sequence[Mapping[str, object]]) -> list[tuple[int, ...]]:
        """Completions of many requests, ``clients`` at once, in their order."""
        with ThreadPoolExecutor(self.clients) as pool:
            return list(pool.map(lambda body: self.tokens(**body), bodies))

    def many_in_lane(self, lane: str, seeds: Sequence[int], length: int, top_k: int) -> list[tuple[int, ...]]:
        """The same through the engine alone: the endpoint has no field for the acceptance mode."""
        with ThreadPoolExecutor(self.clients) as pool:
            return list(pool.map(lambda seed: self._in_lane(lane, seed, length, top_k), seeds))

    def _in_lane(self, lane: str, seed: int, length: int, top_k: int) -> tuple[int, ...]:
        from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams
        from dspark_spark.monitoring.finish_reasons import FINISH_LENGTH

        deltas: queue.Queue[Delta] = queue.Queue()
        params = SamplingParams(temperature=1.0, top_k=top_k, seed=seed, max_tokens=length, ignore_eos=True)
        name = f"{lane}-{seed}-{time.monotonic_ns()}-{threading.get_ident()}"
        self.spark.engine.submit(GenerateRequest(name, PROMPT, params, lane=lane), deltas.put)
        ids: list[int] = []
        while True:
            delta = deltas.get(timeout=WAIT_S)
            ids += delta.token_ids
            if delta.finish_reason is not None:
                if delta.finish_reason != FINISH_LENGTH:
                    raise ServingError(f"a request of the {lane} lane ended with {delta.finish_reason}: {delta.error}")
                return tuple(ids)

    def _connection(self) -> http.client.HTTPConnection:
        if not hasattr(self._clients, "connection"):
            self._clients.connection = http.client.HTTPConnection(_LOCAL, self.port, timeout=WAIT_S)
        connection: http.client.HTTPConnection = self._clients.connection
        return connection

    def count(self, name: str, **labels: str) -> float:
        """Sum of a series of the engine's metrics over the labels that are not given."""
        return MetricsReading.parse(self.spark.metrics.render().decode()).total(name, **labels)

    def drafts(self, *, copied: bool = False) -> Drafts:
        """Return the worker's draft counts so far, or with ``copied`` those of prompt lookup."""
        kinds = ("verified", "accepted", "copied", "accepted_copied")
        verified, accepted, *lookup = (self.count(f"spec_decode_num_{kind}_tokens_total") for kind in kinds)
        return Drafts(*lookup) if copied else Drafts(verified - lookup[0], accepted - lookup[1])

    @contextmanager
    def block_rule(self) -> Iterator[None]:
        """Use block verification inside the ``with`` block. The engine must be idle at both ends of it."""
        with mock.patch.object(self.spark.engine.core.model_runner, "rejection_method", "block"):
            yield

    def configuration(self) -> str:
        """What runs, in words."""
        settings = self.spark.engine.settings
        facts = self.spark.facts
        return (
            f"{self.pair.method} drafts with copies beside them, "
            f"{facts['dtype']} weights ({facts['kernels']} kernels), "
            f"{'an adaptive' if settings.adaptive_depth else 'a fixed'} depth, "
            f"{'the' if settings.enable_prefix_caching else 'no'} prefix cache and "
            f"{settings.request_groups or 'the measured choice of'} request groups"
        )

    def wait_up(self) -> None:
        """Wait until the link to the worker is up. Raises ServingError after ``WAIT_S`` seconds."""
        until = time.monotonic() + WAIT_S
        while not self.link_up:
            if time.monotonic() > until:
                raise ServingError("the worker did not come back")
            time.sleep(0.05)

    @property
    def link_up(self) -> bool:
        return self.spark.engine.link is not None and self.spark.engine.link.up

    def kill_worker(self) -> None:
        """SIGKILL to the worker, by its process id. Its supervisor starts another one."""
        os.kill(self._worker_pid, signal.SIGKILL)

    @property
    def _worker_pid(self) -> int:
        assert self.worker is not None
        return self.worker.process.pid

    @contextmanager
    def stutter(self, running_s: float, stopped_s: float) -> Iterator[None]:
        """Stop and continue the worker's process all the time, so that it misses deadlines."""
        done = threading.Event()

        def alternate() -> None:
            while not done.wait(running_s):
                pid = self._worker_pid
                try:
                    os.kill(pid, signal.SIGSTOP)
                    done.wait(stopped_s)
                finally:
                    os.kill(pid, signal.SIGCONT)

        thread = threading.Thread(target=alternate, daemon=True)
        thread.start()
        try:
            yield
        finally:
            done.set()
            thread.join()


@contextmanager
def serve(
    pair: Pair,
    worker: Worker | None,
    observer: Observer,
    *,
    deadline_ms: int,
    adaptive_depth: bool = DecodingOptions().adaptive_depth,
    planner: type[DepthPlanner] | None = None,
    remembers: bool = False,
    load_group: Callable[[ModelOptions, VerifierOptions], AbstractContextManager[LoadedVerifier]] | None = None,
    **speculative: object,
) -> Iterator[Served]:
    """Engine and endpoint of this process, with the observer between engine and verification.

    The settings are the served ones; without a ``planner``, depths follow the times of ``steady_depth``.
    ``load_group`` loads the verifier as a group of ranks.

    ``speculative`` has fields of the speculative config, e.g. ``draft_temperature``. Proposals are verified token by
    token, unless it says otherwise or inside ``Served.block_rule``.
    """
    from tests.lab.steady_depth import SteadyPlanner, steady_depth

    usual = {"method": pair.method, "model": pair.drafter and str(pair.drafter), "rejection_sample_method": "standard"}
    config = json.dumps({**usual, **speculative})
    machine = ModelOptions(str(pair.target), "cpu", checked_dtype(), 1, SLOTS, CONTEXT)
    with ExitStack() as stack:
        with steady_depth(planner or SteadyPlanner):
            decoding = DecodingOptions(config, deadline_ms, adaptive_depth=adaptive_depth)
            address = worker and worker.process.endpoint
            remembering = AnswerMemoryOptions(remember_answers=remembers)
            verifier = VerifierOptions(
                decoding=decoding, remembering=remembering, worker_addresses=[address] if address else []
            )
            if load_group is None:
                spark = standalone.load_spark(machine, verifier)
            else:
                spark = stack.enter_context(load_group(machine, verifier))
        stack.enter_context(_observed(observer))
        stack.callback(spark.engine.stop)
        spark.engine.start()
        served = Served(pair, spark, worker, stack.enter_context(_endpoint(spark)), observer)
        if worker is not None:
            served.wait_up()
        yield served


def _observed(observer: Observer) -> Any:
    from dspark_spark.engine import acceptance

    replaced: dict[str, Any] = {
        "verify_ratio": observer.verify_ratio,
        "verify_block": observer.verify_block,
        "verify_match": observer.verify_match,
        "sample_target_only": observer.sample_target_only,
    }
    return mock.patch.multiple(acceptance, **replaced)


@contextmanager
def _endpoint(spark: LoadedVerifier) -> Iterator[int]:
    """The HTTP endpoint in a thread; its port."""
    from dspark_spark.engine.async_engine import EngineBridge
    from dspark_spark.http import EndpointServer, EndpointSettings, build_app

    ports: queue.Queue[int] = queue.Queue()
    bridge = EngineBridge(spark.engine, spark.model_name, spark.facts)
    app = build_app(bridge, spark.tokenizer, spark.metrics, EndpointSettings())
    server = EndpointServer(app, _LOCAL, 0, on_listening=ports.put)
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        yield ports.get(timeout=WAIT_S)
    finally:
        server.should_exit = True
        thread.join(WAIT_S)
