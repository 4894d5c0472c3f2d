"""Detects tool calls inside reasoning. Some models go straight from reasoning to a call, without closing it.

Such a call counts only if the turn ends right after it, which the grammar allows only for a valid call. Its text is
therefore held back until the model either ends its turn, or continues and thereby shows that it only mentioned it.
"""

import re
from copy import replace
from enum import Enum, auto

from msgspec import Struct

from dspark_spark.chat.markers import split_at_marker, to_byte_chars
from dspark_spark.chat.tools.formats import ToolCallFormat

_MAX_HEADER_BYTES = 200
"""The longest distance from a call's marker to its arguments. A marker in prose delays streaming by this much."""


class _Stage(Enum):
    OUTSIDE = auto()
    HEADER = auto()
    ARGUMENTS = auto()
    AFTER_CALL = auto()


class CallDetector(Struct, frozen=True):
    """The state of the search for tool calls in reasoning. `pending` is text that cannot be classified yet.

    A call begins with `marker`, such as `<tool_call>`. `head` matches the call's header, which reaches from the marker
    to the arguments. `end` is the call's closing tag, or empty if the format has none.
    """

    marker: str
    head: re.Pattern[str]
    end: str
    stage: _Stage = _Stage.OUTSIDE
    pending: str = ""

    @property
    def in_call(self) -> bool:
        return self.stage is not _Stage.OUTSIDE

    @property
    def may_be_complete(self) -> bool:
        return self.stage is (_Stage.AFTER_CALL if self.end else _Stage.ARGUMENTS)

    def after(self, text: str) -> tuple[CallDetector, list[tuple[bool, str]]]:
        """Consume `text`, and return the new state and the classified spans, as (may be part of a call, text).

        A span with False, even an empty one, also shows that all earlier spans were reasoning and not a call.
        """
        stage = self.stage
        rest = self.pending + text
        marker = self.marker
        spans: list[tuple[bool, str]] = []
        while True:
            if stage is _Stage.OUTSIDE:
                prose, found_marker, rest = split_at_marker(rest, (marker,))
                spans.append((False, prose))
                if not found_marker:
                    break
                stage = _Stage.HEADER
                rest = found_marker + rest
            elif stage is _Stage.HEADER:
                if self.head.match(rest[:_MAX_HEADER_BYTES]):
                    stage = _Stage.ARGUMENTS
                elif len(rest) < _MAX_HEADER_BYTES and marker not in rest[1:]:
                    break  # the header may still be incomplete
                else:
                    spans.append((False, marker))
                    stage = _Stage.OUTSIDE
                    rest = rest[len(marker) :]
            elif stage is _Stage.ARGUMENTS:
                arguments, found_marker, rest = split_at_marker(rest, (self.end,)) if self.end else (rest, "", "")
                spans.append((True, arguments + found_marker))
                if not found_marker:
                    break
                stage = _Stage.AFTER_CALL
            else:
                line_break_count = len(rest) - len(rest.lstrip("\n"))
                spans.append((True, rest[:line_break_count]))
                rest = rest[line_break_count:]
                if len(rest) < len(marker) and marker.startswith(rest):
                    break
                stage = _Stage.HEADER if rest.startswith(marker) else _Stage.OUTSIDE
        return replace(self, stage=stage, pending=rest), spans


def make_call_detector(call_format: ToolCallFormat | None) -> CallDetector | None:
    """Return the initial state for a tool call format, or None if its marker cannot identify a call in reasoning."""
    if call_format is None or call_format.first_only or call_format.in_header or not call_format.may_end_reasoning:
        return None
    return CallDetector(
        to_byte_chars(call_format.markers[0]),
        re.compile(to_byte_chars(call_format.first_head.pattern)),
        to_byte_chars(call_format.end),
    )
