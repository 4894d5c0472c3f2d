"""`dspark bench spec --requests`: finds the drafter that is fastest for the user's own file of requests.

The *choices* are the default drafter of `dspark serve` ("today's choice") and each `--drafter`. Each is measured with
and without `--remember-answers`, by which a server also drafts from its earlier answers. Such a server first answers
other requests of the file. The measured requests are those that `dspark train` holds out from training.

Each choice gets a server of its own, one after the other, so the memory must hold the target only once. That server
answers every request with and without drafts (the two *arms*), in a shuffled order. Choices are compared by that
speedup, in which the drift of the machine cancels.

Requests go to their own API with their own sampling parameters, one at a time. The times are the server's, from its
inter-token latency, because a client sees neither reasoning nor tool calls as they are written.

In the result, `winner` names the fastest choice. Each entry of `choices` has these keys:

- `decode_tok_s`, `target_only_tok_s`: the speeds after the first token, with and without drafts
- `speedup`, `error`: their ratio, and its standard error
- `tokens_per_step`, `ttft_ms`, `command`: the acceptance length, the median TTFT, and the command that serves it
- `answers`, `cut`, `remembered`: the numbers of answers that were measured, reached their limit, or were sent earlier
"""

import http.client
import json
import shlex
import statistics
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec import Struct, field

from dspark.bench.cases import TARGET_ONLY, WARM_UP_TOKENS
from dspark.bench.metrics_reading import MetricsReading
from dspark.bench.peer_servers import NO_DRAFTS, ComparedCapacity, DsparkServer, download_models
from dspark.bench.record import pooled, pooled_ratio
from dspark.bench.runner import BenchArm, BenchRunner, order_arms
from dspark.bench.streamed_completions import call
from dspark.bench.traffic_report import TARGET_ALONE, TODAY
from dspark.errors import UserError
from dspark.hub import hub
from dspark.process import http_client
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, DEFAULT_TARGET
from dspark.training.api_requests import RESPONSES, ApiRequest
from dspark.training.request_file import RequestFileFindings, distinct_first_requests, read_request_file

OPTION = "--requests"
EARLIER_PER_MEASURED = 6
"""The number of answers that a server remembers for each request that is measured."""
SLOTS = 4
ANSWER_TIMEOUT_S = 3600.0
_REMEMBERING_OPTIONS = ("--remember-answers", "--answers-folder")
_REFUSAL_STATUSES = (400, 413)
_LIMIT_FIELDS = ("max_tokens", "max_completion_tokens", "max_output_tokens")


@dataclass(frozen=True, slots=True)
class TrafficOptions:
    """What to compare. `speculative` is today's choice, and `arguments` are further options of `dspark serve`.

    At most `prompts` requests are measured, with answers of at most `max_tokens`. A `max_context` of 0 is the model's.
    """

    target: str
    file: Path
    speculative: str
    drafters: Sequence[str]
    prompts: int
    max_tokens: int
    max_context: int
    arguments: Sequence[str]

    @property
    def served_name(self) -> str:
        """The name that `dspark serve` gets. The default model has none, or it would lose dspark's settings for it."""
        return "" if hub.canonical_name(self.target) == DEFAULT_TARGET else self.target

    def serve_command(self, speculative: str, remembers: bool = False) -> str:
        """Return the shell command that serves with the config `speculative`, and optionally --remember-answers."""
        model_arguments = [self.served_name] if self.served_name else []
        words = ["dspark", "serve", *model_arguments, *self.arguments]
        if self.max_context:
            words += ["--max-context", str(self.max_context)]
        if speculative != DEFAULT_SPECULATIVE:
            words += ["--speculative-config", speculative]
        return shlex.join([*words, "--remember-answers"] if remembers else words)


@dataclass(frozen=True, slots=True)
class _Choice:
    name: str
    speculative: str
    remembers: bool


@dataclass(frozen=True, slots=True)
class _Timing:
    """One answer: its TTFT, and the tokens, steps and seconds after the first token."""

    ttft_s: float
    tokens: float
    steps: float
    seconds: float
    is_cut: bool


def run(options: TrafficOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Measure every choice, and return the result, whose keys the module's docstring lists. Raises UserError."""
    for word in options.arguments:
        if (option := word.partition("=")[0].replace("_", "-")) in _REMEMBERING_OPTIONS:
            raise UserError(f"--serve-args {option}: leave it out, since each drafter is measured with and without it")
    file = read_request_file(options.file, OPTION)
    measured_requests = distinct_first_requests(file.held_out)[: options.prompts]
    earlier_requests = distinct_first_requests(file.others)[: EARLIER_PER_MEASURED * options.prompts]
    summary = (
        f"{len(measured_requests):,} of {file.record_count:,} requests are measured{file.findings.describe_counts()}"
    )
    if not earlier_requests:
        shortage = f"{OPTION} {options.file}: at least two different requests are needed, since one is held out"
        raise UserError("\n".join([shortage, *file.findings.describe_problems()]))
    for line in (summary, *file.findings.describe_problems()):
        log(f"{options.file}: {line}")
    choices = _list_choices(options)
    log(f"{len(choices)} servers answer them twice each; a smaller --prompts shortens the comparison")
    if not options.served_name:
        log("they run as `dspark serve` without a model's name, which has dspark's settings for this model")
    with BenchRunner(log) as runner:
        comparison = _Comparison(options, runner, measured_requests, earlier_requests, log)
        figures = {choice.name: comparison.measure(choice) for choice in choices}
    alone = {"speedup": 1.0, "error": 0.0, "remembered": 0, "command": options.serve_command(NO_DRAFTS)}
    figures = {TARGET_ALONE: alone, **figures}
    return {
        "file": str(options.file),
        "max_tokens": options.max_tokens,
        "choices": figures,
        "winner": max(figures, key=lambda name: figures[name]["speedup"]),
        "refused": comparison.refusals.describe_problems(),
        "other_programs_cores": runner.record.others.used,
    }


def _list_choices(options: TrafficOptions) -> list[_Choice]:
    """Return all choices. A drafter that does not fit the target is refused now, and not after the others' runs."""
    configs = {TODAY: options.speculative}
    for drafter in options.drafters:
        configs[drafter] = drafter if drafter.lstrip().startswith("{") else json.dumps({"model": drafter})
        download_models(options.target, configs[drafter])
    choices = []
    for name, config in configs.items():
        choices.append(_Choice(name, config, remembers=False))
        choices.append(_Choice(f"{name}, remembering", config, remembers=True))
    return choices


class _Comparison(Struct):
    """Measures choices on the same requests. A refused request is noted in `refusals`, and not sent again."""

    options: TrafficOptions
    runner: BenchRunner
    measured_requests: Sequence[ApiRequest]
    earlier_requests: Sequence[ApiRequest]
    log: Callable[[str], None]
    refusals: RequestFileFindings = field(default_factory=RequestFileFindings)
    _refused: set[ApiRequest] = set()
    _default_max_tokens: int | None = None

    def measure(self, choice: _Choice) -> dict[str, Any]:
        """Start the choice's server, and return its figures. Raises UserError."""
        options = self.options
        arguments = ["--enable-prefix-caching", *options.arguments]
        if choice.remembers:
            arguments.append("--remember-answers")
        capacity = ComparedCapacity(SLOTS, options.max_context)
        name = f"dspark serve ({choice.name})"
        server = DsparkServer(name, options.served_name, choice.speculative, capacity, arguments)
        # Each arm has its own `cache_salt`, or it would remember the other's answer to the same request.
        drafting = BenchArm("drafts", server, {"cache_salt": uuid.uuid4().hex})
        alone = BenchArm(TARGET_ALONE, server, {"cache_salt": uuid.uuid4().hex, **TARGET_ONLY})
        self.runner.start(server)
        self._read_server_settings(server)
        remembered_count = self._answer_earlier(drafting) if choice.remembers else 0
        for arm in (drafting, alone):
            self._send(arm, self.earlier_requests[0], WARM_UP_TOKENS)
        server.wait_until_idle()
        pairs = []
        for number, request in enumerate(self.measured_requests):
            timings = {arm.name: self._time_answer(arm, request) for arm in order_arms([drafting, alone], number)}
            if (with_drafts := timings[drafting.name]) and (without_drafts := timings[alone.name]):
                pairs.append((with_drafts, without_drafts))
            self.log(f"{choice.name}: request {number + 1}/{len(self.measured_requests)}")
        self.runner.stop(server)
        command = options.serve_command(choice.speculative, choice.remembers)
        return {**self._summarize(pairs), "remembered": remembered_count, "command": command}

    def _read_server_settings(self, server: DsparkServer) -> None:
        """Read the server's default limit. Raises UserError if `dspark serve` has fallen back to another model."""
        properties = call(server.url, "/props")
        if not self.options.served_name and (served := properties["model_alias"]) != DEFAULT_TARGET:
            raise UserError(
                f"with these options, `dspark serve` runs {served} instead of {DEFAULT_TARGET}: check "
                "--speculative-config and --serve-args, or name a GGUF as --target"
            )
        limit = properties["default_generation_settings"]["params"]["n_predict"]
        self._default_max_tokens = limit if limit > 0 else None

    def _summarize(self, pairs: Sequence[tuple[_Timing, _Timing]]) -> dict[str, Any]:
        drafted = [(timing.tokens, timing.seconds) for timing, _ in pairs]
        alone = [(timing.tokens, timing.seconds) for _, timing in pairs]
        speedup, error = pooled_ratio(drafted, alone) if pairs else (None, None)
        if speedup is None:
            shortage = f"{OPTION} {self.options.file}: no held-out request got an answer of more than one token"
            raise UserError("\n".join([shortage, *self.refusals.describe_problems()]))
        return {
            "speedup": speedup,
            "error": error,
            "decode_tok_s": pooled(drafted),
            "target_only_tok_s": pooled(alone),
            "tokens_per_step": pooled([(timing.tokens, timing.steps) for timing, _ in pairs]),
            "ttft_ms": round(1000 * statistics.median(timing.ttft_s for timing, _ in pairs), 1),
            "answers": len(pairs),
            "cut": len([timing for timing, _ in pairs if timing.is_cut]),
        }

    def _answer_earlier(self, arm: BenchArm) -> int:
        """Let the server answer the requests that it is to remember, and return how many it has taken."""
        taken_count = 0
        pool = ThreadPoolExecutor(SLOTS)
        try:
            outcomes = pool.map(
                lambda request: self._send(arm, request, self.options.max_tokens), self.earlier_requests
            )
            for number, is_answered in enumerate(outcomes, 1):
                if is_answered:
                    taken_count += 1
                if number % SLOTS == 0:
                    self.log(f"{arm.server.name}: earlier request {number}/{len(self.earlier_requests)}")
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # after Ctrl-C, stopping the server ends running requests
        return taken_count

    def _time_answer(self, arm: BenchArm, request: ApiRequest) -> _Timing | None:
        """Return the server's own account of one answer, or None if it refuses the request."""
        counters_before = arm.server.counters()
        with self.runner.record_other_cpu_use(arm.server):
            if not self._send(arm, request, self.options.max_tokens):
                return None
        counter_increases = MetricsReading(
            {name: value - counters_before.get(name, 0.0) for name, value in arm.server.counters().items()}
        )
        return _Timing(
            ttft_s=counter_increases.total("time_to_first_token_seconds_sum"),
            tokens=counter_increases.total("generation_tokens_total") - 1,
            steps=counter_increases.total("inter_token_latency_seconds_count"),
            seconds=counter_increases.total("inter_token_latency_seconds_sum"),
            is_cut=counter_increases.total("request_success_total", finished_reason="length") > 0,
        )

    def _send(self, arm: BenchArm, request: ApiRequest, max_tokens: int) -> bool:
        """Send a request and wait for its answer. Return False if the server refuses it. Raises UserError."""
        if request in self._refused:
            return False
        body = {**_limited_body(request, max_tokens, self._default_max_tokens), **arm.fields}
        try:
            with http_client.request(arm.server.url + request.path, body, timeout_s=ANSWER_TIMEOUT_S) as response:
                answer = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise arm.server.failed(f"line {request.line}: {error}") from None
        if response.status in _REFUSAL_STATUSES:
            self._refused.add(request)
            self.refusals.add("refused", request.line, json.loads(answer)["error"]["message"])
        elif response.status != 200:
            raise arm.server.failed(f"line {request.line}: {response.status}: {answer.decode(errors='replace')}")
        return response.status == 200


def _limited_body(request: ApiRequest, max_tokens: int, default_max_tokens: int | None) -> dict[str, Any]:
    """Return the request's body, with a limit of `max_tokens` unless it would be served with a lower one."""
    fields, _ = request.parse()
    limit = min(max_tokens, fields.requested_max_tokens() or default_max_tokens or max_tokens)
    body = {name: value for name, value in request.body().items() if name not in _LIMIT_FIELDS}
    if fields.min_tokens:
        body["min_tokens"] = min(fields.min_tokens, limit)
    return {**body, "max_output_tokens" if request.path == RESPONSES else "max_tokens": limit}
