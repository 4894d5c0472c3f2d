"""A tensor-parallel group beside one rank, through HTTP: equal tokens, speed, and how soon a failed rank shows.

It compares greedy and seeded requests. `--faults` then kills a rank and later stops one, and times the recovery.
"""

import os
import signal
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from dspark.bench.cases import BenchCase, BenchPrompts
from dspark.bench.peer_servers import START_TIMEOUT_S, ChildServer, RunningBenchServer, dspark_child
from dspark.bench.processes import process_tree
from dspark.bench.record import median, ratios
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.streamed_completions import SILENCE_S, RequestFailed, call
from dspark.errors import UserError
from dspark.process.output import tables
from dspark.training.held_out import PROMPT_SETS

CASES = (BenchCase("greedy", 1), BenchCase("seeded", 1, temperature=0.8, seeded=True))
_FAULTS = {"killed": signal.SIGKILL, "stopped": signal.SIGSTOP}


def run(
    arguments: Sequence[str], size: int, prompts: int, tokens: int, faults: bool, log: Callable[[str], None]
) -> dict[str, Any]:
    """Start `dspark serve` with these arguments twice, on one rank and on `size`, and compare the two."""

    def server(ranks: int) -> ChildServer:
        name = f"--tp {ranks}"
        words = ["serve", "--port", "0", "--tp", str(ranks), *arguments]
        return ChildServer(name, dspark_child(name, words, "ready: "))

    one = server(1)
    group = server(size)
    with BenchRunner(log) as runner:
        runner.start(one)
        began = time.monotonic()
        runner.start(group)
        result = {"start_s": time.monotonic() - began, **compare([one, group], prompts, tokens, log)}
        return result | {name: _fault(group, _FAULTS[name]) for name in _FAULTS if faults}


def compare(
    servers: Sequence[RunningBenchServer], prompts: int, tokens: int, log: Callable[[str], None]
) -> dict[str, Any]:
    """One rank and the group, which both run, answer each prompt (see `runner`)."""
    names = ("one rank", "group")
    fields = {"dspark_token_origins": True}
    arms = [BenchArm(name, server, fields) for name, server in zip(names, servers, strict=True)]
    requests = BenchPrompts(servers[0].tokenize, PROMPT_SETS["people"], tokens, ignore_eos=True)
    runner = BenchRunner(log)
    result = {}
    for case in CASES:
        one, group = runner.measure(case, arms, requests, prompts).values()
        result[case.name] = {
            "identical": sum(a.answers[0].token_ids == b.answers[0].token_ids for a, b in zip(one, group, strict=True)),
            "prompts": prompts,
            "tokens_per_s": [median([repetition.rate for repetition in side]) for side in (one, group)],
            "ratio": median(ratios(group, one, "rate")),
        }
    return result


def _fault(group: ChildServer, number: int) -> dict[str, float]:
    """Return the seconds from the signal to a client's error, to /ready's 503, and to its next 200.

    With ranks on CPUs, the request only has to wait. `request_failed` is then false, and the first two are the time of
    its answer, which is when the client learns the outcome. They are always numbers, since scripts compute with them.
    """
    server = group.child
    url = group.url
    body = {"prompt": PROMPT_SETS["people"][0], "max_tokens": 8, "ignore_eos": True}
    rank = next(
        pid for pid in process_tree(server.pid) if b"--master-port" in Path(f"/proc/{pid}/cmdline").read_bytes()
    )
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

    request_failed = False
    try:
        call(url, "/v1/completions", body, SILENCE_S)
    except RequestFailed:
        request_failed = True
    outcome_s = time.monotonic() - began
    return {
        "request_failed": request_failed,
        "error_s": outcome_s,
        "unready_s": seconds_until(lambda: call(url, "/ready"), ": 503") if request_failed else outcome_s,
        "ready_s": seconds_until(lambda: call(url, "/ready"), None),
    }


def as_table(result: Mapping[str, Any]) -> str:
    rows = [["", "same tokens", "one rank, tok/s", "group, tok/s", "ratio"]]
    for name, one in ((case.name, result[case.name]) for case in CASES):
        rows.append([name, "{identical} of {prompts}".format(**one), *one["tokens_per_s"], one["ratio"]])
    lines = [tables.as_columns(rows)]
    if "start_s" in result:
        lines.append(f"the group started in {result['start_s']:.1f} s")
    return "\n".join(lines + [_describe_fault(name, result[name]) for name in _FAULTS if name in result])


def _describe_fault(name: str, times: Mapping[str, float]) -> str:
    if not times["request_failed"]:
        return f"a rank {name}: no error, and the answer came after {times['error_s']:.1f} s"
    row = "a rank {name}: client's error after {error_s:.2f} s, 503 by {unready_s:.2f} s, ready after {ready_s:.1f} s"
    return row.format(name=name, **times)
