"""What the corpus writer is told to write. A script yields requests to the target and is sent each one's text."""

import re
from collections.abc import Generator
from dataclasses import dataclass
from random import Random
from typing import Protocol

from dspark.training.api_requests import ApiRequest
from dspark.training.conversations import Messages

HOLD_EVERY = 10
HOLD_BELOW = 800
_SENTENCE_END = re.compile(r"(?<!\d)[.!?][\"')]?(?=\s|$)|\n")


@dataclass(frozen=True, slots=True)
class ScriptRequest:
    """The target answers `messages`, which is trained on; or it writes the rest of the last one, which is not."""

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
    return number < HOLD_BELOW and number % HOLD_EVERY == 0


def whole_sentences(text: str) -> str:
    """A text that a limit has cut, up to its last whole sentence or line, if it has one."""
    ends = [found.end() for found in _SENTENCE_END.finditer(text)]
    return text[: ends[-1]].rstrip() or text if ends else text
