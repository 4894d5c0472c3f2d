"""What the benchmarks on `turns` ask for: the names of cases, and the requests of each turn."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

from dspark.errors import UserError
from dspark.lab.bench.history import Messages, history, question_about
from dspark.training.held_out import PREDICTIONS, PROMPT_SETS, chat

UNTRUNCATED_SAMPLING = {"top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""No server may put the model's recommended defaults in place of what is compared."""
TARGET_ONLY: dict[str, object] = {"dspark_speculate": False}
WARM_UP_TOKENS = 16
"""Of a warm-up's prompt, and of its answer."""
MAX_STREAMS = 256
MAX_TEMPERATURE = 2.0
_ANSWERS = re.compile(rf"(?:({'|'.join(PROMPT_SETS)})_)?(?:([1-9][0-9]{{0,2}})_)?t([0-9](?:\.[0-9]+)?)")
_PREFILL = re.compile(r"(prefill|after)_([1-9][0-9]{0,5})")
_HISTORY = re.compile(r"(?:behind|(about)(?!_0))_(0|[1-9][0-9]{0,5})")
QUESTION_TOKENS = 128
"""Room for a question behind a history."""
_ABOUT = 12
"""The places of a history that are asked about."""


@dataclass(frozen=True, slots=True)
class Case:
    """Requests at once, and what they ask for.

    prefill: tokens of a prompt whose reading is what counts; 0 for answers. prompt_set: None is the run's own.
    requests: of a turn, where each stream sends several. seeded: they have the number of their turn as a seed.
    answered: such a prompt gets a whole answer, whose speed shows what a long context costs.
    history: tokens of a chat that each prompt continues, and that servers keep cached. about: they ask about that.
    """

    name: str
    streams: int
    temperature: float = 0.0
    prefill: int = 0
    alone: bool = False
    prompt_set: str | None = None
    requests: int | None = None
    seeded: bool = False
    answered: bool = False
    history: int | None = None
    about: bool = False

    @property
    def one_by_one(self) -> bool:
        """A turn is one prompt of a set."""
        return self.streams == 1 and not self.prefill


def named_case(name: str) -> Case:
    """`[SET_][REQUESTS_]tTEMPERATURE`, or `prefill_`, `after_`, `behind_` or `about_` and TOKENS. Raises UserError."""
    if found := _HISTORY.fullmatch(name):
        return Case(name, 1, history=int(found[2]), about=bool(found[1]))
    if found := _PREFILL.fullmatch(name):
        return Case(name, 1, prefill=int(found[2]), alone=found[1] == "after", answered=found[1] == "after")
    found = _ANSWERS.fullmatch(name)
    if not found or int(found[2] or 1) > MAX_STREAMS or float(found[3]) > MAX_TEMPERATURE:
        raise UserError(
            f"--case {name}: write [SET_][REQUESTS_]tTEMPERATURE, such as t0, code_t0.7 or people_16_t0, or "
            f"prefill_TOKENS, after_TOKENS, behind_TOKENS or about_TOKENS; the sets are {', '.join(PROMPT_SETS)}, "
            f"with at most {MAX_STREAMS} requests and a temperature of at most {MAX_TEMPERATURE:g}"
        )
    return Case(name, int(found[2] or 1), float(found[3]), prompt_set=found[1])


@dataclass(frozen=True, slots=True)
class Request:
    """tokens: the prompt, which every server gets as it is. question: the text that they were made from.

    cached: it shares a prefix cache with the others that say so.
    """

    tokens: Sequence[int]
    max_tokens: int
    temperature: float
    ignore_eos: bool
    question: str = ""
    seed: int | None = None
    cached: bool = False

    def body(self, predicted: bool = False) -> dict[str, object]:
        """A completion; with its prediction a chat, the route that has the field."""
        prompt: dict[str, object] = {"prompt": self.tokens}
        if predicted:
            prediction = {"type": "content", "content": PREDICTIONS[self.question]}
            prompt = {**chat(self.question), "prediction": prediction}
        if self.cached:
            prompt["cache_salt"] = "history"
        sampling = {"max_tokens": self.max_tokens, "temperature": self.temperature, "ignore_eos": self.ignore_eos}
        return {**prompt, **sampling, **UNTRUNCATED_SAMPLING, **({} if self.seed is None else {"seed": self.seed})}


class Prompts:
    """The requests of a run."""

    def __init__(
        self,
        tokenize: Callable[[str], list[int]],
        texts: Sequence[str],
        max_tokens: int,
        *,
        ignore_eos: bool,
        after_prefill: int = 1,
        tokenize_chat: Callable[[Messages], list[int]] | None = None,
    ) -> None:
        """tokenize: makes a chat of a question. texts: for cases that name no set.
        after_prefill: tokens that answer a prompt whose reading is measured. tokenize_chat: for cases with a history.
        """
        self._texts = texts
        self._max_tokens = max_tokens
        self._ignore_eos = ignore_eos
        self._after_prefill = after_prefill
        self._tokens = cache(tokenize)
        self._tokenize_chat = tokenize_chat
        self._histories: dict[int, Messages] = {}

    def tokenize_all(self, cases: Sequence[Case]) -> None:
        """From then on, the requests of these cases need no server."""
        for texts in (PROMPT_SETS["people"], *map(self.texts, cases)):
            for text in texts:
                self._tokens(text)

    def texts(self, case: Case) -> Sequence[str]:
        return PROMPT_SETS[case.prompt_set] if case.prompt_set else self._texts

    def have_predictions(self, case: Case) -> bool:
        return not case.prefill and case.history is None and all(text in PREDICTIONS for text in self.texts(case))

    def requests(self, case: Case, repetition: int) -> list[Request]:
        """The requests of one turn; no two turns begin alike, as far as there are prompts."""
        texts = self.texts(case)
        if case.history is not None:
            earlier = self._history(case.history)
            question = question_about(earlier, repetition, _ABOUT) if case.about else texts[repetition % len(texts)]
            return [self._request_after_history(case.history, question, self._max_tokens)]
        if case.prefill:
            whole = [token for text in texts for token in self._tokens(text)]
            excerpt = [whole[at % len(whole)] for at in range(61 * repetition, 61 * repetition + case.prefill)]
            length = self._max_tokens if case.answered else self._after_prefill
            return [Request(excerpt, length, case.temperature, ignore_eos=True)]
        count = case.requests or case.streams
        seed = repetition if case.seeded else None
        chosen = [texts[number % len(texts)] for number in range(repetition * count, (repetition + 1) * count)]
        return [Request(self._tokens(t), self._max_tokens, case.temperature, self._ignore_eos, t, seed) for t in chosen]

    def earlier_turn(self, case: Case) -> list[Request]:
        """What lets a server and its drafter compute the history of a case."""
        return [self._request_after_history(case.history, "Count to ten.", WARM_UP_TOKENS)] if case.history else []

    def _request_after_history(self, length: int, question: str, max_tokens: int) -> Request:
        assert self._tokenize_chat is not None
        tokens = self._tokenize_chat([*self._history(length), {"role": "user", "content": question}])
        return Request(tokens, max_tokens, 0.0, self._ignore_eos, question, cached=True)

    def _history(self, length: int) -> Messages:
        tokenize = self._tokenize_chat
        assert tokenize is not None
        if length not in self._histories:
            self._histories[length] = history(length, lambda messages: len(tokenize(messages)))
        return self._histories[length]

    def warm_up(self, case: Case) -> list[Request]:
        """The ends of the chat prompts that are measured last: a large model takes long over whole ones."""
        texts = PROMPT_SETS["people"]
        tokens = min(WARM_UP_TOKENS, self._max_tokens)
        ends = [self._tokens(texts[-1 - number % len(texts)])[-WARM_UP_TOKENS:] for number in range(case.streams)]
        return [Request(end, tokens, case.temperature, ignore_eos=True) for end in ends]
