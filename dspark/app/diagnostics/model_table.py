"""Formats the models of a multi-model server as a table, for `dspark status`.

The server's *facts* are the field `engine` of its /ready.
"""

from collections.abc import Mapping
from typing import Any

from dspark.app.diagnostics import pool_table
from dspark.process.output.streams import escape_line
from dspark.process.output.tables import as_columns


def is_healthy(facts: Mapping[str, Any]) -> bool:
    """Return whether all loaded models are healthy. One that cannot be loaded does not harm the server."""
    return all(pool_table.is_healthy(model["engine"]) for model in facts["models"] if model["engine"])


def render(facts: Mapping[str, Any]) -> str:
    """Return a table of the models that have been requested, and the workers and alarms of each loaded one."""
    if not facts["models"]:
        return "no model is loaded: a request loads the one that it names"
    rows = [["MODEL", "STATE", "RUNNING", "WAITING", "LOADS"]]
    details = []
    for model in facts["models"]:
        name = escape_line(model["name"] or "a model")  # a running server of 0.10.0 may omit the names
        status = model["status"]
        has_failed = status["failed"] and status["value"] == "unloaded"
        state = "failed" if has_failed else status["value"]
        rows.append([name, state, status["running"], status["waiting"], status["loads"]])
        if has_failed:
            details.append(f"{name} has failed: the server's log says why")
        elif model["engine"]:
            details.append(f"{name}\n{pool_table.render(model['engine'])}")
    return "\n\n".join([as_columns(rows, str.ljust), *details])
