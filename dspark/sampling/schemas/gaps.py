"""What a grammar leaves of its schemas: the checks for finished answers, and the keywords that nothing checks."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class SchemaCheck:
    """A schema that some texts of its grammar break, so that each finished text must be validated."""

    name: str
    """The `Schema.name`."""
    is_of_arguments: bool
    """Whether it describes a tool call, and not the answer."""
    document: str
    """The schema in its `StandardForm`, as JSON text."""


@dataclass(frozen=True, slots=True)
class SchemaGaps:
    """The gaps between a grammar and its schemas. A keyword is given as its schema's name and its path."""

    unenforced: tuple[str, ...] = ()
    """The keywords that the grammar does not enforce."""
    ignored: tuple[str, ...] = ()
    """The keywords that no check covers either, because they cannot be read. Only lenient tools have any."""
    checks: tuple[SchemaCheck, ...] = ()

    def __add__(self, other: SchemaGaps) -> SchemaGaps:
        return SchemaGaps(self.unenforced + other.unenforced, self.ignored + other.ignored, self.checks + other.checks)

    @classmethod
    def from_fields(cls, fields: list[Any]) -> SchemaGaps:
        """Rebuild the gaps from their `astuple`, which has passed through JSON."""
        unenforced, ignored, checks = fields
        return cls(tuple(unenforced), tuple(ignored), tuple(SchemaCheck(*check) for check in checks))
