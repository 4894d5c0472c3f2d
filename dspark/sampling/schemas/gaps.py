"""The parts of a request's JSON schemas that its grammar cannot enforce, and the validations that make up for them."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class SchemaCheck:
    """A schema that the grammar does not fully enforce, so that each finished text must be validated against it."""

    name: str
    is_of_arguments: bool
    """Whether it describes the arguments of a tool call, and not the answer."""
    document: str
    """The schema as JSON text, rewritten for the validator by `StandardForm`."""
    is_lark: bool = False
    """Whether `document` is instead the Lark grammar of a custom tool's text."""


@dataclass(frozen=True, slots=True)
class SchemaGaps:
    """The gaps between a grammar and its schemas. A keyword is given as its schema's name and its path."""

    unenforced: tuple[str, ...] = ()
    """The keywords that the grammar does not enforce."""
    ignored: tuple[str, ...] = ()
    """The keywords that no validation covers either, because they cannot be read. Only non-strict tools have any."""
    checks: tuple[SchemaCheck, ...] = ()

    def __add__(self, other: SchemaGaps) -> SchemaGaps:
        return SchemaGaps(self.unenforced + other.unenforced, self.ignored + other.ignored, self.checks + other.checks)

    @classmethod
    def from_fields(cls, fields: list[Any]) -> SchemaGaps:
        """Rebuild the gaps from their `astuple`, which has passed through JSON."""
        unenforced, ignored, checks = fields
        return cls(tuple(unenforced), tuple(ignored), tuple(SchemaCheck(*check) for check in checks))
