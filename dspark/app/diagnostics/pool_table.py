"""Formats a running server's draft workers and alarms as a table, for `dspark status`.

The *facts* are the field `engine` of the server's /ready. `pool_view` turns each worker's facts into a name, a state,
figures, and for an idle worker a reason (`why`).
"""

import json
from collections.abc import Mapping, Sequence
from http.client import HTTPException
from typing import Any

from dspark.errors import UserError
from dspark.process import http_client
from dspark.process.output.streams import escape_line
from dspark.process.output.tables import as_columns
from dspark_spark.monitoring import pool_view, speedup_view
from dspark_spark.monitoring.prefill_progress import PrefillProgress

_LEGENDS = {
    "speedup": "SPEEDUP is the estimated speed over no drafts in a worker's recent rounds. A ? marks few rounds.",
    "average": "AVERAGE is the same for all rounds of its drafter.",
    "gain": "GAIN is the speed with that worker over the speed with the server's local drafter.",
}


class NeedsKeyError(UserError):
    """A dspark server answers, but tells this client only its status."""


def fetch(url: str, headers: Mapping[str, str] | None = None, timeout_s: float = 2.0) -> dict[str, Any]:
    """Return the facts from /ready, and whether the server is `ready`. Raises UserError.

    If the server has API keys, `headers` must have one of them, or its status token.
    """
    try:
        # A 503 describes the engine too.
        ready_url = f"{http_client.to_base_url(url)}/ready"
        with http_client.request(ready_url, headers=headers, timeout_s=timeout_s) as response:
            answer = json.load(response)
            if "WWW-Authenticate" not in response.headers:
                return {**answer["engine"], "ready": response.status == 200}
            status_word = escape_line(str(answer["status"]))
    except OSError as error:
        remedy = "start `dspark serve`, or give the URL of a running endpoint"
        raise UserError(f"{url}: {error}: {remedy}") from None
    except HTTPException, ValueError, KeyError, TypeError:
        raise UserError(f"{url} is not a dspark endpoint: give the URL of its ready line") from None
    remedy = "give a valid one with --api-key or DSPARK_API_KEY"
    raise NeedsKeyError(f"{url} is {status_word}, and shows more only with an API key: {remedy}")


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Return whether the server is ready, no worker is down, and no alarm is raised.

    Two things are no fault: a pause of speculation (`drafts_resting`), and a joined machine that has left (`away`).
    """
    is_down = any(worker.is_down and worker.state != "away" for worker in pool_view.worker_views(facts))
    return bool(facts.get("ready", True)) and not is_down and set(facts.get("alarms", ())) <= {"drafts_resting"}


def render(facts: Mapping[str, Any]) -> str:
    """Return a row for each worker, a reason for each idle worker, and a line for each alarm and long prefill."""
    workers = pool_view.worker_views(facts)
    lines = [worker.why for worker in workers if worker.why]
    errors_shown_above = [worker["last_error"] for worker in facts.get("workers", ())]
    if facts.get("worker_error") not in (None, *errors_shown_above):
        lines.append(f"error: {facts['worker_error']}")
    lines += [f"alarm {name}: {reason}" for name, reason in facts.get("alarms", {}).items()]
    if not facts.get("ready", True):
        if (outage := facts.get("outage")) and outage != facts.get("worker_error"):
            lines.append(outage)
        lines.append("the server takes no requests now")
    lines += [legend for title, legend in _LEGENDS.items() if any(worker.figures[title] for worker in workers)]
    lines += speedup_view.describe(facts)
    lines = [escape_line(line) for line in lines]
    if workers:
        lines.insert(0, _tabulate_workers(workers))
    elif facts.get("task") in ("embed", "score"):
        lines.insert(0, escape_line(_describe_embedding_model(facts)))
    elif facts.get("ready", True):  # while the model is down, /ready does not list the workers
        lines.insert(0, f"no workers: {_describe_own_drafts(facts)}")
    if stages := pool_view.stage_views(facts):
        lines.append(_tabulate_stages(stages))
    return "\n".join([*lines, *describe_prefills(facts)])


def describe_prefills(facts: Mapping[str, Any]) -> list[str]:
    """Return a line for each long prefill that is under way."""
    return [f"prefill: {PrefillProgress.from_json(fields).describe()}" for fields in facts.get("prefills", ())]


def _describe_own_drafts(facts: Mapping[str, Any]) -> str:
    """Say where a server without workers gets its drafts. /ready reports a drafter inside the round as `up`."""
    if facts.get("worker") == "up":
        return "the drafter runs inside the round"
    return "drafts come from prompt lookup" if facts.get("num_speculative_tokens") else "the target runs alone"


def _describe_embedding_model(facts: Mapping[str, Any]) -> str:
    if facts.get("task") == "score":
        return f"a reranker on {facts['device']}: pairs of up to {facts['max_context']} tokens"
    return (
        f"an embedding model on {facts['device']}: {facts['dimensions']} dimensions, {facts['pooling']} pooling, "
        f"inputs of up to {facts['max_context']} tokens"
    )


def _tabulate_stages(stages: Sequence[pool_view.StageView]) -> str:
    rows = [["PIPELINE STAGE", "HOST", "LAYERS", "BUSY"]]
    rows += [[str(number), stage.host, stage.layers, stage.busy] for number, stage in enumerate(stages, 1)]
    return as_columns(rows, str.ljust)


def _tabulate_workers(workers: list[pool_view.WorkerView]) -> str:
    titles = [title for title in workers[0].figures if any(worker.figures[title] for worker in workers)]
    rows = [
        [worker_view.name, worker_view.state, *(worker_view.figures[title] or "-" for title in titles)]
        for worker_view in workers
    ]
    return as_columns([["WORKER", "STATE", *map(str.upper, titles)], *rows], str.ljust)
