"""Generates the default prompts for drafter training: model-written conversations that imitate real chats.

A *script* is a generator that yields one conversation's requests to the target, and is sent each answer. `seeds.toml`
has templates for the user's messages, called *forms*, and words to fill their fields with. A form that ends in `...` is
completed by the target. The target also writes the texts and the code that it is then asked to summarise or edit.
"""

import re
import tomllib
from collections.abc import Generator, Mapping, Sequence
from importlib import resources
from random import Random

from dspark.training.conversations import Messages, message
from dspark.training.scripts import Script, ScriptRequest, is_held_out

SEEDS: dict[str, list[str]] = tomllib.loads((resources.files(__package__) / "seeds.toml").read_text("utf-8"))
KIND_PERCENTS = {
    "question": 42,
    "advice": 18,
    "writing": 21,
    "reasoning": 3,
    "code": 7,
    "given_text": 6,
    "given_code": 3,
}
"""The share of each kind of script, in percent.

Prose takes far longer to learn than code does. A `given_` kind prefills a generated text again, which trains nothing,
so it costs twice as much for each training token.
"""
FOLLOW_UP_PROBABILITY = 0.12
SYSTEM_PROBABILITY = 0.06
"""The probabilities of one more turn, and of a system message."""
OPEN_FORM_SUFFIX = "..."
_FIELD = re.compile(r"\{(\w+)\}")
_CODE = re.compile(r"```.*?(?:```|\Z)", re.DOTALL)


class ModelWritten:
    """The default source of training scripts (`scripts.Scripts`). `topics` extends the subjects in `SEEDS`."""

    digest = ""
    distinct: int | None = None
    origin = "model-written: seeds of kinds and topics, which the target expanded"

    def __init__(self, topics: Sequence[str] = ()) -> None:
        self._seeds = SEEDS | {"subject": [*SEEDS["subject"], *topics]}

    def is_held_out(self, number: int) -> bool:
        return is_held_out(number)

    def script(self, number: int, random: Random) -> Script:
        """Yield the requests of one conversation, whose kind and wording `random` chooses."""
        kind = random.choices(list(KIND_PERCENTS), list(KIND_PERCENTS.values()))[0]
        has_system_prompt = random.random() < SYSTEM_PROBABILITY
        system_messages = [message("system", random.choice(SEEDS["system"]))] if has_system_prompt else []
        messages = yield from self._ask(system_messages, kind, random)
        first_answer = messages[-1]["content"]
        if kind == "given_text":
            messages = yield from self._ask(system_messages, "on_text", random, first_answer)
        elif kind == "given_code" and (code := _CODE.search(first_answer)):
            closed_code_block = code[0].removesuffix("```").rstrip() + "\n```"
            messages = yield from self._ask(system_messages, "on_code", random, closed_code_block)
        while random.random() < FOLLOW_UP_PROBABILITY:
            messages = yield from self._ask(messages, "code_follow_up" if "code" in kind else "follow_up", random)

    def _ask(
        self, history: Messages, kind: str, random: Random, text: str = ""
    ) -> Generator[ScriptRequest, str, Messages]:
        """Yield the requests for one user message of this `kind`, and return the history with it and its answer."""
        form = random.choice(SEEDS[kind])
        instruction = filled(form.removesuffix(OPEN_FORM_SUFFIX), random, text, self._seeds)
        if form.endswith(OPEN_FORM_SUFFIX):
            instruction += yield ScriptRequest([*history, message("user", instruction)], finish_instruction=True)
        request_messages = [*history, message("user", instruction.strip())]
        answer = yield ScriptRequest(request_messages)
        return [*request_messages, message("assistant", answer)]


def filled(form: str, random: Random, text: str = "", seeds: Mapping[str, list[str]] = SEEDS) -> str:
    """Fill a form's fields with random `seeds`. `{text}` becomes `text`, and `{typos}` a mistyped copy of it."""

    def fill_field(field: re.Match[str]) -> str:
        if field[1] == "text":
            return text
        if field[1] == "typos":
            return _with_typos(text, random)
        return filled(random.choice(seeds[field[1]]), random, seeds=seeds)

    return _FIELD.sub(fill_field, form)


def _with_typos(text: str, random: Random) -> str:
    def mistyped(word: re.Match[str]) -> str:
        dropped_index = random.randrange(1, len(word[0]))
        return word[0][:dropped_index] + word[0][dropped_index + 1 :] if random.random() < 0.1 else word[0]

    return re.sub(r"[A-Za-z]{4,}", mistyped, text)
