"""Describes the markup around tool call arguments as `Pieces`, and converts those for the grammar and the parser."""

import json
import re
from collections.abc import Collection, Mapping

Pieces = tuple[str | re.Pattern[str], ...]
"""A sequence of literal texts and patterns. Each is a lexeme, and the lexer always takes the longest match."""

GAP = re.compile(r"(?:[ \t]|\n{1,2}[ \t]{0,32})?")
"""The white space inside brackets and after commas. It is bounded, or a model might never stop writing it."""
COLON = re.compile(": ?")
BREAKS = re.compile(r"\n{0,2}")


def as_regex(pieces: Pieces) -> str:
    return "".join(re.escape(piece) if isinstance(piece, str) else piece.pattern for piece in pieces)


def lark_string(text: str) -> str:
    return json.dumps(text, ensure_ascii=False)


def as_lark(pieces: Pieces, special: Mapping[str, int]) -> str:
    """Write pieces in Lark's syntax. The tokens in `special` are written by id, since no literal text matches them."""
    words = []
    for piece in pieces:
        if isinstance(piece, str):
            parts = filter(None, split_by_tokens(piece, special))
            words += [f"<[{special[part]}]>" if part in special else lark_string(part) for part in parts]
        else:
            words.append(f"/{piece.pattern}/")
    return " ".join(words)


def split_before_special_token(text: str, special: Collection[str]) -> tuple[str, str]:
    plain_text = split_by_tokens(text, special)[0]
    return plain_text, text[len(plain_text) :]


def split_at_token(pieces: Pieces, special: Collection[str]) -> tuple[Pieces, Pieces]:
    """Split `pieces` before their first special token."""
    for index, piece in enumerate(pieces):
        plain_text, rest = split_before_special_token(piece, special) if isinstance(piece, str) else ("", "")
        if rest:
            return (*pieces[:index], plain_text), (rest, *pieces[index + 1 :])
    return pieces, ()


def split_by_tokens(text: str, special: Collection[str]) -> list[str]:
    """Split `text` into alternating plain text and special tokens."""
    tokens = sorted((token for token in special if token in text), key=len, reverse=True)
    return re.split(f"({'|'.join(map(re.escape, tokens))})", text) if tokens else [text]
