"""Defines the workloads of the serving benchmarks, called *cases*, and builds the requests of each repetition.

A case's name says what it sends, and an *arm* is one of the configurations that a benchmark compares on it:

- `people_16_t0.7`: 16 concurrent requests from the prompt set `people` (see `held_out`), at temperature 0.7.
- `code_chat`: one request from the set `code`, sampled as in dspark's own chat clients.
- `prefill_1000`: a prompt of 1,000 tokens. `after_1000` also times a whole answer to it, without drafts.
- `behind_7000`: a question after a cached chat of 7,000 tokens. `about_7000` asks about that chat.
- `agent_2000_300`: a coding agent's turn, which reads 2,000 tokens of source code and writes 300.

Details:

- All prompt sets but `self` are model-written. Only the set `thoughts` is sent with `enable_thinking`.
- For the set `edit`, an extra arm sends the text to be edited as OpenAI's `prediction`.
- A `prefill` case concatenates the set's prompts, and its rates count prompt tokens.
- The cached chat is made of Python's help texts.
- The `chat` cases send dspark's `temperature`, `top_k`, `top_p` and `min_p` to every engine, and apply no penalty.
- An `agent` case reads another module of Python's standard library in each repetition. Its rate includes the prefill.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from functools import cache

from dspark.bench import agent_turn
from dspark.bench.history import Messages, history, question_about
from dspark.bench.json_prompts import SCHEMA_BY_QUESTION, SCHEMAS
from dspark.errors import UserError
from dspark.training.held_out import PREDICTIONS, PROMPT_SETS, chat

UNTRUNCATED_SAMPLING = {"top_p": 1.0, "top_k": 0, "min_p": 0.0, "repetition_penalty": 1.0}
"""Explicit sampling parameters, so that no server applies the model's recommended defaults instead."""
TARGET_ONLY: dict[str, object] = {"dspark_speculate": False}
WARM_UP_TOKENS = 16
"""The length of a warm-up request's prompt, and of its answer."""
MAX_STREAMS = 256
MAX_TEMPERATURE = 2.0
JSON_SET = "json"
"""The set of prompts whose answers must fit a JSON schema."""
_CASE_SETS = {**PROMPT_SETS, JSON_SET: tuple(SCHEMA_BY_QUESTION)}
_ANSWER_CASE_NAME = re.compile(
    rf"(?:(?P<set>{'|'.join(_CASE_SETS)})_)?(?:(?P<streams>[1-9][0-9]{{0,2}})_)?"
    r"(?:t(?P<temperature>[0-9](?:\.[0-9]+)?)|(?P<chat>chat))"
)
_AGENT_CASE_NAME = re.compile(r"agent_(?P<source>[1-9][0-9]{0,5})_(?P<answer>[2-9]|[1-9][0-9]{1,4})")
_PREFILL_CASE_NAME = re.compile(r"(?P<kind>prefill|after)_(?P<tokens>[1-9][0-9]{0,5})")
_HISTORY_CASE_NAME = re.compile(r"(?:behind|(?P<about>about)(?!_0))_(?P<tokens>0|[1-9][0-9]{0,5})")
QUESTION_TOKENS = 128
"""The context that is reserved for a question after a chat history."""
_QUESTION_PLACES = 12
"""The number of places in a chat history that questions ask about."""


@dataclass(frozen=True, slots=True)
class BenchCase:
    """A workload of `streams` concurrent requests.

    Attributes:
        prefill: if nonzero, the length in tokens of a prompt whose prefill is measured.
        answered: whether that prompt also gets a whole answer, whose speed shows what a long context costs.
        alone: whether the target runs without drafts.
        prompt_set: the name of a set that overrides the run's prompts.
        seeded: whether requests use the number of the repetition as their seed.
        history: the length in tokens of a chat that each prompt continues, and that stays in the prefix cache.
        about: whether the prompts ask about that chat.
        uses_chat_sampling: whether requests sample as dspark's own chats do, whatever `temperature` is.
        source_tokens: if nonzero, the prompt length of a coding agent's turn, which writes `answer_tokens`.
    """

    name: str
    streams: int
    temperature: float = 0.0
    prefill: int = 0
    alone: bool = False
    prompt_set: str | None = None
    seeded: bool = False
    answered: bool = False
    history: int | None = None
    about: bool = False
    uses_chat_sampling: bool = False
    source_tokens: int = 0
    answer_tokens: int = 0

    @property
    def is_sampled(self) -> bool:
        return bool(self.temperature) or self.uses_chat_sampling

    @property
    def is_single_prompt(self) -> bool:
        """Whether each repetition sends a single prompt of a set."""
        return self.streams == 1 and not self.prefill and not self.source_tokens


def named_case(name: str) -> BenchCase:
    """Return the case with this name, in one of the forms that the error lists. Raises UserError."""
    if match := _AGENT_CASE_NAME.fullmatch(name):
        return BenchCase(name, streams=1, source_tokens=int(match["source"]), answer_tokens=int(match["answer"]))
    if match := _HISTORY_CASE_NAME.fullmatch(name):
        return BenchCase(name, streams=1, history=int(match["tokens"]), about=bool(match["about"]))
    if match := _PREFILL_CASE_NAME.fullmatch(name):
        is_answered = match["kind"] == "after"
        return BenchCase(name, streams=1, prefill=int(match["tokens"]), alone=is_answered, answered=is_answered)
    match = _ANSWER_CASE_NAME.fullmatch(name)
    if not match or int(match["streams"] or 1) > MAX_STREAMS or float(match["temperature"] or 0) > MAX_TEMPERATURE:
        raise UserError(
            f"--case {name}: write [SET_][REQUESTS_]tTEMPERATURE, such as t0, code_t0.7 or people_16_t0, or "
            "[SET_][REQUESTS_]chat, agent_TOKENS_TOKENS, "
            f"prefill_TOKENS, after_TOKENS, behind_TOKENS or about_TOKENS; the sets are {', '.join(_CASE_SETS)}, "
            f"with at most {MAX_STREAMS} requests and a temperature of at most {MAX_TEMPERATURE:g}"
        )
    streams = int(match["streams"] or 1)
    temperature = float(match["temperature"] or 0)
    return BenchCase(name, streams, temperature, prompt_set=match["set"], uses_chat_sampling=bool(match["chat"]))


@dataclass(frozen=True, slots=True)
class BenchRequest:
    """One request of a benchmark.

    Every server gets the same prompt `tokens`, which were made from the text `question`. Requests with `cached` share a
    prefix cache. The answer must fit `schema`, if there is one. The parameters in `sampling` override all others.
    """

    tokens: Sequence[int]
    max_tokens: int
    temperature: float
    ignore_eos: bool
    question: str = ""
    seed: int | None = None
    cached: bool = False
    schema: Mapping[str, object] | None = None
    sampling: Mapping[str, float] = field(default_factory=dict)

    def body(self, predicted: bool = False) -> dict[str, object]:
        """Return the body of a completion, or with `predicted` of a chat, since only chats take a prediction."""
        prompt: dict[str, object] = {"prompt": self.tokens}
        if predicted:
            prediction = {"type": "content", "content": PREDICTIONS[self.question]}
            prompt = {**chat(self.question), "prediction": prediction}
        if self.cached:
            prompt["cache_salt"] = "history"
        if self.schema is not None:
            prompt["structured_outputs"] = {"json": self.schema}
        sampling = {"max_tokens": self.max_tokens, "temperature": self.temperature, "ignore_eos": self.ignore_eos}
        seed = {} if self.seed is None else {"seed": self.seed}
        return {**prompt, **sampling, **UNTRUNCATED_SAMPLING, **self.sampling, **seed}


class BenchPrompts:
    """Builds the requests of each case and repetition."""

    def __init__(
        self,
        tokenize: Callable[[str], list[int]],
        texts: Sequence[str],
        max_tokens: int,
        *,
        ignore_eos: bool,
        prefill_answer_tokens: int = 1,
        tokenize_chat: Callable[[Messages], list[int]] | None = None,
        chat_sampling: Mapping[str, float] | None = None,
    ) -> None:
        """Prepare requests from `texts`, which serve the cases that name no prompt set.

        `tokenize` turns a question into the tokens of a chat, and `tokenize_chat` does so for cases with a history. A
        prompt whose prefill is measured gets an answer of `prefill_answer_tokens` tokens. `chat_sampling` has the
        parameters for the cases that use it.
        """
        self._texts = texts
        self._max_tokens = max_tokens
        self._ignore_eos = ignore_eos
        self._prefill_answer_tokens = prefill_answer_tokens
        self._tokens = cache(tokenize)
        self._tokenize_chat = tokenize_chat
        self._chat_sampling = chat_sampling
        self._histories: dict[int, Messages] = {}

    def texts(self, case: BenchCase) -> Sequence[str]:
        """Return the case's prompt set, or the run's prompts if the case names none."""
        return _CASE_SETS[case.prompt_set] if case.prompt_set else self._texts

    def have_predictions(self, case: BenchCase) -> bool:
        """Return whether every request of the case has a predicted output, which it can send as `prediction`."""
        asks_its_set = not case.prefill and not case.source_tokens and case.history is None
        return asks_its_set and all(text in PREDICTIONS for text in self.texts(case))

    def requests(self, case: BenchCase, repetition: int) -> list[BenchRequest]:
        """Return the requests of one repetition. No two repetitions begin alike, as long as the prompts last."""
        texts = self.texts(case)
        if case.source_tokens:
            return [self._agent_request(case, repetition)]
        if case.history is not None:
            earlier_messages = self._history(case.history)
            question = (
                question_about(earlier_messages, repetition, _QUESTION_PLACES)
                if case.about
                else texts[repetition % len(texts)]
            )
            return [self._request_after_history(case.history, question, self._max_tokens)]
        if case.prefill:
            all_tokens = [token for text in texts for token in self._tokens(text)]
            # Each repetition starts 61 tokens later, so that the prompts begin differently.
            excerpt = [
                all_tokens[position % len(all_tokens)]
                for position in range(61 * repetition, 61 * repetition + case.prefill)
            ]
            answer_tokens = self._max_tokens if case.answered else self._prefill_answer_tokens
            return [BenchRequest(excerpt, answer_tokens, case.temperature, ignore_eos=True)]
        seed = repetition if case.seeded else None
        chosen_texts = [
            texts[number % len(texts)] for number in range(repetition * case.streams, (repetition + 1) * case.streams)
        ]
        requests = [
            BenchRequest(self._tokens(text), self._max_tokens, case.temperature, self._ignore_eos, text, seed)
            for text in chosen_texts
        ]
        sampling = self._sampling(case)
        return [
            replace(request, schema=SCHEMA_BY_QUESTION.get(request.question), sampling=sampling) for request in requests
        ]

    def _sampling(self, case: BenchCase) -> Mapping[str, float]:
        if not case.uses_chat_sampling:
            return {}
        assert self._chat_sampling is not None
        return self._chat_sampling

    def _agent_request(self, case: BenchCase, repetition: int) -> BenchRequest:
        question = agent_turn.write_question(repetition, case.source_tokens, lambda text: len(self._tokens(text)))
        return BenchRequest(
            self._tokens(question), case.answer_tokens, case.temperature, ignore_eos=True, question=question
        )

    def schema_warm_up(self, case: BenchCase) -> list[BenchRequest]:
        """Return the requests that make a server compile the case's schemas, so that no timed arm includes that."""
        if case.prompt_set != JSON_SET:
            return []
        tokens = self._tokens("Answer in JSON.")
        return [
            BenchRequest(tokens, WARM_UP_TOKENS, case.temperature, ignore_eos=False, schema=schema)
            for schema in SCHEMAS
        ]

    def earlier_turn(self, case: BenchCase) -> list[BenchRequest]:
        """Return the request that makes a server and its drafter prefill the case's chat history, if it has one."""
        return [self._request_after_history(case.history, "Count to ten.", WARM_UP_TOKENS)] if case.history else []

    def _request_after_history(self, history_tokens: int, question: str, max_tokens: int) -> BenchRequest:
        assert self._tokenize_chat is not None
        tokens = self._tokenize_chat([*self._history(history_tokens), {"role": "user", "content": question}])
        return BenchRequest(tokens, max_tokens, 0.0, self._ignore_eos, question, cached=True)

    def _history(self, history_tokens: int) -> Messages:
        tokenize = self._tokenize_chat
        assert tokenize is not None
        if history_tokens not in self._histories:
            self._histories[history_tokens] = history(history_tokens, lambda messages: len(tokenize(messages)))
        return self._histories[history_tokens]

    def warm_up(self, case: BenchCase) -> list[BenchRequest]:
        """Return warm-up requests from the tails of the last chat prompts. Whole prompts would take too long."""
        texts = PROMPT_SETS["people"]
        answer_tokens = min(WARM_UP_TOKENS, self._max_tokens)
        prompt_tails = [
            self._tokens(texts[-1 - number % len(texts)])[-WARM_UP_TOKENS:] for number in range(case.streams)
        ]
        return [
            BenchRequest(prompt_tail, answer_tokens, case.temperature, ignore_eos=True, sampling=self._sampling(case))
            for prompt_tail in prompt_tails
        ]
