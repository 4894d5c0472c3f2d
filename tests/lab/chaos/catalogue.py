"""The requests of a chaos run: those with one correct text, and those that are checked by their distribution.

A greedy request, and a seeded one in the match mode, have one correct text whatever happens to the workers. The text of
a ratio request depends on the rounds in which it was drafted, so the distribution of its first tokens is tested
instead. It samples four tokens after `DISTRIBUTION_PROMPT` at temperature 1, of which the first three are counted.

This module draws no random numbers.
"""

from copy import replace
from dataclasses import dataclass
from enum import StrEnum

from dspark.soak.load import PROMPTS
from tests.lab.chaos import images

DISTRIBUTION_PROMPT = (*range(100, 114), 3, 14, 15, 92, 65, 35)
"""Longer than a block of the prefix cache, so that requests begin with a hit."""
DISTRIBUTION_TOKENS = 3
DISTRIBUTION_TOP_K = 3
DISTRIBUTION_SEED = 1_000_000
LONG_PROMPT = tuple(32 + i * 7 % 200 for i in range(272))
"""Longer than a prefill chunk, which is the shortest hit where the target runs on torch."""
LETTERS = (65, 66, 67)
"""Ids of single characters in the tiny vocabulary and in SmolLM2's."""


class Lane(StrEnum):
    """How a case's answer is checked."""

    GREEDY = "greedy"
    MATCH = "match"
    DISTRIBUTION = "law"


@dataclass(frozen=True)
class Case:
    """One request.

    With `chat`, the prompt is a user's message, and `prediction` is its predicted output. Only requests with the same
    `cache_salt` share cached prefixes. With `letters`, the answer has at most three different tokens, so it repeats
    itself and is valid text with any weights.

    A chat may show the `image` of that number before its prompt, and go on with a `follow_up` question. An
    `image_stamp` makes a new file of the same pixels.
    """

    key: str
    lane: Lane
    prompt: str | tuple[int, ...]
    max_tokens: int
    seed: int = 0
    chat: bool = False
    cache_salt: str = "load"
    letters: bool = False
    prediction: str = ""
    speculate: bool = True
    image: int | None = None
    image_stamp: str = ""
    follow_up: str = ""

    def messages(self) -> list[dict[str, object]]:
        """Return the messages of a chat."""
        content: object = self.prompt
        if self.image is not None:
            url = images.data_url(self.image, self.image_stamp)
            content = [{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": self.prompt}]
        messages = [{"role": "user", "content": content}]
        if self.follow_up:
            messages += [{"role": "assistant", "content": "Colours."}, {"role": "user", "content": self.follow_up}]
        return messages

    def body(self) -> dict[str, object]:
        """Fields beside prompt, model and stream. End-of-text is ignored, so that lengths are the same."""
        sampling: dict[str, object] = {"temperature": 0.0}
        extra: dict[str, object] = {"ignore_eos": True, "dspark_token_origins": True, "cache_salt": self.cache_salt}
        if self.letters:
            extra["logit_bias"] = dict.fromkeys(map(str, LETTERS), 50)
        if self.prediction:
            extra["prediction"] = {"type": "content", "content": self.prediction}
        if not self.speculate:
            extra["dspark_speculate"] = False
        if self.lane is Lane.MATCH:
            sampling = {"temperature": 1.0, "seed": self.seed}
            extra["dspark_lane"] = "match"
        elif self.lane is Lane.DISTRIBUTION:
            sampling = {"temperature": 1.0, "seed": self.seed}
            extra |= {"top_k": DISTRIBUTION_TOP_K, "dspark_lane": "ratio"}
        return {"max_tokens": self.max_tokens, **sampling, "extra_body": extra}


def fixed_cases(max_tokens: int) -> list[Case]:
    """Cases with one right text: every prompt greedily, every prompt in the match mode, half of them as a chat."""
    cases = []
    for number, prompt in enumerate(PROMPTS):
        chat = number % 2 == 1
        cases.append(Case(f"greedy-{number}", Lane.GREEDY, prompt, max_tokens, chat=chat))
        cases.append(Case(f"match-{number}", Lane.MATCH, prompt, max_tokens, seed=7 + number, chat=chat))
    # No drafter knows of their bias: long ones could raise the alarm for a drafter that is never right.
    cases += [
        replace(case, key=f"{case.key}-letters", letters=True, max_tokens=min(max_tokens, 24)) for case in cases[:4]
    ]
    return [*cases, Case("greedy-long", Lane.GREEDY, LONG_PROMPT, min(max_tokens, 32))]


def image_cases(max_tokens: int) -> list[Case]:
    """Return two turns of a chat about each image. All chats have the same text and seed.

    They are sampled, because an image moves a tiny model's logits too little to change a greedy text.
    """
    cases = []
    for number in range(images.COUNT):
        first = Case(f"image-{number}", Lane.MATCH, "What is this?", max_tokens, seed=7, chat=True, image=number)
        cases += [first, replace(first, key=f"{first.key}-again", follow_up="Which ones?")]
    return cases


def predicting(case: Case, text: str) -> Case:
    """The same chat, which expects its right text with a piece cut out and another put in."""
    third = len(text) // 3
    return replace(case, prediction=text[:third] + text[third + 3 : 2 * third] + " or so " + text[2 * third :])


def distribution_case(number: int) -> Case:
    """Return request `number` of the distribution test. Each has a seed of its own."""
    return Case("law", Lane.DISTRIBUTION, DISTRIBUTION_PROMPT, DISTRIBUTION_TOKENS + 1, seed=DISTRIBUTION_SEED + number)
