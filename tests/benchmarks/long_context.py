"""`dspark bench long-context`: dspark against one peer on one GGUF, from a short context to a long one.

A long prompt takes minutes on a CPU, so each server computes it only once. Both servers run side by side with one slot
and their prefix caches on, and take turns:

1. They decode after a short prompt.
2. They prefill fresh prompts.
3. They extend the last of those to the long context, in steps of the same length.

After phase 2 and after each step of phase 3, they decode from the cached prompt, of which each repetition changes only
the last token. That gives a curve of both speeds against the context's length.

Nobody drafts. The cost of an MTP round is measured afterwards, by `dspark bench step` in a process of its own.

The command shows where sparse attention matters, and `--plot` draws its curves. It takes any GGUF that fits into memory
twice. With `--ik-server`, the peer is ik_llama.cpp with `--run-time-repack`. A turn of decoding writes 32 tokens, of
which the first is not counted. Each ratio is the median of the repetitions' ratios, with their first and third
quartile. Each step of phase 3 is a single measurement, so its quartiles reflect the growing context as well as noise.
By default each server computes 24,000 prompt tokens, which is nearly all of the run's time.

- Private memory is the resident memory that no file backs, after the long prompt. It is divided by the size of the file
  without its n-gram table, and again without the MTP head too, since no server loads that here. llama.cpp keeps some
  weights mapped, so compare the engines by their resident memory.
- Before each of dspark's turns, the benchmark reads 512 MiB on a pass's threads. dspark decodes at nearly that rate, so
  if a point of its curve dips together with the rate, the machine is at fault, as a virtual one often is.
- A round with two MTP drafts is timed by `bench step --mtp` after the short prompt, if the file has a head.

With fewer layers than the real model, the LM head and the MTP head take a larger part of each step.

`--json` prints `cases`, with each row's `tok_s`, `ratio_quartiles` and `cached_tokens`, and `memory` and `mtp_round`.
`curves` has the same figures for each `context`, under `decoding` and `prefill`. `raw` has every repetition.
`read_gb_s` has the median rate of reading memory for each point of decoding, by its context.
"""

import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from dspark import __version__
from dspark.app.serving import cores
from dspark.bench.cases import WARM_UP_TOKENS, BenchCase, BenchPrompts, BenchRequest
from dspark.bench.peer_servers import NO_DRAFTS, ChildServer, ComparedCapacity, DsparkServer
from dspark.bench.processes import process_tree
from dspark.bench.record import Repetition, format_optional, remarks
from dspark.bench.report import three_quartiles
from dspark.bench.runner import BenchArm, BenchRunner, RateOf
from dspark.bench.streamed_completions import call
from dspark.bench.text_scoring import OWN_TEXT
from dspark.drafters.mtp.companion import has_head
from dspark.errors import UserError
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.gguf_source import GgufFile
from dspark.native import step_library
from dspark.process.output import tables
from dspark.random_models.published_sizes import NGRAM_TABLE
from tests.benchmarks import server_memory
from tests.benchmarks.llama_servers import LlamaServer, Peer
from tests.support.process_status import status_kib

OWN = "dspark"
MTP_DRAFTS = 2
_MTP_REPETITIONS = 60
_PROMPT_OFFSET_TOKENS = 61
"""How far apart two fresh prompts begin in the text, so that they share no prefix."""
_MIB = 2**20
_PROBE_BYTES = 512 * _MIB
"""More than the caches of most processors hold."""
_Measured = Mapping[str, Sequence[Repetition]]
"""The repetitions of one case, by the name of each server. dspark comes first."""


@dataclass(frozen=True, slots=True)
class LongContextOptions:
    """What is compared. `repetitions` applies to decoding, and `prefill_repetitions` to fresh prompts."""

    peer: Peer
    model: Path
    peer_threads: int
    short_tokens: int
    prefill_tokens: int
    long_tokens: int
    max_tokens: int
    repetitions: int
    prefill_repetitions: int
    serve_arguments: Sequence[str] = ()

    def __post_init__(self) -> None:
        if not self.model.is_file():
            raise UserError(f"--model {self.model}: no such file: name a GGUF, such as one of `bench random-model`")
        if self.long_tokens <= max(self.short_tokens, self.prefill_tokens):
            raise UserError(f"--long {self.long_tokens}: give more tokens than --short and --prefill")


class _Excerpts(BenchPrompts):
    """Prompts that are excerpts of one plain text, which is repeated as often as needed."""

    def __init__(self, text: Sequence[int], options: LongContextOptions) -> None:
        super().__init__(lambda _question: list(text), (), options.max_tokens, ignore_eos=True)
        self._text = text
        self._options = options
        self.short = BenchCase(
            f"decoding after {options.short_tokens:,}", 1, prefill=options.short_tokens, answered=True
        )
        self.prefill = BenchCase(f"prefill of {options.prefill_tokens:,}", 1, prefill=options.prefill_tokens)
        lengths = [*range(options.prefill_tokens, options.long_tokens, options.prefill_tokens), options.long_tokens]
        self.extensions = [BenchCase(f"prefill on to {tokens:,}", 1, prefill=tokens) for tokens in lengths[1:]]
        self.continuations = [
            BenchCase(f"decoding after {tokens:,} cached", 1, prefill=tokens, answered=True) for tokens in lengths
        ]

    def plan(self) -> dict[BenchCase, int]:
        """Return the number of repetitions of each case, in the order in which they must run."""
        options = self._options
        plan = {self.short: options.repetitions}
        for prefill, continuation in zip((self.prefill, *self.extensions), self.continuations, strict=True):
            plan[prefill] = options.prefill_repetitions if prefill is self.prefill else 1
            plan[continuation] = options.repetitions
        return plan

    def requests(self, case: BenchCase, repetition: int) -> list[BenchRequest]:
        options = self._options
        if case is self.short:
            tokens = self._excerpt(options.prefill_repetitions + repetition, case.prefill)
        elif case is self.prefill:  # the last one begins the long prompt
            tokens = self._excerpt(options.prefill_repetitions - 1 - repetition, case.prefill)
        elif case in self.extensions:
            tokens = self._excerpt(0, case.prefill)
        else:  # another last token gives another answer, with other experts and other rows of the n-gram table
            tokens = [*self._excerpt(0, case.prefill - 1), self._text[repetition % len(self._text)]]
        return [BenchRequest(tokens, options.max_tokens if case.answered else 1, 0.0, ignore_eos=True, cached=True)]

    def warm_up(self, case: BenchCase) -> list[BenchRequest]:
        answer_tokens = min(WARM_UP_TOKENS, self._options.max_tokens)
        return [BenchRequest(self._text[-min(WARM_UP_TOKENS, case.prefill) :], answer_tokens, 0.0, ignore_eos=True)]

    def _excerpt(self, number: int, length: int) -> list[int]:
        start = number * _PROMPT_OFFSET_TOKENS
        return [self._text[at % len(self._text)] for at in range(start, start + length)]


class _BandwidthProbe:
    """Measures how fast the machine reads memory at the moment."""

    def __init__(self) -> None:
        self._memory = np.ones(_PROBE_BYTES, np.uint8)
        self._rates_gb_s: list[float] = []

    def measure(self) -> None:
        if (native := step_library.library()) is not None:
            started_s = time.perf_counter()
            native.dspark_step_benchmark_read(self._memory.ctypes.data, self._memory.size, step_library.threads())
            self._rates_gb_s.append(self._memory.size / (time.perf_counter() - started_s) / 1e9)
            step_library.park_threads()

    def take_median(self) -> float | None:
        """Return the median of the rates since the last call, in GB/s, or None without the compiled library."""
        rates = self._rates_gb_s
        self._rates_gb_s = []
        return round(statistics.median(rates), 1) if rates else None


def run(options: LongContextOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Run the benchmark, and return the result object. The module's docstring lists its keys."""
    file = GgufFile(options.model)
    capacity = ComparedCapacity(slots=1, context=options.long_tokens + options.max_tokens + 1)
    serve_arguments = ["--enable-prefix-caching", *options.serve_arguments]
    own = DsparkServer(OWN, str(options.model), NO_DRAFTS, capacity, serve_arguments)
    kind = options.peer.kind
    peer = LlamaServer(options.peer, options.model, options.peer_threads, capacity, kind.usually_fastest)
    servers = {OWN: own, kind.engine: peer}
    with BenchRunner(log) as runner:
        runner.start(own, peer)
        dtype = own.facts()["dtype"]
        prompts = _Excerpts(call(own.url, "/tokenize", {"prompt": OWN_TEXT.read_text("utf-8")})["tokens"], options)
        probe = _BandwidthProbe()
        arms = [BenchArm(OWN, own, prepare=probe.measure), BenchArm(kind.engine, peer)]
        measured = {}
        read_gb_s = {}
        for case, repetitions in prompts.plan().items():
            measured[case] = runner.measure(case, arms, prompts, repetitions, logged_rate=_rate_of(case))
            read_gb_s[case] = probe.take_median()
        memory = {name: _measure_memory(server, file) for name, server in servers.items()}
    return {
        "model": options.model.name,
        "layers": file.sizes().layers,
        "version": __version__,
        "peer": kind.engine,
        "peer_version": peer.version,
        "peer_options": peer.tuning,
        "dtype": dtype,
        "processor": cores.cpu_name(),
        "cores": len(cores.choose().cores),
        "serve_arguments": list(options.serve_arguments),
        "cases": _summarize_cases(prompts, measured),
        "curves": _curves(prompts, measured),
        "read_gb_s": {str(case.prefill): rate for case, rate in read_gb_s.items() if case.answered},
        "memory": memory,
        "mtp_round": _measure_mtp_round(options, log) if has_head(file) else None,
        **runner.record.shared_keys(),
    }


def _summarize_cases(prompts: _Excerpts, measured: Mapping[BenchCase, _Measured]) -> dict[str, Any]:
    """Return the rows of the table. All extensions together make one row, and only the last continuation has one."""
    short, prefill = prompts.short, prompts.prefill
    long = prompts.continuations[-1]
    extensions = {name: [measured[case][name][0] for case in prompts.extensions] for name in measured[prefill]}
    return {
        short.name: _compare_speeds(measured[short], _decode_rate),
        prefill.name: _compare_speeds(measured[prefill], _prefill_rate),
        prompts.extensions[-1].name: _compare_speeds(extensions, _prefill_rate),
        f"decoding after {long.prefill:,}": _compare_speeds(measured[long], _decode_rate),
    }


def _curves(prompts: _Excerpts, measured: Mapping[BenchCase, _Measured]) -> dict[str, list[dict[str, Any]]]:
    """Return the speeds of decoding after each length, and of the prefill of the step that ends there."""
    cases = {"decoding": [prompts.short, *prompts.continuations], "prefill": [prompts.prefill, *prompts.extensions]}
    return {
        work: [{"context": case.prefill, **_compare_speeds(measured[case], _rate_of(case))} for case in of_work]
        for work, of_work in cases.items()
    }


def _rate_of(case: BenchCase) -> RateOf:
    return _decode_rate if case.answered else _prefill_rate


def _decode_rate(repetition: Repetition) -> float:
    return repetition.decode_rate


def _prefill_rate(repetition: Repetition) -> float:
    """Return the computed tokens per second. Those from the prefix cache do not count."""
    (answer,) = repetition.answers
    return (answer.prompt_tokens - answer.cached_tokens) / answer.ttft_s


def _compare_speeds(measured: _Measured, rate_of: RateOf) -> dict[str, Any]:
    rates = {name: [rate_of(repetition) for repetition in repetitions] for name, repetitions in measured.items()}
    return {
        "tok_s": {name: round(statistics.median(values), 2) for name, values in rates.items()},
        "ratio_quartiles": three_quartiles([own / peer for own, peer in zip(*rates.values(), strict=True)]),
        "cached_tokens": {name: [one.answers[0].cached_tokens for one in found] for name, found in measured.items()},
    }


def _measure_memory(server: ChildServer, file: GgufFile) -> dict[str, float]:
    """Return a server's memory, also relative to the file without its n-gram table, with and without its MTP head."""
    tensor_bytes = {name: tensor.data.nbytes for name, tensor in file.container.tensors.items()}
    file_bytes = sum(path.stat().st_size for path in gguf_paths(file.path)) - tensor_bytes.get(NGRAM_TABLE, 0)
    head_bytes = sum(size for name, size in tensor_bytes.items() if name.startswith(f"blk.{file.sizes().layers}."))
    pids = process_tree(server.child.pid)
    private_bytes = 1024 * sum(status_kib(pid, "RssAnon") + status_kib(pid, "RssShmem") for pid in pids)
    return {
        "private_mib": round(private_bytes / _MIB, 1),
        "resident_mib": round(sum(server_memory.resident_mib(server)), 1),
        "private_over_file": round(private_bytes / file_bytes, 3),
        "private_over_file_without_head": round(private_bytes / (file_bytes - head_bytes), 3),
    }


def _measure_mtp_round(options: LongContextOptions, log: Callable[[str], None]) -> dict[str, Any]:
    """Return the result of `bench step --mtp`, or its error. The minutes of measurements before it must not be lost."""
    log("timing rounds of the MTP head")
    command = [sys.executable, "-P", "-m", "dspark.cli", "bench", "step", "--mtp", "--json"]
    command += ["--target", str(options.model), "--context", str(options.short_tokens)]
    command += ["--mtp-drafts", str(MTP_DRAFTS), "--turns", str(_MTP_REPETITIONS)]
    ended = subprocess.run(command, capture_output=True, encoding="utf-8", check=False)
    if ended.returncode:
        return {"error": ended.stderr.strip().rpartition("\n")[2]}
    return dict(json.loads(ended.stdout))


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    peer = result["peer"]
    rows = [["", OWN, peer, "ratio", "quartiles"]]
    for name, case in result["cases"].items():
        speeds = [format_optional(case["tok_s"][server], 1) for server in (OWN, peer)]
        rows.append([f"{name}, tokens/s", *speeds, *_quartile_cells(case["ratio_quartiles"])])
    mtp_round = result["mtp_round"] or {}
    if quartiles := mtp_round.get("quartiles of that ratio"):
        rows.append([f"a round with {MTP_DRAFTS} MTP drafts, in plain steps", "", "", *_quartile_cells(quartiles)])
    for label, key, digits in (
        ("resident memory, MiB", "resident_mib", 0),
        ("private memory, MiB", "private_mib", 0),
        ("  over the file without its n-gram table", "private_over_file", 3),
        ("  and without its MTP head", "private_over_file_without_head", 3),
    ):
        rows.append(
            [label, *(format_optional(result["memory"][server][key], digits) for server in (OWN, peer)), "", ""]
        )
    heading = (
        f"{result['model']}, {result['layers']} layers, on {result['cores']} cores of {result['processor']}: "
        f"dspark {result['version']} ({result['dtype']}), {peer} {result['peer_version']}; medians, without drafts"
    )
    failures = [f"the MTP round was not measured: {mtp_round['error']}"] if "error" in mtp_round else []
    return "\n".join(
        [heading, "", tables.as_columns(rows), "", _format_points(result), "", *failures, *remarks(result)]
    )


def _format_points(result: Mapping[str, Any]) -> str:
    """Format each point of dspark's decoding beside the rate at which the machine read memory at that time."""
    rows = [["context", f"{OWN} decodes, tokens/s", "reading memory, GB/s"]]
    for point in result["curves"]["decoding"]:
        read_gb_s = result["read_gb_s"][str(point["context"])]
        rows.append([f"{point['context']:,}", format_optional(point["tok_s"][OWN], 1), format_optional(read_gb_s, 1)])
    return tables.as_columns(rows)


def _quartile_cells(quartiles: Sequence[float]) -> list[str]:
    first, median, third = map(format_optional, quartiles)
    return [median, f"{first} .. {third}"]
