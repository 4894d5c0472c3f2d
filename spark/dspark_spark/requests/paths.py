"""The path of a request as the routes see it."""

import re


def plain_path(path: str) -> str:
    """The path without doubled slashes and without one at its end, as base addresses that end in one make them.

    A redirect would not do: many clients do not send a body twice.
    """
    return re.sub("/+", "/", path).rstrip("/") or "/"
