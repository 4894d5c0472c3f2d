"""The pieces of HAProxy rules that several parts of the configuration use."""

from collections.abc import Iterable, Iterator

PLAIN_PATH = "path,regsub(/+,/,g),rtrim(/)"
"""The expression for the path as a replica reads it. A base URL that ends with a slash gives it further ones."""


def set_variable(variable: str, expression: str, condition: str = "") -> str:
    """Return a rule that sets a variable of the request. An expression without a result leaves it as it is."""
    rule = f"http-request set-var(txn.{variable}) {expression}"
    return f"{rule} if {condition}" if condition else rule


def only_if(condition: str, rules: Iterable[str]) -> Iterator[str]:
    """Yield the rules with a further condition, which must have no alternatives. ACLs stay as they are."""
    for rule in rules:
        action, has_condition, own_condition = rule.partition(" if ")
        if rule.startswith("acl "):
            yield rule
        elif has_condition:
            yield f"{action} if " + " || ".join(f"{condition} {one}" for one in own_condition.split(" || "))
        else:
            yield f"{rule} if {condition}"
