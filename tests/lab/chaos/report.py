"""The result of a run as an object and as tables.

These keys are the checks, and each says what must hold:

- `wrong_tokens`: Greedy and seeded texts equal the reference.
- `law`: Sampled texts of three tokens follow the target's distribution, by a chi-square test at alpha 1e-6.
- `hung`: Every request ends within `--deadline`.
- `failed`: Every request gets status 200 and no error event.
- `bad_200`: Every answer has tokens and a finish reason.
- `wrong_usage`: Every answer has the right token counts.
- `leaked`: After the load, no request runs, no lease is held, and no worker has an open slot.
- `faults_unverified`: Exit statuses, proxy counters or metrics show that every fault took effect and then healed.
- `rss`: No process grows by more than 24 MiB or 5 %, whichever is larger.
- `verified_drafts`, `accepted_drafts`, `accepted_from_workers`, `verified_copies`, `accepted_copies`, `cached_tokens`:
  Each that applies to the method is at least 1 for every 50 tokens answered.
- `ahead_hits`, `ahead_misses`: A draft model has guessed both right and wrong.
- `alarm`: Tokens were drafted, and the alarm `zero_acceptance` stayed at 0.

The other keys describe the run:

- `ok`, `problems`: the verdict, and the first 20 problems
- `requests`: all requests, which are `completed`, `cancelled` or failed
- `predictions`: the requests that had a prediction
- `faults`, `faults_skipped`: the faults that were injected, and those that never began
- `kinds`: for each kind of fault, how often it was `injected` and `verified`, and the longest time to heal
- `inter_token_ms`: the time between tokens `inside` and `outside` of faults, as `n`, `p50`, `p99` and `max`
- `respeculate_ms`: the time from a kill to each stream's next drafted token, which may come from prompt lookup
- `endpoint`, inside `respeculate_ms`: the verifier's own measurement of that, for the requests that lost their worker
- `endurance`: in endurance runs: `from_minute` and `to_minute`, the `requests` in that time, the `acceptance` of the
  two thirds, and for each of the `processes` its `mib`, `files`, `threads` and `children`, with `growth_` and `bound_`
  of each
- `program`, `pair`, `method`, `dtype`, `seed`, `workers`, `concurrency`, `minutes`, `interrupted`, `report`: facts of
  the run

The folder `--report`, by default `runs/chaos-DATE-TIME`, gets `result.json`, the workers file and each process's log.
Its `history.ndjson` has a line for each reference text, request, fault and sample. Ctrl-C still prints the summary.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from tests.lab.chaos.endurance import endurance_lines
from tests.lab.chaos.judge import (
    CHANGES,
    COPIED,
    COUNTS,
    DISK_TIER,
    EXERCISED,
    GUESSES,
    IMAGES,
    RANK_CHANGES,
    SHOWN_PROBLEMS,
    Findings,
    Verdict,
)
from tests.lab.chaos.latency import Window, inter_token_s, percentile, respeculation_s
from tests.lab.chaos.nemesis import Injected

LOSSES = ("kill", "kill_all", "takeover")


def result(
    findings: Findings, verdict: Verdict, facts: Mapping[str, object], server: Mapping[str, float]
) -> dict[str, Any]:
    """Return the result object. `facts` describe the run, and `server` has the endpoint's own failover times."""
    return {
        **verdict.counts,
        **findings.exercised,
        "predictions": sum(bool(answer.case.prediction) for answer in findings.answers),
        "ok": verdict.ok,
        "kinds": _kinds(findings.faults),
        "inter_token_ms": _inter_token(findings),
        "respeculate_ms": _respeculate(findings, server),
        "rss": [_rounded(asdict(row)) for row in findings.memory],
        "law": _rounded(asdict(findings.distribution)),
        "alarm": findings.alarm,
        **facts,
        "problems": verdict.problems[:SHOWN_PROBLEMS],
    }


def _rounded(values: dict[str, Any]) -> dict[str, Any]:
    """Floats to figures that mean something; p keeps its own."""
    return {name: round(v, 3) if isinstance(v, float) and name != "p" else v for name, v in values.items()}


def _kinds(faults: Sequence[Injected]) -> dict[str, dict[str, Any]]:
    table: dict[str, dict[str, Any]] = {}
    for kind in sorted({fault.planned.kind for fault in faults}):
        of_kind = [fault for fault in faults if fault.planned.kind == kind]
        windows = [f.recovered - f.injected for f in of_kind if f.recovered is not None and f.injected is not None]
        table[kind] = {
            "injected": len(of_kind),
            "verified": sum(fault.ok for fault in of_kind),
            "window_s_max": round(max(windows), 1) if windows else None,
        }
    return table


def _windows(faults: Sequence[Injected]) -> list[Window]:
    """A fault that was never shown to be healed lasts for ever."""
    return [(f.injected, f.recovered or float("inf")) for f in faults if f.injected is not None]


def _ms(values: Sequence[float]) -> dict[str, float | int | None]:
    found = {"p50": percentile(values, 0.5), "p99": percentile(values, 0.99), "max": max(values, default=None)}
    return {"n": len(values), **{name: None if v is None else round(1000 * v, 1) for name, v in found.items()}}


def _inter_token(findings: Findings) -> dict[str, Any]:
    streams = [answer for answer in findings.answers if answer.stream]
    inside, outside = inter_token_s(streams, _windows(findings.faults))
    return {"inside": _ms(inside), "outside": _ms(outside)}


def _respeculate(findings: Findings, server: Mapping[str, float]) -> dict[str, Any]:
    times = {
        kind: [
            seconds
            for fault in findings.faults
            if fault.planned.kind == kind and fault.injected is not None
            for seconds in respeculation_s(findings.answers, fault.injected)
        ]
        for kind in LOSSES
    }
    return {**{kind: _ms(values) for kind, values in times.items()}, "endpoint": dict(server)}


def as_json(values: Mapping[str, Any]) -> str:
    """One object."""
    return json.dumps(values, indent=1)


def as_text(values: Mapping[str, Any]) -> str:
    """Tables for people."""
    lines = _tables(values) if "requests" in values else []
    lines += ["", *endurance_lines(values["endurance"])] if "endurance" in values else []
    lines += [f"PROBLEM {problem}" for problem in values["problems"]]
    return "\n".join([*lines, "all right" if values["ok"] else "NOT all right"]).lstrip()


def _tables(values: Mapping[str, Any]) -> list[str]:
    names = [*COUNTS, *EXERCISED, "accepted_from_workers", *COPIED, *GUESSES, *CHANGES, *RANK_CHANGES]
    names += [*IMAGES, *DISK_TIER, "predictions"]
    lines = [f"{name:22} {values[name]:>10,}" for name in names if name in values]
    lines += ["", f"{'fault':16}{'injected':>10}{'verified':>10}{'longest, s':>12}"]
    for kind, row in values["kinds"].items():
        lines.append(f"{kind:16}{row['injected']:>10}{row['verified']:>10}{row['window_s_max'] or '-':>12}")
    lines += ["", f"{'ms':34}{'n':>8}{'p50':>10}{'p99':>10}{'max':>10}"]
    times = {f"inter-token, {where} faults": row for where, row in values["inter_token_ms"].items()}
    times |= {f"speculates again after {kind}": values["respeculate_ms"][kind] for kind in LOSSES}
    for name, row in times.items():
        lines.append(
            f"{name:34}{row['n']:>8}" + "".join(f"{row[k] if row['n'] else '-':>10}" for k in ("p50", "p99", "max"))
        )
    endpoint = values["respeculate_ms"]["endpoint"]
    lines += [f"{'of the affected, at the endpoint':34}{endpoint['n']:>8.0f}  mean {endpoint['mean_ms']} ms"]
    lines += ["", f"{'process':14}{'pid':>9}{'s':>8}{'MiB':>9}{'to':>9}{'MiB/min':>9}"]
    for row in values["rss"]:
        slope = "-" if row["slope_mib_min"] is None else f"{row['slope_mib_min']:.2f}"
        sizes = f"{row['first_mib']:>9.1f}{row['last_mib']:>9.1f}"
        lines.append(f"{row['name']:14}{row['pid']:>9}{row['seconds']:>8.0f}{sizes}{slope:>9}")
    test = values["law"]
    lines += [
        "",
        f"distribution in ratio mode: {test['samples']} texts, p = {test['p']}; acceptance alarm: {values['alarm']}",
    ]
    return lines
