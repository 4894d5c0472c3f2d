"""An attribute that an object offers as its own while one of its parts keeps it."""

from __future__ import annotations

from typing import Generic, TypeVar

Value = TypeVar("Value")


class PartAttribute(Generic[Value]):
    """After `up = PartAttribute[bool]("_channel")` in its class, `link.up` reads and writes `link._channel.up`."""

    def __init__(self, part: str) -> None:
        self._part = part

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, whole: object, owner: type | None = None) -> Value:
        value: Value = getattr(getattr(whole, self._part), self._name)
        return value

    def __set__(self, whole: object, value: Value) -> None:
        setattr(getattr(whole, self._part), self._name, value)
