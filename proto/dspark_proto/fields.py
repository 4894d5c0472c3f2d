"""The field types of the wire protocol's messages, with the range checks that every message passes.

A *record* is a message, or an element of a list in a message. It travels as a msgpack array, and its class lists the
fields in that order in ``LAYOUT``. Each field is checked on construction, so an invalid record cannot exist, and no
limit is exceeded when memory is sized from a field. ``values`` and ``from_values`` convert to and from the array. Spec:
SPEC.md, section "Field kinds".
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import ClassVar, Protocol, Self, cast

from .canonical import Value
from .errors import LocalProtocolError
from .limits import TEXT_BYTES_MAX
from .registry import ErrorCode


class Field(Protocol):
    """The type and the range of one field of a record."""

    @property
    def name(self) -> str:
        """The record's attribute, which error messages also name."""

    def problem(self, value: object) -> str:
        """Return what ``value`` must be if it is invalid, and otherwise an empty string."""

    def encode(self, value: object) -> Value:
        """Convert an attribute's value to its wire value."""

    def decode(self, value: Value) -> object:
        """Convert a wire value to the attribute's value. An invalid value is passed through, and fails ``problem``."""


@dataclass(frozen=True, slots=True)
class UInt:
    """An unsigned integer in ``minimum..maximum``."""

    name: str
    maximum: int
    minimum: int = 0

    def problem(self, value: object) -> str:
        if type(value) is int and self.minimum <= value <= self.maximum:
            return ""
        return f"must be an int (no subclass) in {self.minimum}..{self.maximum}"

    def encode(self, value: object) -> Value:
        return cast(int, value)

    def decode(self, value: Value) -> object:
        return value


@dataclass(frozen=True, slots=True)
class Choice:
    """A member of the enumeration ``members``.

    ``by_id`` maps wire values to members. It avoids the slow call of the enumeration while drafting.
    """

    name: str
    members: type[IntEnum]
    by_id: Mapping[Value, IntEnum]

    def problem(self, value: object) -> str:
        return "" if isinstance(value, self.members) else f"must be a {self.members.__name__}"

    def encode(self, value: object) -> Value:
        return int(cast(IntEnum, value))

    def decode(self, value: Value) -> object:
        return self.by_id.get(value, value) if type(value) is int else value


def enum_field(name: str, members: type[IntEnum]) -> Choice:
    return Choice(name, members, {int(member): member for member in members})


@dataclass(frozen=True, slots=True)
class Bin:
    """A byte string of ``minimum..maximum`` bytes."""

    name: str
    maximum: int
    minimum: int

    def problem(self, value: object) -> str:
        if isinstance(value, bytes) and self.minimum <= len(value) <= self.maximum:
            return ""
        return f"must be {self.minimum}..{self.maximum} bytes"

    def encode(self, value: object) -> Value:
        return cast(bytes, value)

    def decode(self, value: Value) -> object:
        return value


def fixed_bin(name: str, length: int) -> Bin:
    """Return a field that holds exactly ``length`` bytes."""
    return Bin(name, length, length)


@dataclass(frozen=True, slots=True)
class Text:
    """Printable ASCII of at most ``maximum`` bytes, for identities and field names."""

    name: str
    maximum: int = TEXT_BYTES_MAX

    def problem(self, value: object) -> str:
        if isinstance(value, str) and len(value) <= self.maximum and value.isascii() and value.isprintable():
            return ""
        return f"must be at most {self.maximum} printable ASCII characters"

    def encode(self, value: object) -> Value:
        return cast(str, value)

    def decode(self, value: Value) -> object:
        return value


@dataclass(frozen=True, slots=True)
class UInts:
    """``minimum_count..maximum_count`` unsigned integers up to ``maximum``; a tuple in the record."""

    name: str
    maximum: int
    maximum_count: int
    minimum_count: int = 0

    def problem(self, value: object) -> str:
        item_field = UInt(self.name, self.maximum)
        if (
            isinstance(value, tuple)
            and self.minimum_count <= len(value) <= self.maximum_count
            and not any(item_field.problem(number) for number in value)
        ):
            return ""
        return f"must be {self.minimum_count}..{self.maximum_count} integers up to {self.maximum}"

    def encode(self, value: object) -> Value:
        return list(cast("tuple[int, ...]", value))

    def decode(self, value: Value) -> object:
        return tuple(value) if isinstance(value, list) else value


class Record:
    """The base of a message, and of an element of a list in a message. It validates its fields on construction."""

    __slots__ = ()

    NAME: ClassVar[str]
    LAYOUT: ClassVar[tuple[Field, ...]]

    def __post_init__(self) -> None:
        for field in self.LAYOUT:
            problem = field.problem(getattr(self, field.name))
            if problem:
                raise LocalProtocolError(ErrorCode.BAD_FIELD, f"{self.NAME}.{field.name}", problem)
        self.check_relations()

    def check_relations(self) -> None:
        """Check what no field can check by itself; every field is valid already.

        Raises :class:`LocalProtocolError` BAD_FIELD.
        """

    def values(self) -> list[Value]:
        """Return the wire values, in layout order."""
        return [field.encode(getattr(self, field.name)) for field in self.LAYOUT]

    @classmethod
    def from_values(cls, values: Value) -> Self:
        """Build a record from its wire values.

        Raises :class:`LocalProtocolError` BAD_FIELD; the receive path converts it to a `RemoteProtocolError`.
        """
        layout = cls.LAYOUT
        if not isinstance(values, list) or len(values) != len(layout):
            raise LocalProtocolError(ErrorCode.BAD_FIELD, cls.NAME, f"must be an array of {len(layout)} fields")
        build = cast("Callable[..., Self]", cls)
        return build(*[field.decode(value) for field, value in zip(layout, values, strict=True)])


@dataclass(frozen=True, slots=True)
class Records:
    """A list of at most ``maximum_count`` nested records; a tuple in the record."""

    name: str
    item: type[Record]
    maximum_count: int
    minimum_count: int = 0

    def problem(self, value: object) -> str:
        if (
            isinstance(value, tuple)
            and self.minimum_count <= len(value) <= self.maximum_count
            and all(isinstance(record, self.item) for record in value)
        ):
            return ""
        return f"must be {self.minimum_count}..{self.maximum_count} {self.item.NAME} records"

    def encode(self, value: object) -> Value:
        return [record.values() for record in cast("tuple[Record, ...]", value)]

    def decode(self, value: Value) -> object:
        if not isinstance(value, list) or len(value) > self.maximum_count:
            return value
        return tuple(self.item.from_values(record_values) for record_values in value)
