"""The origins of the web pages that may use the endpoint; needs nothing heavy, so that a bad one is refused at once."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

from dspark.errors import UserError

_NAME = r"[a-z0-9_.-]+"
_ORIGIN = re.compile(rf"([a-z][a-z0-9+.-]*)://(\*|(?:\*\.)?{_NAME}|\[[0-9a-f:.]+\])(?::(\*|[0-9]{{1,5}}))?/?")
_USUAL_PORTS = {"http": "80", "https": "443"}
"""Browsers leave them out."""


def origin_pattern(values: Iterable[str]) -> re.Pattern[str] | None:
    """It matches a whole `Origin` header; None if no origin is allowed. Raises UserError.

    values: of `--allowed-origins`, each an origin, several between commas, or a JSON list as vLLM takes it.
    """
    patterns = [_pattern(origin.strip()) for value in values for origin in _listed(value)]
    return re.compile("|".join(patterns), re.IGNORECASE | re.ASCII) if patterns else None


def _listed(value: str) -> list[str]:
    if not value.lstrip().startswith("["):
        return value.split(",")
    try:
        origins = json.loads(value)
    except (ValueError, RecursionError):
        origins = [None]
    if not all(isinstance(origin, str) for origin in origins):
        example = """'["http://localhost:3000"]'"""
        raise UserError(f"--allowed-origins {value}: it is no JSON list of strings: write it like {example}")
    return list(origins)


def _pattern(origin: str) -> str:
    if origin in ("*", "null"):
        return ".+" if origin == "*" else origin
    if (found := _ORIGIN.fullmatch(origin.lower())) is None:
        raise UserError(
            f"--allowed-origins {origin!r}: it is no origin: give scheme, host and port without a path, such as "
            "http://localhost:3000; * may stand for the port, the host, its subdomains or the whole origin"
        )
    scheme, host, port = found.groups()
    ending = "" if port in (None, _USUAL_PORTS.get(scheme)) else "(?::[0-9]+)?" if port == "*" else f":{port}"
    return re.escape(f"{scheme}://{host}").replace(r"\*", _NAME) + ending
