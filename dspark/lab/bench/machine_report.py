"""`dspark bench report`: a one-page report on a machine's speed, for users to share. It runs on every system.

The report holds nothing private: no path, no name of a host or of a model, and only dspark's own prompts.
"""

from __future__ import annotations

import os
import platform
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from statistics import median
from typing import Any

from dspark import __version__, native, system
from dspark.app.options.settings import Http, ModelOptions
from dspark.app.serving import cores, default_pair, model_setup, process_setup
from dspark.errors import UserError
from dspark.lab.bench.perplexity import OWN_TEXT
from dspark.lab.bench.serial_time import PassLogs, pass_logs
from dspark.lab.bench.streamed_completions import Answer, ask, call
from dspark.models.engines.engine import ModelEngine
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.process import topology
from dspark.process.host_memory import free_bytes
from dspark.reports.tables import Rows, as_markdown
from dspark.training.held_out import PROMPT_SETS, chat

PROMPT_TOKENS = 128
ANSWER_TOKENS = 96
SERIAL_NOTE = "The serial time is the part of a step with drafts that lies outside the passes of both models."
Log = Callable[[str], None]


def page(target: str | None, seconds: float, log: Log) -> str:
    """Return the report in Markdown.

    The gain of drafts is measured with `target`, or with the default model if that is None. Raises UserError.
    """
    usual, _ = default_pair.choose(ModelOptions(default_pair.TARGET), Http(), "{}", lambda name: False)
    process_setup.prepare(usual)
    engine = model_setup.open_engine(usual)
    served = engine if target is None else model_setup.describe(ModelOptions(target)).engine
    sections = {
        "The machine": as_markdown(_machine()),
        f"Speed by threads, with {_sizes(engine)}": as_markdown(_by_threads(engine, 0.3 * seconds, log)),
    }
    with pass_logs() as logs, _served(target, logs, log) as url:
        facts = call(url, "/version")["engine"]
        how = ", ".join(f"{key} {facts[key]}" for key in ("engine", "kernels", "dtype", "num_speculative_tokens"))
        gains = as_markdown(_gains(url, logs, seconds, log))
        sections[f"The gain of drafts, with {_sizes(served)}"] = f"{how}\n\n{gains}\n\n{SERIAL_NOTE}"
    return f"# dspark {__version__} on one machine\n" + "".join(f"\n## {k}\n\n{v}\n" for k, v in sections.items())


def _sizes(engine: ModelEngine) -> str:
    model = engine.description
    return f"{engine.weight_bytes() / 1e9:.2f} GB of weights in {model.layers} layers of width {model.hidden_size}"


def _machine() -> Rows:
    all_cores = topology.cores()
    return [
        ["", "this machine"],
        ["system", f"{platform.system()} {platform.machine()}, Python {platform.python_version()}"],
        ["processor", cores.cpu_name()],
        [
            "cores",
            f"{len(all_cores)}, {len(topology.fastest(all_cores))} of them fast, {len(system.allowed_cpus())} CPUs",
        ],
        ["quota of cores", topology.cpu_quota() or "none"],
        ["threads chosen", step_library.threads()],
        ["memory", f"{free_bytes(steady=True) / 2**30:.0f} GiB"],
        ["kernels, the last is chosen", ", ".join(step_library.usable_instructions())],
        ["sampling kernels", "compiled" if native.choice().library else "numpy"],
    ]


def thread_counts(chosen: int, physical: int, cpus: int) -> list[int]:
    return sorted({chosen, physical, cpus, *(1 << n for n in range(cpus.bit_length()))})


def _by_threads(engine: ModelEngine, seconds: float, log: Log) -> Rows:
    """Time prefill and decode for each thread count. The counts alternate, so that drift of the machine cancels."""
    text = engine.source.tokenizer().encode(OWN_TEXT.read_text("utf-8"))[: PROMPT_TOKENS + 6]
    if not isinstance(model := engine.load(len(text)), PackedTarget):
        raise UserError("the compiled kernels are missing: `dspark doctor` says how to get them")
    cache = model.new_cache(1, len(text))
    weights = model.read_weights()
    cases: list[Callable[[], object]] = [
        lambda: model.forward(cache, [Segment(0, 0, text[:PROMPT_TOKENS])], logit_rows=()),
        lambda: model.forward(cache, [Segment(0, PROMPT_TOKENS, text[PROMPT_TOKENS:][:1])]),
        lambda: model.forward(cache, [Segment(0, PROMPT_TOKENS, text[PROMPT_TOKENS:])]),
        model.read_weights,
    ]
    counts = thread_counts(step_library.threads(), len(topology.cores()), len(system.allowed_cpus()))
    log(f"timing passes on {', '.join(map(str, counts))} threads, for {seconds:.0f} s")
    timed: dict[int, list[list[float]]] = {threads: [] for threads in counts}
    for _ in _repeat_for(seconds):
        for threads in counts:
            model.use_threads(threads)
            timed[threads].append([_seconds(case) for case in cases])
    rows: list[Sequence[object]] = [
        ["threads", "prefill, tokens/s", "decode, tokens/s", "time of 6 tokens / 1", "GB/s read"]
    ]
    for threads, repetitions in timed.items():
        prompt, one, six, reading = map(median, zip(*repetitions, strict=True))
        rows.append([threads, round(PROMPT_TOKENS / prompt), *_rounded(1 / one, six / one, weights / 1e9 / reading)])
    return rows


def _gains(url: str, logs: PassLogs, seconds: float, log: Log) -> Rows:
    """Measure the speedup by answering each prompt with and without drafts, in alternating order."""
    prompts = PROMPT_SETS["people"]
    rows: list[Sequence[object]] = [
        ["temperature", "prompts", "alone, tokens/s", "with drafts", "gain", "tokens per step", "serial ms per step"]
    ]
    for temperature in (0, 1):
        log(f"answering with and without drafts at temperature {temperature}, for {0.3 * seconds:.0f} s")
        arms: dict[bool, list[Answer]] = {False: [], True: []}
        ask(url, {**chat("Say hello."), "temperature": temperature, "max_tokens": 16})
        for repetition in _repeat_for(0.3 * seconds):
            for drafts in (repetition % 2 == 0, repetition % 2 == 1):
                fields = {"temperature": temperature, "max_tokens": ANSWER_TOKENS, "dspark_speculate": drafts}
                # With a salt of its own, an answer gets nothing from an earlier one.
                salt = {"cache_salt": f"{temperature} {repetition} {drafts}"}
                arms[drafts].append(ask(url, {**chat(prompts[repetition % len(prompts)]), **fields, **salt}))
        tokens = {drafts: sum(one.completion_tokens for one in arm) for drafts, arm in arms.items()}
        alone, drafted = (tokens[drafts] / sum(one.total_s for one in arm) for drafts, arm in arms.items())
        steps = tokens[True] - sum(one.speculation.get("accepted", 0) for one in arms[True])
        figures = _rounded(alone, drafted, drafted / alone, tokens[True] / steps)
        serial_ms = [ms for ms in logs.serial_ms_per_step(arms[True]) if ms is not None]
        rows.append([temperature, len(arms[True]), *figures, f"{median(serial_ms):.2f}" if serial_ms else "-"])
    return rows


@contextmanager
def _served(target: str | None, logs: PassLogs, log: Log) -> Iterator[str]:
    """`dspark serve` as the user would start it, and its URL."""
    command = [
        sys.executable,
        "-P",
        "-m",
        "dspark.cli",
        "serve",
        "--join-listen=off",
        "--port",
        "0",
        *(["--target", target] if target else []),
    ]
    pipes: dict[str, Any] = {
        "stdin": subprocess.DEVNULL,
        "stdout": subprocess.PIPE,
        "stderr": subprocess.STDOUT,
        "text": True,
        "env": logs.add_to(os.environ),
    }
    with system.Child(command, **pipes) as server:
        assert server.stdout is not None
        try:
            for line in server.stdout:
                log(line.rstrip())
                if line.startswith("ready: "):
                    threading.Thread(target=deque, args=(server.stdout, 0), daemon=True).start()  # or its pipe fills
                    yield line.split()[1]
                    return
            raise UserError(f"`dspark serve` has ended with status {server.wait()}: see the lines above")
        finally:
            server.terminate()
            server.wait()


def _repeat_for(seconds: float) -> Iterator[int]:
    """Yield the numbers of repetitions until `seconds` have passed, and at least one."""
    end = time.monotonic() + seconds
    for repetition in count():
        yield repetition
        if time.monotonic() >= end:
            return


def _seconds(work: Callable[[], object]) -> float:
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def _rounded(*figures: float) -> list[str]:
    return [f"{figure:.{2 if figure < 10 else 1}f}" for figure in figures]
