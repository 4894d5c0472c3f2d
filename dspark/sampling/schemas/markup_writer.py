"""Writes the grammar for the tags around the keys and values of XML tool call arguments.

A tag may contain special tokens. Those cannot be part of a *terminal* (a lexer rule), so tags are split before them.
"""

from collections.abc import Mapping

from dspark.sampling.schemas.pieces import Pieces, as_lark, split_at_token, split_before_special_token
from dspark.sampling.schemas.writer import GrammarBuilder


class MarkupWriter:
    """Adds tags to a grammar. `special` holds the ids of the notation's special tokens, by their text."""

    def __init__(self, grammar: GrammarBuilder, special: Mapping[str, int]) -> None:
        self._grammar = grammar
        self._special = special

    def literal(self, text: str) -> str:
        """Return a fixed text in Lark's syntax."""
        return as_lark((text,), self._special)

    def rule_for(self, pieces: Pieces) -> str:
        """Return the name of a rule for the literal texts and patterns in `pieces`, or "" if there are none."""
        return self._grammar.rule([as_lark(pieces, self._special)]) if pieces else ""

    def with_end(self, body: str, end: str) -> str:
        """Return the terminal `body` followed by the tag `end`, whose leading plain text joins the terminal."""
        plain_text, rest = split_before_special_token(end, self._special)
        terminal = self._grammar.terminal(f"({body}) {as_lark((plain_text,), special={})}")
        return f"{terminal} {self.literal(rest)}"

    def split(self, pieces: Pieces) -> tuple[str, str]:
        """Return `pieces` in Lark's syntax, as (the plain text before the first special token, the rest)."""
        plain_pieces, rest = split_at_token(pieces, self._special)
        return as_lark(plain_pieces, special={}), as_lark(rest, self._special)

    def avoid_forcing(self, end: str) -> None:
        """Apply `GrammarBuilder.disable_forcing` if the tag `end` begins with a special token."""
        plain_text, _ = split_before_special_token(end, self._special)
        if not plain_text:
            self._grammar.disable_forcing()
