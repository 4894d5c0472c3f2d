"""The interface between the sources of a drafter's training prompts and `corpus.py`, which has the target answer them.

A *script* is a generator for one conversation. It yields each request to the target, and is sent the target's reply.
"""

import re
from collections.abc import Generator
from dataclasses import dataclass
from random import Random
from typing import Protocol

from dspark.training.api_requests import ApiRequest
from dspark.training.conversations import Messages

HOLD_OUT_EVERY = 10
HOLD_OUT_BELOW = 800  # among this many first scripts, every `HOLD_OUT_EVERY`-th is held out for evaluation
_SENTENCE_END = re.compile(r"(?<!\d)[.!?][\"')]?(?=\s|$)|\n")


@dataclass(frozen=True, slots=True)
class ScriptRequest:
    """A request for an answer to train on. With `finish_instruction`, the target only completes the user's message."""

    messages: Messages
    finish_instruction: bool = False


type Script = Generator[ScriptRequest | ApiRequest, str]


class Scripts(Protocol):
    """An endless, numbered sequence of scripts.

    `digest` identifies them, and is empty for the model-written ones. `distinct` is the number from which prompts
    repeat, if they do. `origin` describes them for the model card.
    """

    digest: str
    distinct: int | None
    origin: str

    def is_held_out(self, number: int) -> bool: ...

    def script(self, number: int, random: Random) -> Script: ...


def is_held_out(number: int) -> bool:
    """Hold out only early scripts, so that the held-out set is soon fixed and a run's figures can be compared."""
    return number < HOLD_OUT_BELOW and number % HOLD_OUT_EVERY == 0


def whole_sentences(text: str) -> str:
    """Trim a text that a token limit has cut off to its last whole sentence or line, if it has one."""
    ends = [found.end() for found in _SENTENCE_END.finditer(text)]
    trimmed = text[: ends[-1]].rstrip() if ends else ""
    return trimmed or text
