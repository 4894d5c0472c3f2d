"""Filters the file of `dspark train --prompts` down to the entries that the target can answer, and reports the rest.

An *entry* is either a logged API request, which is answered once as the server would, or a *plain conversation*, of
which the target answers each user turn. The file's *findings* collect what was left out or changed, and why.

An export of chats looks like a log, but each of its records is then one request with a long history. So a request that
is too long, or that the target refuses, is read as a plain conversation instead.
The late turns of a real log are an exception: they continue a usable request, which already covers their conversation.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from dspark.sampling.grammar import GrammarError
from dspark.sampling.logit_edits import PolicyError
from dspark.training.api_requests import RESPONSES, ApiRequest
from dspark.training.conversations import ConversationPrompt, read_conversation
from dspark.training.request_file import Entry, RequestFile, first_request, question_of
from dspark.training.request_split import choose_held_out
from dspark.training.served_answers import ServedChats
from dspark_spark.requests.errors import ApiError, ContextOverflowError

_READ_AS_CONVERSATIONS = "read as plain conversations, because they are too long or refused as requests"
_COMPARED_PROMPTS = 8
"""The number of earlier prompts in which the estimate of a run's time looks for a prompt's prefix."""


@dataclass(frozen=True, slots=True)
class _Obstacle:
    """Why an entry has no answer. `reason` counts it in the findings, and is None for a prompt beyond --max-prompt."""

    reason: str | None
    problem: object


class UsablePrompts:
    """The entries of a file that the target can answer, split into `held_out` and the `others` for training.

    `prompt_tokens` is the length of each entry's first prompt. `shared_tokens` sums the prefixes that prompts share
    with other prompts. `holds_out_requests` says that `dspark bench spec --requests` can measure some held-out entry.
    """

    def __init__(
        self, file: RequestFile, chats: ServedChats, max_prompt: int, report_progress: Callable[[int, int], None]
    ) -> None:
        self.prompt_tokens: dict[Entry, int] = {}
        self.shared_tokens = 0
        self._findings = file.findings
        self._chats = chats
        self._max_prompt = max_prompt
        self._recent_prompts: deque[tuple[int, ...]] = deque(maxlen=_COMPARED_PROMPTS)
        self._prompt_hashes: set[int] = set()
        self._accepted_options: set[bytes] = set()

        held_out_entries = [self._drop_invalid_token_ids(entry) for entry in file.held_out]
        other_entries = [self._drop_invalid_token_ids(entry) for entry in file.others]
        entries = [*held_out_entries, *other_entries]
        obstacles: dict[Entry, _Obstacle] = {}
        for done_count, entry in enumerate(entries):
            report_progress(done_count, len(entries))
            if obstacle := self._admit(entry):
                obstacles[entry] = obstacle
        self.holds_out_requests = any(entry not in obstacles for entry in held_out_entries)

        conversations = self._admit_conversations(obstacles)
        self._report_skipped({entry: reason for entry, reason in obstacles.items() if entry not in conversations})

        def list_usable(candidates: list[Entry]) -> list[Entry]:
            usable_entries = (entry for entry in candidates if entry not in obstacles or entry in conversations)
            return [conversations.get(entry, entry) for entry in usable_entries]

        self.held_out = list_usable(held_out_entries)
        self.others = list_usable(other_entries)
        if len(self.prompt_tokens) >= 2 and not (self.held_out and self.others):
            self._split_again()

    @property
    def are_all_alike(self) -> bool:
        """Whether several entries are usable, but differ only in options that do not reach the prompt."""
        return len(self.prompt_tokens) > 1 and len(self._prompt_hashes) == 1

    def _drop_invalid_token_ids(self, entry: Entry) -> Entry:
        """Drop a request's token ids if the target refuses it with them. A log may come from another model."""
        if not isinstance(entry, ApiRequest) or (stripped_request := entry.without_token_ids()) == entry:
            return entry
        try:
            self._chats.encode_prompt(entry)
        except ContextOverflowError:
            return entry
        except ApiError as error:
            self._findings.add("read without their token ids", entry.line, error)
            return stripped_request
        return entry

    def _admit(self, entry: Entry) -> _Obstacle | None:
        """Record an entry as usable, or return why it is not."""
        request = first_request(entry)
        try:
            prompt = self._chats.encode_prompt(request)
            if len(prompt) > self._max_prompt:
                return _Obstacle(None, f"it is longer than {self._max_prompt} tokens")
            # Compiling a grammar is expensive, and most requests of a log have the same grammar.
            if (options := request.options_digest()) not in self._accepted_options:
                self._chats.begin_answer(request, max_tokens=1)
                self._accepted_options.add(options)
        except ContextOverflowError:
            return _Obstacle("longer than the target's context", "it is longer than the target's context")
        except (ApiError, GrammarError, PolicyError) as error:
            return _Obstacle("refused for this target", str(error))
        self.prompt_tokens[entry] = len(prompt)
        self.shared_tokens += max((_common_prefix_length(prompt, other) for other in self._recent_prompts), default=0)
        self._recent_prompts.append(prompt)
        self._prompt_hashes.add(hash((prompt, entry.turns[1:] if isinstance(entry, ConversationPrompt) else ())))
        return None

    def _admit_conversations(self, obstacles: dict[Entry, _Obstacle]) -> dict[Entry, ConversationPrompt]:
        """Admit the conversations of the unusable requests, and return them by their requests."""
        requests = [entry for entry in obstacles if isinstance(entry, ApiRequest)]
        continuations: set[ApiRequest] = set()
        if requests and len(self.prompt_tokens) >= 2:  # with fewer, a run needs every conversation
            continuations = _find_continuations(self.prompt_tokens, requests)
        conversations: dict[Entry, ConversationPrompt] = {}
        for request in requests:
            if request in continuations:
                continue
            record = {"messages": list(request.parse()[1].messages)} if request.path == RESPONSES else request.body()
            try:
                conversation = read_conversation(record, request.line)
            except ValueError:
                continue
            if conversation.turns and conversation not in self.prompt_tokens and self._admit(conversation) is None:
                conversations[request] = conversation
                self._findings.add(_READ_AS_CONVERSATIONS, request.line, obstacles[request].problem)
        return conversations

    def _report_skipped(self, obstacles: dict[Entry, _Obstacle]) -> None:
        long_lines = []
        for entry, obstacle in obstacles.items():
            if obstacle.reason is None:
                long_lines.append(entry.line)
            else:
                self._findings.add(obstacle.reason, entry.line, obstacle.problem)
        if long_lines:
            reason = f"longer than {self._max_prompt} tokens (--max-prompt; first in line {min(long_lines)})"
            self._findings.counts[reason] = len(long_lines)

    def _split_again(self) -> None:
        """Split the usable entries again, because the file's split has held out all of them, or none."""
        entries = [*self.held_out, *self.others]
        held_indices, _ = choose_held_out([question_of(entry) for entry in entries])
        self.held_out = [entry for index, entry in enumerate(entries) if index in held_indices]
        self.others = [entry for index, entry in enumerate(entries) if index not in held_indices]
        self.holds_out_requests = False
        self._findings.warnings.append(
            "too few prompts are used for the file's usual held-out ones, so this run holds out others, "
            "which `dspark bench spec --requests` does not know"
        )


def _find_continuations(usable: Iterable[Entry], requests: list[ApiRequest]) -> set[ApiRequest]:
    """Return the requests that repeat a usable entry, or go on from one turn by turn.

    Each entry is continued by at most one chain of turns, since unrelated chats may open with the same greeting.
    """
    known_questions = {question_of(entry) for entry in usable}
    open_turns = {turn for question in known_questions for turn in question.turns[-1:]}
    questions = {request: question_of(request) for request in requests}
    continuations = set()
    for request, question in sorted(questions.items(), key=lambda item: len(item[1].turns)):
        if question not in known_questions:
            continued_turn = next((turn for turn in reversed(question.turns[:-1]) if turn in open_turns), None)
            if continued_turn is None:
                continue
            open_turns.remove(continued_turn)
            open_turns.add(question.turns[-1])
            known_questions.add(question)
        continuations.add(request)
    return continuations


def _common_prefix_length(first: tuple[int, ...], second: tuple[int, ...]) -> int:
    differences = (index for index, (a, b) in enumerate(zip(first, second, strict=False)) if a != b)
    return next(differences, min(len(first), len(second)))
