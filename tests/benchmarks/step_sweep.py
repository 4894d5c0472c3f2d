"""`dspark bench step --contexts`: passes and prefill chunks by context length, against the machine's limits.

Every ratio is taken within one repetition, so that slow drift of the machine cancels out.

`dspark bench step --target FILE --contexts 4096,16384,32768` times one request's passes after each of those numbers of
tokens. `--rows` lists the numbers of tokens in a pass, by default 1 and 4, and `--prefill-tokens` is the size of a
prefill chunk, by default 64. Each repetition runs all of them on another part of the text. Long contexts take seconds
for each chunk, so lower `--repetitions`.

Every figure is a median with its quartiles. With `--json`, each entry of `passes` has `context`, `rows`, `is_prefill`,
and these keys as lists of the three quartiles:

- `ms`: the time of the pass
- `touched_mb`: the weights, KV entries and recurrent states that it reads, each counted once
- `experts_mb`: in a MoE model, the part of that in the distinct experts which its tokens really chose, as the pass
  itself counts them
- `over_reading`: `ms` over the time of a plain reading of `touched_mb`
- `attention_ms`: how much longer it takes than the same pass after 64 tokens, which is therefore always measured too
- `attention_over_reading`: that over the time of reading as many bytes as the additional KV entries have
- `attention_over_arithmetic`: that over the time of the additional products in registers: of bytes where attention
  multiplies bytes, and otherwise of floats, also for 16-bit integers
- `other_ms`, `speed_over_other`: with `--against`, the other build's time, and that over `ms`

`--against PATH` takes another checkout or environment, as `bench spec` does. That build loads the target with the same
options in a process of its own, and the two take turns to go first in each pass. It need not have this command itself.
For Qwen4, `attention_ms` includes the indexer, whose bytes and products are not counted.
"""

import ctypes
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from copy import replace
from dataclasses import asdict
from pathlib import Path
from typing import Any, Protocol

from dspark.bench.report import milliseconds, three_quartiles
from dspark.errors import UserError
from dspark.models.config import DecoderConfig, LayerSizes, kv_bytes_per_token
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weights import best_instructions
from dspark.process.output import tables
from tests.benchmarks import packed_probes, timed_passes
from tests.benchmarks.timed_passes import Pass, PassTimer, Setup

SHORT_CONTEXT = 64
"""The time of attention is what a pass takes longer than the same pass after this many positions."""

_LABELS = {
    "ms": "ms",
    "touched_mb": "MB touched",
    "experts_mb": "of them experts",
    "over_reading": "over reading them",
    "attention_ms": "attention, ms",
    "attention_over_reading": "over reading the KV cache",
    "attention_over_arithmetic": "over its arithmetic",
    "other_ms": "other build, ms",
    "speed_over_other": "speed over other",
}


class Timer(Protocol):
    def time_ms(self, one: Pass) -> float: ...


class OtherBuild:
    """The `PassTimer` of another build, in a process of its own."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def time_ms(self, one: Pass) -> float:
        assert self._process.stdin
        with suppress(BrokenPipeError):  # `read_line` reports that
            print(json.dumps(asdict(one)), file=self._process.stdin, flush=True)
        return float(self.read_line())

    def read_line(self) -> str:
        assert self._process.stdout
        if not (line := self._process.stdout.readline()):
            raise UserError("--against: the other build has ended with the error above: give a more recent build")
        return line


@contextmanager
def started(program: Path, setup: Setup) -> Iterator[OtherBuild]:
    """Start `timed_passes` with the Python of the environment that has the executable `program`."""
    python = program.resolve().with_name("python.exe" if sys.platform == "win32" else "python")
    if not python.is_file():
        raise UserError(f"--against: there is no {python}: give a virtual environment, or a checkout that has one")
    command = [str(python), "-P", timed_passes.__file__, json.dumps(asdict(setup))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            other = OtherBuild(process)
            other.read_line()
            yield other
        finally:
            process.kill()


def passes_of(contexts: Sequence[int], row_counts: Sequence[int], prefill_tokens: int) -> list[Pass]:
    """List the passes to time, by ascending context. With any longer context, `SHORT_CONTEXT` is among them."""
    all_contexts = {*contexts, min(SHORT_CONTEXT, max(contexts))}
    kinds = [(rows, False) for rows in dict.fromkeys(row_counts)]
    if prefill_tokens:
        kinds.append((prefill_tokens, True))
    return [Pass(context, rows, is_prefill) for context in sorted(all_contexts) for rows, is_prefill in kinds]


def run(setup: Setup, passes: Sequence[Pass], repetitions: int, against: Path | None = None) -> dict[str, Any]:
    """Run the benchmark, and return the result that the module's docstring describes."""
    timer = PassTimer.load(setup)
    with ExitStack() as stack:
        other = stack.enter_context(started(against, setup)) if against else None
        rows = measure(timer, passes, repetitions, other)
    facts = {"instructions": best_instructions(), "kv_cache_dtype": setup.kv_cache_dtype, "repetitions": repetitions}
    return {**facts, "against": str(against) if against else None, "passes": rows}


def measure(timer: PassTimer, passes: Sequence[Pass], repetitions: int, other: Timer | None) -> list[dict[str, Any]]:
    """Return each pass with the quartiles of its figures."""
    largest = max(passes, key=lambda one: (one.rows, -one.context))
    for build in filter(None, (timer, other)):
        build.time_ms(largest)  # the first pass maps its scratch memory
    samples: dict[Pass, dict[str, list[float]]] = {one: defaultdict(list) for one in passes}
    for repetition in range(repetitions):
        text_offset = repetition * len(timer.text) // repetitions
        for one in passes:
            with_text = replace(one, text_offset=text_offset)
            figures = _time_builds(timer, other, with_text, other_first=repetition % 2 == 1)
            if one.context > SHORT_CONTEXT:
                short_ms = samples[replace(one, context=SHORT_CONTEXT)]["ms"][-1]
                figures |= _attention_figures(timer.model, one, figures["ms"] - short_ms)
            for name, value in figures.items():
                samples[one][name].append(value)
    return [
        {"context": one.context, "rows": one.rows, "is_prefill": one.is_prefill}
        | {name: three_quartiles(values) for name, values in by_name.items()}
        for one, by_name in samples.items()
    ]


def _time_builds(timer: PassTimer, other: Timer | None, one: Pass, *, other_first: bool) -> dict[str, float]:
    if other is None:
        return _time_pass(timer, one)
    if other_first:
        other_ms = other.time_ms(one)
        figures = _time_pass(timer, one)
    else:
        figures = _time_pass(timer, one)
        other_ms = other.time_ms(one)
    return figures | {"other_ms": other_ms, "speed_over_other": other_ms / figures["ms"]}


def _time_pass(timer: PassTimer, one: Pass) -> dict[str, float]:
    """Time a pass, and then a plain reading of as many bytes as it has touched."""
    model = timer.model
    expert_bytes = ctypes.c_int64()
    packed_probes.count_expert_bytes(model, expert_bytes)
    pass_ms = timer.time_ms(one)
    packed_probes.count_expert_bytes(model, None)
    weight_bytes = packed_probes.dense_weight_bytes(model) + expert_bytes.value
    touched_bytes = weight_bytes + _state_bytes(model.config) + kv_bytes_read(model, one)
    reading_ms = milliseconds(lambda: packed_probes.read_bytes(model, touched_bytes))
    figures = {"ms": pass_ms, "touched_mb": touched_bytes / 1e6, "over_reading": pass_ms / reading_ms}
    if model.config.experts:
        figures["experts_mb"] = expert_bytes.value / 1e6
    return figures


def _attention_figures(model: PackedTarget, one: Pass, attention_ms: float) -> dict[str, float]:
    """Compare the time that a pass takes longer than after `SHORT_CONTEXT` with the work that it does more."""
    short = replace(one, context=SHORT_CONTEXT)
    kv_bytes = kv_bytes_read(model, one) - kv_bytes_read(model, short)
    products = attention_products(model.config, one) - attention_products(model.config, short)
    in_floats = model.kv_bytes > 1 or model.config.indexer is not None
    return {
        "attention_ms": attention_ms,
        "attention_over_reading": attention_ms / milliseconds(lambda: packed_probes.read_bytes(model, kv_bytes)),
        "attention_over_arithmetic": attention_ms
        / milliseconds(lambda: packed_probes.multiply(model, products, in_floats=in_floats)),
    }


def kv_bytes_read(model: PackedTarget, one: Pass) -> int:
    """Return the bytes of KV cache that the last row of a pass attends to. An indexer's keys are not counted."""
    config = model.config
    end = one.context + one.rows
    return sum(
        _attended_positions(config, layer, end) * kv_bytes_per_token([layer], model.kv_bytes)
        for layer in _attention_layers(config)
    )


def _state_bytes(config: DecoderConfig) -> int:
    """Return the size of a slot's recurrent states, which are in fp32."""
    net = config.delta_net
    return 4 * len(net.layers) * net.value_heads * net.key_dim * net.value_dim if net else 0


def attention_products(config: DecoderConfig, one: Pass) -> int:
    """Return the number of products of a pass's queries with keys, and of its softmax weights with values."""
    return sum(
        2 * config.heads * layer.head_dim * _attended_positions(config, layer, one.context + row + 1)
        for layer in _attention_layers(config)
        for row in range(one.rows)
    )


def _attention_layers(config: DecoderConfig) -> list[LayerSizes]:
    return [layer for layer in map(config.layer, range(config.layers)) if layer.kv_heads]


def _attended_positions(config: DecoderConfig, layer: LayerSizes, end: int) -> int:
    limit = config.indexer.budget_tokens if config.indexer else layer.window
    return min(end, limit or end)


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text, with a table for each context length."""
    against = f", against {result['against']}" if result["against"] else ""
    lines = [
        "{instructions}, --kv-cache-dtype {kv_cache_dtype}, {repetitions} repetitions".format(**result)
        + f"{against}: medians (quartiles)"
    ]
    for context in dict.fromkeys(one["context"] for one in result["passes"]):
        passes = [one for one in result["passes"] if one["context"] == context]
        titles = [f"prefill of {one['rows']}" if one["is_prefill"] else f"{one['rows']} row(s)" for one in passes]
        rows = [[f"after {context:,} tokens", *titles]]
        rows += [
            [f"  {label}", *(_cell(name, one[name]) for one in passes)]
            for name, label in _LABELS.items()
            if name in passes[0]
        ]
        lines += ["", tables.as_columns(rows)]
    return "\n".join(lines)


def _cell(name: str, quartiles: Sequence[float]) -> str:
    digits = 3 if "over" in name else 1
    first, median, third = (f"{value:.{digits}f}" for value in quartiles)
    return median if first == third else f"{median} ({first} to {third})"
