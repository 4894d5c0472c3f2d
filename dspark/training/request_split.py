"""Chooses which requests of a prompt file are held out from drafter training: about a tenth, in whole conversations.

A log has many requests of one conversation, each repeating the last. Splitting them would inflate the held-out figures.

A request is identified by its text alone, whatever its API, its options and the spelling of its JSON. Requests with the
same first turn form a conversation. If too many share that turn, as an agent's tasks may, they are grouped by their
next turn, and so on. If the file is one long conversation, its last turns are thus held out.

Invariant: no other request repeats or continues a held-out request, unless no other choice is left.
"""

import hashlib
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import Any

from dspark.training.scripts import HOLD_OUT_BELOW, HOLD_OUT_EVERY

MAX_HELD_OUT = HOLD_OUT_BELOW // HOLD_OUT_EVERY
_MAX_HELD_OUT_SHARE = 0.2
"""How much of a file may be held out so that conversations stay whole."""
_DIGEST_BYTES = 8


@dataclass(frozen=True, slots=True)
class QuestionDigests:
    """Digests of what a request asks. Each of `turns` covers what the user and the tools have said up to that turn.

    The system prompt stands apart, because it may change within a conversation, as with the time of day.
    """

    turns: tuple[bytes, ...]
    system: bytes

    @staticmethod
    def of_texts(system: str, turns: Iterable[str]) -> QuestionDigests:
        """Digest a system prompt and the user's turns."""
        digests: list[bytes] = []
        for turn in turns:
            digests.append(_digest(turn, digests[-1] if digests else b""))
        return QuestionDigests(tuple(digests), _digest(system, digests[0] if digests else b""))

    @staticmethod
    def of_messages(messages: Sequence[Mapping[str, Any]]) -> QuestionDigests:
        """Read the messages of a parsed request. A turn is all that stands between two answers."""
        system = "".join(message["content"] for message in messages if message["role"] == "system")
        dialogue = (message for message in messages if message["role"] != "system")
        runs = groupby(dialogue, lambda message: message["role"] == "assistant")
        turns = ["".join(message["content"] for message in run) for is_answer, run in runs if not is_answer]
        return QuestionDigests.of_texts(system, turns)


@dataclass(frozen=True, slots=True)
class _Group:
    """Requests that are held out together or not at all. A partial conversation shares its first turn with others."""

    digest: bytes
    indices: list[int]
    is_partial_conversation: bool


def choose_held_out(questions: Sequence[QuestionDigests]) -> tuple[set[int], str | None]:
    """Return the indices of the held-out questions, and a warning if they are no whole conversations."""
    if len(questions) < 2:
        return set(range(len(questions))), None
    wanted_count = min(MAX_HELD_OUT, math.ceil(len(questions) / HOLD_OUT_EVERY))
    max_count = min(MAX_HELD_OUT, max(wanted_count, int(len(questions) * _MAX_HELD_OUT_SHARE)))
    # The order of the digests is random, and the same in every run.
    groups = sorted(_find_groups(questions, max_count), key=lambda group: group.digest)
    chosen_groups: list[_Group] = []
    chosen_count = 0
    for group in groups:
        if chosen_count < wanted_count and chosen_count + len(group.indices) <= max_count:
            chosen_groups.append(group)
            chosen_count += len(group.indices)
    if not chosen_groups:
        smallest = min(groups, key=lambda group: len(group.indices))
        if len(smallest.indices) > min(MAX_HELD_OUT, len(questions) - 1):
            warning = "the held-out requests have the same text as others, so figures on them are too good"
            return set(smallest.indices[:wanted_count]), warning
        chosen_groups = [smallest]
    return {index for group in chosen_groups for index in group.indices}, _describe_parts(chosen_groups, questions)


def _find_groups(questions: Sequence[QuestionDigests], max_count: int) -> Iterator[_Group]:
    """Yield the largest groups of at most `max_count` requests that begin with the same turns.

    A group is larger if no later turn tells its requests apart.
    A request that a larger group continues is in no group, and so is never held out.
    """
    pending = [(0, list(range(len(questions))))]
    while pending:
        turn, indices = pending.pop()
        continuing = [index for index in indices if turn < len(questions[index].turns)]
        branches = defaultdict(list)
        if len(continuing) < len(indices) / 2:
            # Some applications put their data into the system prompt, and always ask the same, with few follow-ups.
            for index in indices:
                branches[questions[index].system].append(index)
            yield from (_Group(digest, branch, is_partial_conversation=turn > 1) for digest, branch in branches.items())
            continue
        for index in continuing:
            branches[questions[index].turns[turn]].append(index)
        for digest, branch in branches.items():
            if len(branch) > max_count:
                pending.append((turn + 1, branch))
            else:
                yield _Group(digest, branch, is_partial_conversation=turn > 0)


def _describe_parts(chosen: Sequence[_Group], questions: Sequence[QuestionDigests]) -> str | None:
    part_count = sum(len(group.indices) for group in chosen if group.is_partial_conversation)
    if not part_count:
        return None
    longest = max((question.turns for question in questions), key=len)
    if all(question.turns == longest[: len(question.turns)] for question in questions):
        return "the file is a single conversation, so its last turns are held out, and figures hold only for it"
    return f"{part_count} of the held-out requests share their first turns with others, which are too many to hold out"


def _digest(text: str, previous_digest: bytes) -> bytes:
    # The APIs join the parts of a message with different white space.
    words = "".join(text.split()).encode(errors="replace")
    return hashlib.sha256(previous_digest + words).digest()[:_DIGEST_BYTES]
