"""The description of an XML-like notation for tool call arguments. It is plain data, so that JSON can carry it.

In Qwen3-Coder's `<parameter=city>`, `key_start` is `<parameter=` and `key_end` is `>\\n`. The grammar and the
output parser both read this description. `BREAKS` matches up to two line breaks.
"""

from dataclasses import dataclass

from dspark.sampling.schemas.pieces import BREAKS, Pieces

CDATA_START = "<![CDATA["
CDATA_END = "]]>"


@dataclass(frozen=True, slots=True)
class Tags:
    """The tags of one notation, whose arguments have the form `(key_start KEY key_end START VALUE value_end)* end`.

    `BREAKS` may come before `key_start` and `end`.
    """

    key_start: str
    key_end: str
    value_end: str
    end: str
    value_start: str = ""
    """The text before every value. A line break at its beginning stands for `BREAKS`."""
    typed_starts: tuple[tuple[str, tuple[str, ...]], ...] = ()
    """The texts that replace `value_start` if the notation states types, each with the JSON types that it announces."""
    has_python_values: bool = False
    """Whether arrays and objects may be written as Python prints them."""
    has_cdata: bool = False
    item_key: str = ""
    """The tag name of an array's items, if values nest as in `elements`. `value_end` is then every tag's prefix."""
    outer_end: str = ""
    """A further tag that always follows `end`, after `BREAKS`."""

    @property
    def has_own_lines(self) -> bool:
        """Whether a value stands on separate lines, so that its closing tag begins a line."""
        return self.value_end.startswith("\n")

    @property
    def closing(self) -> Pieces:
        """The markup after the last argument."""
        return (self.end, BREAKS, self.outer_end) if self.outer_end else (self.end,)

    @property
    def literals(self) -> tuple[str, ...]:
        """All fixed texts of the notation's tags."""
        starts = (start for start, _ in self.typed_starts)
        return self.key_start, self.key_end, self.value_start, *starts, self.value_end, self.end, self.outer_end

    @property
    def key_pattern(self) -> str:
        """A regular expression for a key: any characters but a line break and the first character of `key_end`."""
        return rf"[^\x{{{ord(self.key_end[0]):x}}}\n]+"

    def starts(self, kinds: frozenset[str]) -> list[tuple[Pieces, frozenset[str]]]:
        """Return each markup that may precede a value of the JSON types `kinds`, with the types that it then has."""
        if self.typed_starts:
            return [((start,), frozenset(announced)) for start, announced in self.typed_starts]
        if self.value_start.startswith("\n"):
            return [((BREAKS, self.value_start.lstrip("\n")), kinds)]
        return [((self.value_start,) if self.value_start else (), kinds)]
