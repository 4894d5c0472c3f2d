"""Writes the markup around the keys and values of XML arguments, parts of which may be special tokens."""

from collections.abc import Mapping

from dspark.sampling.schemas.pieces import Pieces, as_lark, split_at_token, until_token
from dspark.sampling.schemas.writer import GrammarBuilder


class MarkupWriter:
    """Adds tags to a grammar. `special` holds the ids of the notation's special tokens, by their text."""

    def __init__(self, grammar: GrammarBuilder, special: Mapping[str, int]) -> None:
        self._grammar = grammar
        self._special = special

    def literal(self, text: str) -> str:
        """Return a fixed text in Lark's syntax."""
        return as_lark((text,), self._special)

    def frame(self, pieces: Pieces) -> str:
        """Return a rule for the markup `pieces`, or "" if there are none."""
        return self._grammar.rule([as_lark(pieces, self._special)]) if pieces else ""

    def with_end(self, body: str, end: str) -> str:
        """Return the terminal `body` and the tag `end`. The tag joins the terminal up to its first special token."""
        letters, rest = until_token(end, self._special)
        return f"{self._grammar.terminal(f'({body}) {as_lark((letters,), {})}')} {self.literal(rest)}"

    def split(self, pieces: Pieces) -> tuple[str, str]:
        """Return `pieces` in Lark's syntax: the part that can join a terminal, and the rest from a special token on."""
        letters, rest = split_at_token(pieces, self._special)
        return as_lark(letters, {}), as_lark(rest, self._special)

    def avoid_forcing(self, end: str) -> None:
        """Keep llguidance from forcing the tag `end`, if that begins with a special token."""
        letters, _ = until_token(end, self._special)
        if not letters:
            self._grammar.disable_forcing()
