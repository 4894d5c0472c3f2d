"""Defines `AUTO`, the value of a size that the user has not given, but left to dspark."""

from enum import Enum
from typing import Final


class Auto(Enum):
    """The type of `AUTO`. It is not a number, so mypy refuses a requested size where a resolved one is needed."""

    AUTO = "auto"


AUTO: Final = Auto.AUTO
"""The value of a setting that the user leaves to dspark."""


def given_or[Value, Default](requested: Value | Auto, default: Default) -> Value | Default:
    """Return the user's value, or `default` if the setting was left to dspark."""
    return default if isinstance(requested, Auto) else requested
