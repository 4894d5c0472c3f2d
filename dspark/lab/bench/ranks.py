"""A tensor-parallel group beside one rank, through HTTP: equal tokens, speed, and how soon a failed rank shows."""

from __future__ import annotations

import os
import signal
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from dspark.errors import UserError
from dspark.lab.bench.held_out import PROMPTS
from dspark.lab.bench.peer_servers import START_TIMEOUT_S
from dspark.lab.bench.streamed_completions import SILENCE_S, RequestFailed, call
from dspark.lab.chaos.processes import Child, family, left_on_signals

_SAMPLING = {"greedy": 0.0, "seeded": 0.8}
_FAULTS = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP}


def run(arguments: Sequence[str], size: int, prompts: int, tokens: int, faults: bool) -> dict[str, Any]:
    """Start `dspark serve` with these arguments twice, on one rank and on `size`, and compare the two."""
    urls = []
    with left_on_signals(), ExitStack() as stack:
        for ranks in (1, size):
            command = [sys.executable, "-m", "dspark.cli", "serve", "--port", "0", "--tp", str(ranks), *arguments]
            server, began = Child(f"--tp {ranks}", command, "ready: ", Path(os.devnull)), time.monotonic()
            stack.callback(server.stop)
            server.start()
            urls.append(server.wait_ready(START_TIMEOUT_S).split()[0])
        result = {"start_s": time.monotonic() - began, **compare(urls, prompts, tokens)}
        for name in _FAULTS if faults else ():
            result[name] = _fault(server, urls[1], _FAULTS[name])
    return result


def compare(urls: Sequence[str], prompts: int, tokens: int) -> dict[str, Any]:
    """Both servers answer each prompt, and take turns in going first."""
    result = {}
    for name, temperature in _SAMPLING.items():
        same, rates = 0, []
        for number, prompt in enumerate(PROMPTS[:prompts]):
            fields = {"temperature": temperature, "seed": number, "max_tokens": tokens}
            answers = {side: _ask(urls[side], prompt, fields) for side in (number % 2, 1 - number % 2)}
            same += answers[0][0] == answers[1][0]
            rates.append([tokens / answers[side][1] for side in (0, 1)])
        result[name] = {
            "identical": same,
            "prompts": len(rates),
            "tokens_per_s": [statistics.median(side) for side in zip(*rates, strict=True)],
            "ratio": statistics.median(group / alone for alone, group in rates),
        }
    return result


def _ask(url: str, prompt: str, fields: dict[str, float]) -> tuple[list[int], float]:
    body = {"model": call(url, "/v1/models")["data"][0]["id"], "messages": [{"role": "user", "content": prompt}]}
    body |= {"ignore_eos": True, "dspark_token_origins": True, **fields}
    began = time.perf_counter()
    answer = call(url, "/v1/chat/completions", body, SILENCE_S)
    return answer["choices"][0]["dspark"]["token_ids"], time.perf_counter() - began


def _fault(server: Child, url: str, number: int) -> dict[str, float]:
    """Seconds from the signal to a client's error, to /ready's 503, and to its next 200."""
    rank = next(pid for pid in family(server.pid) if b"--master-port" in Path(f"/proc/{pid}/cmdline").read_bytes())
    began = time.monotonic()
    os.kill(rank, number)

    def seconds_until(request: Callable[[], object], error: str | None) -> float:
        while time.monotonic() - began < START_TIMEOUT_S:
            try:
                request()
                is_there = error is None
            except RequestFailed as failure:
                is_there = error is not None and error in str(failure)
            if is_there:
                return time.monotonic() - began
            time.sleep(0.05)
        raise UserError(server.with_last_lines("did not fail and come back"))

    return {
        "error_s": seconds_until(lambda: _ask(url, PROMPTS[0], {"max_tokens": 8}), ": 50"),
        "unready_s": seconds_until(lambda: call(url, "/ready"), ": 503"),
        "ready_s": seconds_until(lambda: call(url, "/ready"), None),
    }


def as_table(result: dict[str, Any]) -> str:
    lines = ["        same tokens  one rank, tok/s  group, tok/s  ratio"]
    row = "{name}  {identical:>5} of {prompts:<2}  {tokens_per_s[0]:>15.1f}  {tokens_per_s[1]:>12.1f}  {ratio:>5.2f}"
    lines += [row.format(name=name, **result[name]) for name in _SAMPLING]
    if "start_s" in result:
        lines.append(f"the group started in {result['start_s']:.1f} s")
    row = "a rank {name}: client's error after {error_s:.2f} s, 503 by {unready_s:.2f} s, ready after {ready_s:.1f} s"
    return "\n".join(lines + [row.format(name=name, **result[name]) for name in _FAULTS if name in result])
