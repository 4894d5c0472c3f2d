"""Wraps jsonschema-rs. Its work on a client's schema has no bound, so only child processes may call these functions."""

from functools import lru_cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # few schemas need the library
    from jsonschema_rs import Validator


def build_validator(document: dict[str, Any]) -> Validator:
    """Return a validator that asserts formats, and never fetches a reference. Raises ValueError."""
    from jsonschema_rs import Draft202012Validator

    return Draft202012Validator(document, validate_formats=True, offline=True)


@lru_cache(maxsize=1024)
def reads_pattern(pattern: str) -> bool:
    """Return whether the library can compile a regular expression."""
    try:
        build_validator({"pattern": pattern})
    except ValueError:
        return False
    return True
