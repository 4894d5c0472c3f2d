"""The workloads of a server that is running already. Each is timed from its first request to its last answer."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from copy import replace
from dataclasses import dataclass
from functools import cache, partial

from dspark.bench.cases import TARGET_ONLY, WARM_UP_TOKENS, BenchCase, BenchPrompts, BenchRequest, named_case
from dspark.bench.history import history
from dspark.bench.peer_servers import ChildServer, dspark_child
from dspark.bench.streamed_completions import SILENCE_S, Body, call
from dspark.process.hardware.topology import default_threads
from dspark.training.held_out import PROMPT_SETS, chat
from tests.benchmarks import embedding_work, server_memory
from tests.benchmarks.jobs import tool_prompts
from tests.benchmarks.jobs.testbed import OWN, WITHOUT_DRAFTS, Arm, Job, Sample, Testbed, time_requests
from tests.benchmarks.llama_servers import LLAMA, LlamaServer, PolledServer


@dataclass(frozen=True, slots=True)
class Requests:
    """The bodies of the warm-up, and a function that makes those of a run."""

    warm_up: Sequence[Body]
    of_run: Callable[[int], Sequence[Body]]


class ServedWorkload(ABC):
    """Requests that every arm's server gets alike. With `SHOWS_DRAFTS`, dspark also answers them without drafts."""

    SHOWS_DRAFTS = False

    @abstractmethod
    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        """Make the requests. `own` is this build's running server, which has the tokenizer."""

    def create_servers(self, job: Job, testbed: Testbed) -> dict[str, ChildServer]:
        if job.layout:
            return job.layout.create_servers(job, testbed)
        return testbed.create_builds(job) | testbed.create_peers(job)

    def send(self, server: ChildServer, bodies: Sequence[Body]) -> Sample:
        return time_requests(server, bodies)

    def create_arms(self, job: Job, testbed: Testbed) -> list[Arm]:
        servers = testbed.share(self.create_servers(job, testbed))
        requests = cache(lambda: self.plan_requests(servers[OWN], testbed))

        def warm_up(server: ChildServer) -> None:
            testbed.runner.start(server)
            self.send(server, requests().warm_up)
            server.wait_until_idle()

        def measure(server: ChildServer, fields: Body, run: int) -> Sample:
            bodies = [{**body, **fields} for body in requests().of_run(run)]
            with testbed.runner.record_other_cpu_use(server):
                sample = self.send(server, bodies)
            server.wait_until_idle()  # its idle-time work would slow down the next arm
            if job.layout:  # the peak is from before the split, when the first machine had the whole model
                return replace(sample, peak_mib=sum(server_memory.resident_mib(server)))
            return sample

        arms = [Arm(name, partial(warm_up, server), partial(measure, server, {})) for name, server in servers.items()]
        if self.SHOWS_DRAFTS and not job.layout:
            arms.append(Arm(WITHOUT_DRAFTS, lambda: None, partial(measure, servers[OWN], TARGET_ONLY)))
        return arms


@dataclass(frozen=True)
class Chats(ServedWorkload):
    """Chat completions of a case of `dspark bench spec`. Answers have `max_tokens`, unless a schema ends them."""

    case_name: str
    max_tokens: int
    SHOWS_DRAFTS = True

    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        case = named_case(self.case_name)
        max_tokens = testbed.scale(self.max_tokens)
        prompts = BenchPrompts(own.tokenize, (), max_tokens, ignore_eos=True, chat_sampling=own.chat_sampling())
        warm_up = [replace(one, question="Answer in JSON.") for one in prompts.schema_warm_up(case)]
        return Requests(
            [*map(_as_chat, warm_up)] or [one.body() for one in prompts.warm_up(case)],
            lambda run: [*map(_as_chat, prompts.requests(case, run))],
        )


def _as_chat(request: BenchRequest) -> Body:
    """Return the request as a chat, in fields that dspark and the peers all have."""
    body = replace(request, schema=None).body() | chat(request.question)
    del body["prompt"]
    if request.schema is not None:
        body["response_format"] = {"type": "json_schema", "json_schema": {"name": "answer", "schema": request.schema}}
        body["ignore_eos"] = False
    return body


@dataclass(frozen=True)
class ToolCalls(ServedWorkload):
    """A question that the model should answer by calling one of three tools."""

    max_tokens: int

    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        def ask(number: int) -> list[Body]:
            question = tool_prompts.QUESTIONS[number % len(tool_prompts.QUESTIONS)]
            return [{**chat(question), "tools": tool_prompts.TOOLS, "max_tokens": self.max_tokens, "temperature": 0}]

        return Requests(ask(-1), ask)


@dataclass(frozen=True)
class Prefill(ServedWorkload):
    """A completion of one token, after a prompt of exactly `prompt_tokens`."""

    prompt_tokens: int

    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        case = BenchCase("prefill", 1, prefill=testbed.scale(self.prompt_tokens))
        prompts = BenchPrompts(own.tokenize, PROMPT_SETS["people"], 1, ignore_eos=True)
        return Requests(
            [request.body() for request in prompts.warm_up(case)],
            lambda run: [request.body() for request in prompts.requests(case, run)],
        )

    def send(self, server: ChildServer, bodies: Sequence[Body]) -> Sample:
        sample = super().send(server, bodies)
        return replace(sample, counted_tokens=sample.prompt_tokens)


class Scoring(Prefill):
    """The logprobs of a prompt, as lm-evaluation-harness asks for them. The peers only read the prompt."""

    def send(self, server: ChildServer, bodies: Sequence[Body]) -> Sample:
        if isinstance(server, LlamaServer):
            return super().send(server, bodies)
        (body,) = bodies
        started_s = time.perf_counter()
        answer = call(server.url, "/v1/completions", {**body, "echo": True, "logprobs": 1}, SILENCE_S)
        seconds = time.perf_counter() - started_s
        scored_tokens = len(answer["choices"][0]["logprobs"]["token_logprobs"]) - body["max_tokens"]
        return Sample(seconds, server_memory.peak_mib(server), scored_tokens, scored_tokens)


@dataclass(frozen=True)
class NextTurn(ServedWorkload):
    """A new question after a chat of `history_tokens`, which every server has in its prefix cache."""

    history_tokens: int
    max_tokens: int
    prompt_set: str

    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        earlier_messages = history(testbed.scale(self.history_tokens), lambda part: len(own.tokenize_chat(part)))
        questions = PROMPT_SETS[self.prompt_set]

        def ask(question: str, max_tokens: int) -> list[Body]:
            request = BenchRequest((), max_tokens, 0.0, ignore_eos=True, question=question, cached=True)
            return [{**_as_chat(request), "messages": [*earlier_messages, {"role": "user", "content": question}]}]

        return Requests(
            ask("Count to ten.", WARM_UP_TOKENS),
            lambda run: ask(questions[run % len(questions)], testbed.scale(self.max_tokens)),
        )


@dataclass(frozen=True)
class Passages(ServedWorkload):
    """`request_count` long requests of `embedding_work`, from eight clients.

    `checkpoint` names the same model's folder among the models, for sentence-transformers and for dspark's reranker.
    `CHECKPOINT.onnx` beside it is for ONNX Runtime.
    """

    checkpoint: str
    request_count: int
    reranks: bool
    CLIENT_COUNT = 8

    def create_servers(self, job: Job, testbed: Testbed) -> dict[str, ChildServer]:
        programs = testbed.programs
        gguf = testbed.model_file(job)
        checkpoint = programs.model_folder / self.checkpoint
        words = ["serve", str(checkpoint if self.reranks else gguf), "--port", "0"]
        builds = {
            name: ChildServer(name, dspark_child(name, words, "ready: ", at)) for name, at in programs.builds.items()
        }
        threads = default_threads()
        commands = {}
        if llama_server := programs.peers.get(LLAMA.name):
            commands[LLAMA.name] = embedding_work.llama_server_command(llama_server, gguf, threads, self.reranks)
        if programs.python:
            command = embedding_work.python_peer_command(programs.python, checkpoint, threads, self.reranks)
            commands["sentence-transformers"] = command
            commands["ONNX Runtime"] = [*command, "--onnx", f"{checkpoint}.onnx"]
        return builds | {name: PolledServer(name, [*map(str, command)]) for name, command in commands.items()}

    def plan_requests(self, own: ChildServer, testbed: Testbed) -> Requests:
        def ask(number: int) -> list[Body]:
            seeds = [f"{number} {index}" for index in range(testbed.scale(self.request_count))]
            return [embedding_work.make_body(seed, self.reranks, is_long=True) for seed in seeds]

        return Requests(ask(-1)[:2], ask)

    def send(self, server: ChildServer, bodies: Sequence[Body]) -> Sample:
        path = "/v1/rerank" if self.reranks else "/v1/embeddings"
        with ThreadPoolExecutor(self.CLIENT_COUNT) as clients:
            started_s = time.perf_counter()
            list(clients.map(partial(call, server.url, path, timeout_s=SILENCE_S), bodies))
            return Sample(time.perf_counter() - started_s, server_memory.peak_mib(server))
