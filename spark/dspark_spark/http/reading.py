"""What the text of a conversation's answer means: a thought, a message, calls, and the frame between them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from dspark_spark.engine.api import StopScope
from dspark_spark.http.thinking import ANSWER, Phase, Thinking
from dspark_spark.http.tools.formats import CallFormat
from dspark_spark.http.tools.offer import Offered, ToolOffer
from dspark_spark.http.tools.parser import CallParser, CallPiece


class Parsed(NamedTuple):
    """What further text adds to each part."""

    thought: str
    message: str
    pieces: list[CallPiece]


@dataclass(frozen=True, slots=True)
class Reading:
    """calls: how the model writes them, if it may. thinking: None where the text has no thought to set apart."""

    calls: CallFormat | None = None
    offer: ToolOffer | None = None
    thinking: Thinking | None = None

    def tool(self, name: str) -> Offered:
        """The one that a call names."""
        return next((tool for tool in (self.offer.allowed if self.offer else ()) if tool.name == name), Offered(name))

    def stop_scope(self) -> StopScope:
        """Stop strings count in the message and in arguments: the client has no say in the frame or the thought."""
        return AnswerParser(self).stretches


class AnswerParser:
    """One choice's text, however it is cut. answer_start: the characters so far of thought, marks and gap."""

    def __init__(self, reading: Reading) -> None:
        self.calls = CallParser(reading.calls)
        self.answer_start = 0
        self._place = reading.thinking.start if reading.thinking else ANSWER

    @property
    def phase(self) -> Phase:
        return self._place.phase

    def push(self, text: str, is_last: bool) -> Parsed:
        before, answer = self._split(text, is_last)
        self.answer_start += sum(len(stretch) for _, stretch in before)
        thought = "".join(stretch for phase, stretch in before if phase is Phase.THOUGHT)
        return Parsed(thought, *self.calls.push(answer, is_last))

    def stretches(self, text: str, is_last: bool) -> list[tuple[str, bool]]:
        """Instead of `push`: see `StopScope`."""
        before, answer = self._split(text, is_last)
        return [*((stretch, False) for _, stretch in before), *self.calls.stretches(answer, is_last)]

    def _split(self, text: str, is_last: bool) -> tuple[list[tuple[Phase, str]], str]:
        if self._place is ANSWER:
            return [], text
        self._place, stretches = self._place.after(text, is_last)
        return (stretches[:-1], stretches[-1][1]) if self._place is ANSWER else (stretches, "")
