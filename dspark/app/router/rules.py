"""The pieces of HAProxy rules that several parts of the configuration use."""

from __future__ import annotations

PLAIN_PATH = "path,regsub(/+,/,g),rtrim(/)"
"""The expression for the path as a replica reads it. A base URL that ends with a slash gives it further ones."""


def set_variable(variable: str, expression: str, condition: str = "") -> str:
    """Return a rule that sets a variable of the request. An expression without a result leaves it as it is."""
    rule = f"http-request set-var(txn.{variable}) {expression}"
    return f"{rule} if {condition}" if condition else rule
