"""`dspark bench prefixes`: what the disk tier gains after a restart, and what KV transfers cost another stream."""

import os
import statistics
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle, islice
from pathlib import Path
from typing import Any

from dspark.bench.cases import TARGET_ONLY, BenchRequest
from dspark.bench.metrics_reading import MetricsReading
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.runner import BenchRunner
from dspark.bench.streamed_completions import TimedCompletion
from dspark.models.saved import TRANSFER_BLOCK
from dspark.process.output import tables
from dspark.training.held_out import PROMPT_SETS
from dspark_spark.drafting.tap_store import BLOCK

ANSWER_TOKENS = 16
STARTS = ("computed", "from the page cache", "from the disk")


def run(
    target: str, speculative: str, length: int, arguments: Sequence[str], log: Callable[[str], None]
) -> dict[str, Any]:
    """Send the same prompt of `length` tokens to three servers in sequence, and return the result object."""
    answers: dict[str, TimedCompletion] = {}
    stream_tokens = 64 + 4 * length // TRANSFER_BLOCK
    with tempfile.TemporaryDirectory() as folder:
        words = [*arguments, "--enable-prefix-caching", "--prefix-cache-dir", folder]
        for start in STARTS:
            server = DsparkServer(
                "dspark serve", target, speculative, ComparedCapacity(2, length + 2 * stream_tokens), words
            )
            with BenchRunner(log) as runner:
                runner.start(server)
                prompt = list(islice(cycle(server.tokenize("\n".join(PROMPT_SETS["self"]))), length))
                if start == STARTS[-1]:
                    _evict_from_page_cache(Path(folder))
                answers[start] = _ask(server, prompt, ANSWER_TOKENS)
                if start == STARTS[-1]:
                    model = server.facts()["model"]
                    stream = _stream(server, prompt, stream_tokens)
        stored_mib = sum(path.stat().st_size for path in Path(folder).iterdir()) / 2**20
    computed = answers[STARTS[0]]
    starts = {
        name: {
            "cached_tokens": one.cached_tokens,
            "first_s": one.ttft_s,
            "over_computed": one.ttft_s / computed.ttft_s,
            "same_text": one.text == computed.text,
        }
        for name, one in answers.items()
    }
    return {"model": model, "starts": starts, "stored_mib": stored_mib, "stream": stream}


def _ask(
    server: DsparkServer, prompt: list[int], tokens: int, fields: Mapping[str, Any] | None = None
) -> TimedCompletion:
    body = BenchRequest(prompt, tokens, 0.0, ignore_eos=True).body() | {"cache_salt": "prefixes", **(fields or {})}
    return server.ask([body])[1][0]


def _evict_from_page_cache(folder: Path) -> None:
    """Evict the folder's files from the page cache. Only Linux supports that."""
    for path in folder.iterdir() if hasattr(os, "posix_fadvise") else ():
        with path.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _stream(server: DsparkServer, prompt: list[int], tokens: int) -> dict[str, float]:
    """Measure the stalls of a stream without drafts, while the other slot's prompt is offloaded and restored."""
    restored = "prefix_cache_restored_total"
    before = _total(server, restored)
    with ThreadPoolExecutor(1) as pool:
        streaming = pool.submit(_ask, server, prompt[1:3], tokens, TARGET_ONLY)
        while not (_total(server, "num_requests_running") or streaming.done()):
            time.sleep(0.02)
        _ask(server, prompt[2:4], 1, TARGET_ONLY)
        # A hit restores whole blocks. With one token beyond them, the stall is that of the transfer, not of a prefill.
        restorable_tokens = (len(prompt) - 1) // BLOCK * BLOCK
        _ask(server, prompt[: restorable_tokens + 1], 1, TARGET_ONLY)
        outlasts = not streaming.done()  # a tiny model's stream may end before the transfers do
        gaps = streaming.result().gaps_s
    step_s = statistics.median(gaps or [0.0])
    return {
        "outlasts_copies": outlasts,
        "restored_tokens": _total(server, restored) - before,
        "step_s": step_s,
        "longest_gap_s": max(gaps, default=0.0),
        "longest_stall_steps": max(gaps) / step_s - 1 if step_s else 0.0,
    }


def _total(server: DsparkServer, name: str) -> float:
    return MetricsReading(server.counters()).total(name)


def _rounded(figures: Mapping[str, Any]) -> list[Any]:
    return [round(one, 3) if isinstance(one, float) else one for one in figures.values()]


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    starts = result["starts"]
    stream = result["stream"]
    rows = [["prompt", *starts[STARTS[0]]], *([name, *_rounded(start)] for name, start in starts.items())]
    beside = [["stream during an offload and a restore", *stream], ["", *_rounded(stream)]]
    head = f"{result['model']}, {result['stored_mib']:.0f} MiB stored"
    return "\n\n".join([head, tables.as_columns(rows), tables.as_columns(beside)])
