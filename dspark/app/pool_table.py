"""A running endpoint's workers and alarms as a table, for `dspark status`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from http.client import HTTPException
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from dspark.errors import UserError

_COLUMNS = {
    "address": "WORKER",
    "state": "STATE",
    "leases": "REQUESTS",
    "slots": "SLOTS",
    "wire_version": "WIRE",
    "last_error": "LAST ERROR",
}


def fetch(url: str, timeout_s: float = 2.0) -> dict[str, Any]:
    """The engine's facts from /ready, which needs no API key, and whether it is `ready`. Raises UserError."""
    base = (url if "://" in url else f"http://{url}").rstrip("/").removesuffix("/v1")
    try:
        try:
            answer = build_opener(ProxyHandler({})).open(f"{base}/ready", timeout=timeout_s)
        except HTTPError as refusal:
            answer = refusal  # a 503 describes the engine too
        with answer:
            return {**json.load(answer)["engine"], "ready": answer.status == 200}
    except OSError as error:
        raise UserError(f"{url}: {getattr(error, 'reason', error)}: give the URL of a running endpoint") from None
    except (HTTPException, ValueError, KeyError, TypeError):
        raise UserError(f"{url} is not a dspark endpoint: give the URL of its ready line") from None


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Whether the endpoint is ready, every worker is up, and no alarm is raised. Drafts may rest by design."""
    all_up = all(worker["state"] == "up" for worker in facts.get("workers", ()))
    return bool(facts.get("ready", True)) and all_up and set(facts.get("alarms", ())) <= {"drafts_resting"}


def render(facts: Mapping[str, Any]) -> str:
    """One row for each worker, then a line for each alarm."""
    workers = facts.get("workers", [])
    rows = [list(_COLUMNS.values())]
    rows += [["-" if worker.get(key) is None else str(worker[key]) for key in _COLUMNS] for worker in workers]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    table = ["  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
    alone = "only copies draft" if facts.get("num_speculative_tokens") else "the target runs alone"
    lines = table if workers else [f"no workers: {alone}"]
    if facts.get("worker_error") not in (None, *(worker["last_error"] for worker in workers)):
        lines.append(f"error: {facts['worker_error']}")
    lines += [f"alarm {name}: {reason}" for name, reason in facts.get("alarms", {}).items()]
    return "\n".join(lines)
