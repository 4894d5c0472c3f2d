"""Formats the models of a multi-model server as a table, for `dspark status`.

The server's *facts* come from its /ready, which needs no API key. A server with API keys therefore omits the models'
names there, and writes them into its folder in `instances.registry`, which only its user can read.
"""

import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from dspark.app.diagnostics import pool_table
from dspark.process.files import shared_files
from dspark.process.output.streams import escape_line
from dspark.process.output.tables import as_columns

NAMES_FILE = "models.json"


def publish_names(folder: Path, names: Sequence[str]) -> None:
    """Record the models' names, in the order of /ready."""
    with suppress(OSError):  # a full disk must not fail a load
        shared_files.replace_text(folder / NAMES_FILE, json.dumps(names))


def add_names(facts: Mapping[str, Any], folder: Path) -> None:
    """Complete a server's facts with the names in its folder."""
    with suppress(OSError, ValueError):
        for model, name in zip(facts["models"], json.loads((folder / NAMES_FILE).read_bytes()), strict=False):
            model["name"] = name


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Return whether all loaded models are healthy. One that cannot be loaded does not harm the server."""
    return all(pool_table.is_healthy(model["engine"]) for model in facts["models"] if model["engine"])


def render(facts: Mapping[str, Any]) -> str:
    """Return a table of the models that have been requested, and the workers and alarms of each loaded one."""
    if not facts["models"]:
        return "no model is loaded: a request loads the one that it names"
    rows = [["MODEL", "STATE", "RUNNING", "WAITING", "LOADS"]]
    details = []
    for number, model in enumerate(facts["models"], 1):
        name = escape_line(model["name"] or f"model {number}")
        status = model["status"]
        has_failed = status["failed"] and status["value"] == "unloaded"
        state = "failed" if has_failed else status["value"]
        rows.append([name, state, status["running"], status["waiting"], status["loads"]])
        if has_failed:
            details.append(f"{name} has failed: the server's log says why")
        elif model["engine"]:
            details.append(f"{name}\n{pool_table.render(model['engine'])}")
    return "\n\n".join([as_columns(rows, str.ljust), *details])
