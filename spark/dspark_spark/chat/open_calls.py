"""Calls within a thought. Some models go from their thought straight to a call, and never close it.

Such a call counts only if the turn ends right behind it, which the grammar allows only for a valid one. So it is held
back until the model ends its turn, or shows by writing on that it has only mentioned the call.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import Enum, auto

from dspark_spark.chat.marks import as_bytes, until_mark
from dspark_spark.chat.tools.formats import CallFormat

_LONGEST_HEAD = 200
"""From the marker to the arguments. A marker in prose delays the stream of the thought by so many bytes."""


class _Stage(Enum):
    OUTSIDE = auto()
    HEAD = auto()
    ARGUMENTS = auto()
    BEHIND = auto()


@dataclass(frozen=True, slots=True)
class CallWatch:
    """Where a thought stands, however it was cut. held: text that has not been told apart yet."""

    marker: str
    head: re.Pattern[str]
    end: str
    stage: _Stage = _Stage.OUTSIDE
    held: str = ""

    @property
    def in_call(self) -> bool:
        return self.stage is not _Stage.OUTSIDE

    @property
    def may_be_whole(self) -> bool:
        return self.stage is (_Stage.BEHIND if self.end else _Stage.ARGUMENTS)

    def after(self, text: str) -> tuple[CallWatch, list[tuple[bool, str]]]:
        """Each stretch with whether it may be part of calls. One that is not, even an empty one, shows that those
        before it were thought too."""
        stage = self.stage
        rest = self.held + text
        marker = self.marker
        stretches: list[tuple[bool, str]] = []
        while True:
            if stage is _Stage.OUTSIDE:
                words, found, rest = until_mark(rest, (marker,))
                stretches.append((False, words))
                if not found:
                    break
                stage = _Stage.HEAD
                rest = found + rest
            elif stage is _Stage.HEAD:
                if self.head.match(rest[:_LONGEST_HEAD]):
                    stage = _Stage.ARGUMENTS
                elif len(rest) < _LONGEST_HEAD and marker not in rest[1:]:
                    break
                else:
                    stretches.append((False, marker))
                    stage = _Stage.OUTSIDE
                    rest = rest[len(marker) :]
            elif stage is _Stage.ARGUMENTS:
                inner, found, rest = until_mark(rest, (self.end,)) if self.end else (rest, "", "")
                stretches.append((True, inner + found))
                if not found:
                    break
                stage = _Stage.BEHIND
            else:
                count = len(rest) - len(rest.lstrip("\n"))
                stretches.append((True, rest[:count]))
                rest = rest[count:]
                if len(rest) < len(marker) and marker.startswith(rest):
                    break
                stage = _Stage.HEAD if rest.startswith(marker) else _Stage.OUTSIDE
        return replace(self, stage=stage, held=rest), stretches


def call_watch(form: CallFormat | None) -> CallWatch | None:
    """None where no marker shows a call."""
    if form is None or form.first_only or form.in_header:
        return None
    return CallWatch(as_bytes(form.markers[0]), re.compile(as_bytes(form.first_head.pattern)), as_bytes(form.end))
