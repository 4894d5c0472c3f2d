"""Writes the kinds of HAProxy rules that several parts of the configuration use."""

from __future__ import annotations

import json


def set_variable(variable: str, expression: str, condition: str = "") -> str:
    """Return a rule that sets a variable of the request. An expression without a result leaves it as it is."""
    rule = f"http-request set-var(txn.{variable}) {expression}"
    return f"{rule} if {condition}" if condition else rule


def error_reply(status: int, code: str, message: str) -> str:
    """Return the arguments of an error reply, in a form that OpenAI's and Anthropic's clients both read."""
    kind = "api_error" if status >= 500 else "invalid_request_error"
    body = {"type": "error", "error": {"type": kind, "code": code, "param": None, "message": message}}
    return f"status {status} content-type application/json string '{json.dumps(body)}'"
