"""Parses the allowed CORS origins. It imports nothing heavy, so that a bad origin is refused at once."""

import json
import re
from collections.abc import Iterable

from dspark.errors import UserError

_NAME = r"[a-z0-9_.-]+"
_ORIGIN = re.compile(rf"([a-z][a-z0-9+.-]*)://(\*|(?:\*\.)?{_NAME}|\[[0-9a-f:.]+\])(?::(\*|[0-9]{{1,5}}))?/?")
_DEFAULT_PORTS = {"http": "80", "https": "443"}
"""The ports that browsers omit from an origin."""


def origin_pattern(values: Iterable[str]) -> re.Pattern[str] | None:
    """Return a pattern for the whole `Origin` header, or None if no origin is allowed. Raises UserError.

    `values` come from --allowed-origins. Each is one origin, a comma-separated list, or a JSON list as vLLM takes it.
    """
    patterns = [_to_regex(origin.strip()) for value in values for origin in _split_origins(value)]
    return re.compile("|".join(patterns), re.IGNORECASE | re.ASCII) if patterns else None


def _split_origins(value: str) -> list[str]:
    if not value.lstrip().startswith("["):
        return value.split(",")
    try:
        origins = json.loads(value)
    except ValueError, RecursionError:
        origins = [None]  # fails the check below
    if not all(isinstance(origin, str) for origin in origins):
        example = """'["http://localhost:3000"]'"""
        raise UserError(f"--allowed-origins {value}: it is no JSON list of strings: write it like {example}")
    return list(origins)


def _to_regex(origin: str) -> str:
    if origin in ("*", "null"):
        return ".+" if origin == "*" else origin
    if (match := _ORIGIN.fullmatch(origin.lower())) is None:
        raise UserError(
            f"--allowed-origins {origin!r}: it is no origin: give scheme, host and port without a path, such as "
            "http://localhost:3000; * may stand for the port, the host, its subdomains or the whole origin"
        )
    scheme, host, port = match.groups()
    if port in (None, _DEFAULT_PORTS.get(scheme)):
        port_pattern = ""
    elif port == "*":
        port_pattern = "(?::[0-9]+)?"
    else:
        port_pattern = f":{port}"
    return re.escape(f"{scheme}://{host}").replace(r"\*", _NAME) + port_pattern
