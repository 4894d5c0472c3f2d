"""The field types of the wire protocol's messages, with the range checks that every message passes.

A *record* is a message, or an element of a list in a message. It travels as a msgpack array of its attributes, in
the order of their declaration. An attribute's annotation gives its range, as in ``Annotated[int, UInt(U32_MAX)]``.
Each field is checked on construction, so an invalid record cannot exist, and no limit is exceeded when memory is sized
from a field. ``values`` and ``from_values`` convert to and from the array. Spec: SPEC.md, section "Field kinds".
"""

from abc import ABC, abstractmethod
from annotationlib import get_annotations
from collections.abc import Callable, Mapping
from copy import replace
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, ClassVar, Self, cast

from .canonical import Value
from .errors import LocalProtocolError
from .limits import TEXT_BYTES_MAX, U32_MAX, U64_MAX
from .registry import ErrorCode


@dataclass(frozen=True, slots=True, kw_only=True)
class Field(ABC):
    """The type and the range of one field of a record."""

    name: str = ""
    """The record's attribute, which error messages also name. `Record` fills it in."""

    @abstractmethod
    def problem(self, value: object) -> str:
        """Return what ``value`` must be if it is invalid, and otherwise an empty string."""

    def encode(self, value: object) -> Value:
        """Convert an attribute's value to its wire value."""
        return cast("Value", value)

    def decode(self, value: Value) -> object:
        """Convert a wire value to the attribute's value. An invalid value is passed through, and fails ``problem``."""
        return value


@dataclass(frozen=True, slots=True)
class UInt(Field):
    """An unsigned integer in ``minimum..maximum``."""

    maximum: int
    minimum: int = 0

    def problem(self, value: object) -> str:
        if type(value) is int and self.minimum <= value <= self.maximum:
            return ""
        return f"must be an int (no subclass) in {self.minimum}..{self.maximum}"


@dataclass(frozen=True, slots=True)
class Choice(Field):
    """A member of the enumeration ``members``.

    ``by_id`` maps wire values to members. It avoids the slow call of the enumeration while drafting.
    """

    members: type[IntEnum]
    by_id: Mapping[Value, IntEnum]

    def problem(self, value: object) -> str:
        return "" if isinstance(value, self.members) else f"must be a {self.members.__name__}"

    def encode(self, value: object) -> Value:
        return int(cast(IntEnum, value))

    def decode(self, value: Value) -> object:
        return self.by_id.get(value, value) if type(value) is int else value


@dataclass(frozen=True, slots=True)
class Bin(Field):
    """A byte string of ``minimum..maximum`` bytes."""

    maximum: int
    minimum: int

    def problem(self, value: object) -> str:
        if isinstance(value, bytes) and self.minimum <= len(value) <= self.maximum:
            return ""
        return f"must be {self.minimum}..{self.maximum} bytes"


def fixed_bin(length: int) -> Bin:
    """Return a field that holds exactly ``length`` bytes."""
    return Bin(length, length)


@dataclass(frozen=True, slots=True)
class Text(Field):
    """Printable ASCII of at most ``maximum`` bytes, for identities and field names."""

    maximum: int = TEXT_BYTES_MAX

    def problem(self, value: object) -> str:
        if isinstance(value, str) and len(value) <= self.maximum and value.isascii() and value.isprintable():
            return ""
        return f"must be at most {self.maximum} printable ASCII characters"


@dataclass(frozen=True, slots=True)
class UInts(Field):
    """``minimum_count..maximum_count`` unsigned integers up to ``maximum``; a tuple in the record."""

    maximum: int
    maximum_count: int
    minimum_count: int = 0

    def problem(self, value: object) -> str:
        item_field = UInt(self.maximum)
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


U32 = Annotated[int, UInt(U32_MAX)]
U64 = Annotated[int, UInt(U64_MAX)]


class Record:
    """The base of a message, and of an element of a list in a message. It validates its fields on construction."""

    __slots__ = ()

    NAME: ClassVar[str]
    LAYOUT: ClassVar[tuple[Field, ...]]
    """The fields that travel: every attribute that is annotated with a `Field`, or is an enumeration."""

    def __init_subclass__(cls) -> None:
        layout: list[Field] = []
        for name, annotation in get_annotations(cls).items():
            if hasattr(annotation, "__metadata__"):  # it is `Annotated`
                layout.append(replace(annotation.__metadata__[0], name=name))
            elif isinstance(annotation, type) and issubclass(annotation, IntEnum):
                layout.append(Choice(annotation, {int(member): member for member in annotation}, name=name))
        cls.LAYOUT = tuple(layout)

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
class Records(Field):
    """A list of at most ``maximum_count`` nested records; a tuple in the record."""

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
