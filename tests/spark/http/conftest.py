"""A scripted engine behind a real server on a free loopback port.

The engine's script is a list of steps. `bytes` is one round of byte tokens (several tokens per delta, cut by
the production `TextStream`), `tuple` a round of ids, a `float` a pause in seconds, an event is waited for, an
exception is raised, a `Delta` is passed on as it is.
"""

import asyncio
import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from types import MappingProxyType

import httpx
import pytest

from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.engine.api import Delta, GenerateRequest, SpeculationStats, TokenLogprob
from dspark_spark.engine.text import TextStream
from dspark_spark.http import EndpointServer, EndpointSettings, build_app
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.processes import wait_until

BOS, EOS = 256, 257

Step = bytes | tuple[int, ...] | float | threading.Event | Exception | Delta


class ByteChatTokenizer:
    """One token per byte, then BOS and EOS."""

    vocab_size = 258
    max_token_bytes = 4
    eos_ids = (EOS,)
    special_texts = MappingProxyType({BOS: "<s>", EOS: "</s>"})
    named_tokens = MappingProxyType({"bos_token": "<s>"})
    template_source = ""
    default_system_prompt = ""

    def encode(self, text: str, add_special: bool = False) -> list[int]:
        return [BOS] * add_special + list(text.encode())

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        return bytes(token_id for token_id in token_ids if token_id < 256)

    def encode_chat(
        self, messages: Sequence[Mapping[str, str]], *, add_generation_prompt: bool, add_special: bool, **more
    ) -> list[int]:
        if messages[-1]["content"] == "unspeakable":
            raise ValueError("this template has a word that it refuses")
        turns = "".join(f"<{message['role']}>{message['content']}" for message in messages)
        return self.encode(turns + ("<assistant>" if add_generation_prompt else ""), add_special)


@cache
def byte_compiler() -> GrammarCompiler:
    return GrammarCompiler(ByteChatTokenizer(), ByteChatTokenizer.vocab_size)


class ScriptedEngine:
    """Plays its script for every request; `scripts` may hold another script for a prompt."""

    model_name = "toy"

    def __init__(self, tokenizer=None, compiler=None) -> None:
        self._tokenizer, self._compiler = tokenizer or ByteChatTokenizer(), compiler
        self.reset()

    def reset(self) -> None:
        self.script: list[Step] = [b"ok", (EOS,)]
        self.max_context = 200
        self.scripts: dict[str, list[Step]] = {}
        self.stats = SpeculationStats()
        self.requests: list[GenerateRequest] = []
        self.running = 0
        self.aborted: list[str] = []
        self.alive = True

    async def compile_grammar(self, spec):
        return (self._compiler or byte_compiler()).compile(spec)

    def is_alive(self) -> bool:
        return self.alive

    def describe(self) -> dict[str, object]:
        return {"dtype": "float32", "speculation": "on"}

    async def generate(self, request: GenerateRequest) -> AsyncIterator[Delta]:
        self.requests.append(request)
        self.running += 1
        finished = False
        stream = TextStream(self._tokenizer, request.params, self._tokenizer.eos_ids)
        prompt = self._tokenizer.decode_bytes(request.prompt_ids).decode()
        try:
            for step in self.scripts.get(prompt, self.script):
                delta = await self._play(step, stream, request.params)
                if delta is not None:
                    finished = delta.finish_reason is not None
                    yield delta
                if finished:
                    return
        finally:
            if not finished:
                self.aborted.append(request.request_id)
            self.running -= 1  # last, since tests wait for it

    async def _play(self, step: Step, stream: TextStream, params) -> Delta | None:
        if isinstance(step, float):
            await asyncio.sleep(step)
            return None
        if isinstance(step, threading.Event):
            while not step.is_set():
                await asyncio.sleep(0.01)
            return None
        if isinstance(step, Exception):
            raise step
        if isinstance(step, Delta):
            return step
        pushed = stream.push(tuple(step))
        kept = tuple(step)[: pushed.kept_count]
        # The last token of a round is the target's own, those before it were drafted.
        origins = tuple(index < len(step) - 1 for index in range(len(kept)))
        named = tuple((token, -1.0) for token in params.logprob_token_ids)
        logprobs = tuple(TokenLogprob(token, -1.0, 1, named) for token in kept if params.logprobs is not None)
        end = pushed.finish_reason, pushed.stop_reason
        return Delta(pushed.text, kept, origins, *end, stats=self.stats, logprobs=logprobs)


@dataclass(frozen=True)
class Endpoint:
    """A running server, its engine and its metrics."""

    url: str
    engine: ScriptedEngine
    metrics: ServerMetrics
    tokenizer: ByteChatTokenizer
    http: httpx.Client
    server: EndpointServer

    def post(self, path: str, body: object, **kwargs: object) -> httpx.Response:
        return self.http.post(path, json=body, **kwargs)  # type: ignore[arg-type]

    def get(self, path: str, **kwargs: object) -> httpx.Response:
        return self.http.get(path, **kwargs)  # type: ignore[arg-type]

    def chat(self, **fields: object) -> httpx.Response:
        return self.post("/v1/chat/completions", {"messages": [{"role": "user", "content": "hi"}]} | fields)

    def complete(self, **fields: object) -> httpx.Response:
        return self.post("/v1/completions", {"prompt": "hi"} | fields)

    def sample(self, series: str) -> float:
        """The value of a series in /metrics; 0.0 when it does not exist yet."""
        for line in self.get("/metrics").text.splitlines():
            if line.startswith(series + " "):
                return float(line.rpartition(" ")[2])
        return 0.0


def open_client(url: str) -> httpx.Client:
    """Return the client of a server. `tests/dspark/app/router/in_front.py` puts a router in front."""
    return httpx.Client(base_url=url, timeout=10)


@contextmanager
def serve_in_thread(app, limits=None, router_secret=None) -> Iterator[tuple[int, EndpointServer]]:
    """Serve `app` on 127.0.0.1 during the block, and yield the port and the server."""
    ports: queue.Queue[int] = queue.Queue()
    server = EndpointServer(
        app, "127.0.0.1", 0, on_listening=ports.put, drain_s=2, limits=limits, router_secret=router_secret
    )
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        yield ports.get(timeout=10), server
    finally:
        server.should_exit = True
        thread.join(timeout=10)
        assert not thread.is_alive(), "the server did not stop"


def start_server(build_model_app, settings: EndpointSettings, limits):
    """Return the block in which a model is served. `tests/lab/differential/gateway_in_front.py` adds a gateway."""
    return serve_in_thread(build_model_app(settings), limits)


@contextmanager
def running_endpoint(
    settings: EndpointSettings, limits=None, tokenizer=None, compiler=None, image_encoder=None
) -> Iterator[Endpoint]:
    """Serve on 127.0.0.1 from a thread; the server is stopped on leaving."""
    tokenizer = tokenizer or ByteChatTokenizer()
    engine, metrics = ScriptedEngine(tokenizer, compiler), ServerMetrics(num_speculative_tokens=3)

    def build_model_app(model_settings: EndpointSettings):
        return build_app(engine, tokenizer, metrics, model_settings, image_encoder)

    with (
        start_server(build_model_app, settings, limits) as (port, server),
        open_client(f"http://127.0.0.1:{port}") as http,
    ):
        yield Endpoint(str(http.base_url), engine, metrics, tokenizer, http, server)


@pytest.fixture(scope="module")
def shared_endpoint() -> Iterator[Endpoint]:
    settings = EndpointSettings(version="1.2.3", system_fingerprint="dspark-test", model_aliases=("org/toy",))
    with running_endpoint(settings) as endpoint:
        yield endpoint


@pytest.fixture
def endpoint(shared_endpoint: Endpoint) -> Iterator[Endpoint]:
    """The module's server, with a fresh script; no request may be left running."""
    shared_endpoint.engine.reset()
    yield shared_endpoint
    assert wait_until(lambda: shared_endpoint.engine.running == 0), "a request was left running"


@pytest.fixture
def serve_with() -> Callable[[EndpointSettings], object]:
    """A context manager that serves with other settings."""
    return running_endpoint
