"""Defines where a string argument of an XML tool call ends, for both the decoding grammar and the output parser.

Such a string has no escapes, so it may contain its own closing tag as plain text. A model may also misplace, misspell
or omit the closing tag, which is called a *slip*. The text that follows tells the two cases apart, since only after a
real end do the call's next tags come.

`Tags` holds the tags of one model family. `Pieces` is a sequence of literal texts and patterns.
"""

import re
from collections.abc import Sequence
from functools import cache

from msgspec import Struct

from dspark.sampling.schemas.pieces import Pieces, as_regex
from dspark.sampling.schemas.tags import CDATA_END, Tags

WHITE_SPACE = re.compile(r"[ \t\r\n]{0,32}")
_BLANKS = re.compile(r"[ \t\r]{0,8}")
_MISSPELLING = re.compile(r"(?:[0-9A-Za-z_\/]{1,12}>?)?")
"""What models write in place of the tag's last character, as in `</parameter1>` and `</parameter/>`."""
_MISSPELLING_WITHOUT_WORD = re.compile(r"(?:[0-9_\/][0-9A-Za-z_\/]{0,11}>?)?")
"""The misspellings that do not begin with a letter, and so cannot form another tag, as `</parameters>` does."""
_COMMON_TAG = re.compile(r'</?[a-z]+(?:>| [a-z]+=")')
"""Markup that ordinary XML and HTML files have too, such as `<param name="`. It is no evidence of a slip."""


class StringEnd(Struct, frozen=True):
    """The markup `closing`, which ends a string if `following` comes after it.

    Each pattern among the pieces must also match every prefix of its matches, so that a streamed end is recognized.
    """

    closing: Pieces
    following: Pieces = ()

    @property
    def pieces(self) -> Pieces:
        return *self.closing, *self.following


def exact_ends(tags: Tags) -> list[StringEnd]:
    """Return the ends by the correct tag. Within a line, it ends the string only before a line break or another tag."""
    if tags.has_own_lines:
        return [StringEnd((tags.value_end,))]
    first_characters = dict.fromkeys(("\n", tags.key_start[0], tags.end[0]))
    return [StringEnd((tags.value_end,), (character,)) for character in first_characters]


def slipped_tags(tags: Tags) -> list[Pieces]:
    """Return each misspelled or misplaced closing tag, with the white space after it. None contains an exact end."""
    tag = tags.value_end.lstrip("\n")
    misspelled = (tag[:-1], _misspelling(tags))
    if not tags.has_own_lines:
        return [(*misspelled, WHITE_SPACE), (tag, " ", WHITE_SPACE)]
    line_end = (_BLANKS, "\n", WHITE_SPACE)
    return [("\n", *misspelled, *line_end), (*misspelled, *line_end), (tag, *line_end)]


def any_tag(tags: Tags) -> Pieces:
    """Return the closing tag in any spelling, with any white space after it."""
    tag = tags.value_end.lstrip("\n")
    return tag[:-1], _misspelling(tags), re.compile(f"[{re.escape(tag[-1])}]?"), _BLANKS, WHITE_SPACE


def _misspelling(tags: Tags) -> re.Pattern[str]:
    has_common_tag = any(map(_COMMON_TAG.fullmatch, (tags.key_start, tags.end + tags.outer_end)))
    return _MISSPELLING_WITHOUT_WORD if has_common_tag else _MISSPELLING


def unmistakable_markup(tags: Tags) -> list[Pieces]:
    """Return the markup that ends a string even though the closing tag is missing, if that markup begins a line.

    A single tag such as `</function>` is not enough, since it may be the last line of a file.
    """
    next_key: list[Pieces] = [] if _COMMON_TAG.fullmatch(tags.key_start) else [(tags.key_start,)]
    return [*next_key, tags.closing] if tags.outer_end else next_key


def all_ends(tags: Tags) -> list[StringEnd]:
    """Return the exact ends of a string, and then the ends by a slip."""
    closings = slipped_tags(tags)
    return [
        *exact_ends(tags),
        *(StringEnd(closing, following) for closing in closings for following in ((tags.key_start,), tags.closing)),
        *(StringEnd(("\n",), following) for following in unmistakable_markup(tags)),
    ]


def ends_at_start(tags: Tags) -> list[StringEnd]:
    """Return the further ends that an empty string has, if values are on their own lines and so begin a line."""
    return [StringEnd((), following) for following in unmistakable_markup(tags)] if tags.has_own_lines else []


def cdata_end(tags: Tags) -> StringEnd:
    """Return the end of a CDATA section. Templates do not escape `]]>`, so it counts only before the closing tag."""
    return StringEnd((CDATA_END, WHITE_SPACE, tags.value_end))


class EndFinder:
    """Finds the first of `ends` in a streamed string. `first_ends` count only at the start of the text."""

    def __init__(self, ends: Sequence[StringEnd], first_ends: Sequence[StringEnd] = ()) -> None:
        anchored = [*(("", end) for end in ends), *((r"\A", end) for end in first_ends)]
        complete_patterns = (
            f"{anchor}{as_regex(end.closing)}(?={as_regex(end.following)})" for anchor, end in anchored
        )
        self._complete_pattern = re.compile("|".join(complete_patterns))
        self._partial_pattern = re.compile("|".join(anchor + _as_partial_regex(end.pieces) for anchor, end in anchored))

    def split(self, text: str) -> tuple[str, str | None]:
        """Return (the start of `text` that certainly belongs to the string, the closing markup after it or None)."""
        possible_end = self._partial_pattern.search(text)
        assert possible_end is not None
        complete_end = self._complete_pattern.match(text, possible_end.start())
        return text[: possible_end.start()], complete_end[0] if complete_end else None


class EndFinders(Struct, frozen=True):
    """The finders of one notation: for a value from its start, for the rest of a value, and for a CDATA section."""

    from_start: EndFinder
    in_value: EndFinder
    in_cdata: EndFinder


@cache
def end_finders(tags: Tags) -> EndFinders:
    """Return the finders with which the output parser detects the end of a string in this notation."""
    ends = all_ends(tags)
    return EndFinders(EndFinder(ends, ends_at_start(tags)), EndFinder(ends), EndFinder([cdata_end(tags)]))


def _as_partial_regex(pieces: Pieces) -> str:
    """Return a regular expression for `pieces`, and for any prefix of them at the end of the text."""
    return "".join(
        "".join(rf"(?:{re.escape(letter)}|\Z)" for letter in piece) if isinstance(piece, str) else piece.pattern
        for piece in pieces
    )
