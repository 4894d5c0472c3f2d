"""Where a request's recurrent state is worth a copy."""

from __future__ import annotations

import math
from bisect import insort
from dataclasses import dataclass
from itertools import pairwise

from dspark.models.message_ends import message_ends
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.index import Text
from dspark_spark.engine.sequence import Sequence

LONG_MESSAGE = 4
"""Chunks. A message of this length gets a mark one chunk before its end, for another question on the same document."""
ANSWER_STRETCH = 2
"""Chunks between the spare states within an answer, for a client that sends it back cut or in another spelling."""
THOUGHT_END = "</think>"
"""A thought comes back word for word, but the template spells the calls behind it anew."""


@dataclass(frozen=True, slots=True)
class StateMarks:
    """least: the tokens that a state must save where two prompts part. has_room: for any copy at all.

    thought_end: the tokens of `THOUGHT_END`.
    """

    eos_ids: frozenset[int]
    thought_end: list[int]
    chunk: int
    least: int
    cuts_anywhere: bool
    has_room: bool

    def places(self, text: Text, shared: dict[Text, int], hit: int) -> list[int]:
        """The positions of a new prompt that should have a state at them, or shortly before.

        shared: how many tokens it has in common with each cached text of its scope.
        """
        if not self.has_room:
            return []
        length = text.prompt_length
        places = message_ends(text.tokens[: length - 1], self.eos_ids)
        if length - max([hit, *places[:-1]]) > LONG_MESSAGE * self.chunk:
            places.append(length - self.chunk)
        if not self.cuts_anywhere:
            places.append(length)  # else a last message that ends shortly before a cut would cost a whole chunk
        other = max(shared, key=lambda one: (shared[one], one.ended), default=Text())
        if (left := other.prompt_length - text.known) > BLOCK:
            if text.known - hit >= self.least:  # two prompts part here, so a third one may
                places.append(text.known)
            # What a client puts behind its newest message only, such as a reminder, will be gone in the next turn too.
            ending = other.tokens[text.known + BLOCK : other.prompt_length]
            if len(ending) > BLOCK and text.tokens[:length][-len(ending) :] == ending:
                places.append(length - left)
        return [place for place in places if 0 < place <= length]

    def along(self, length: int, hit: int) -> set[int]:
        """Spare marks in the new part of a long prompt, each twice as far from its end as the one behind it."""
        places = (length - (LONG_MESSAGE * self.chunk << power) for power in range(length.bit_length()))
        first = hit + ANSWER_STRETCH * self.chunk
        return {place - place % math.lcm(BLOCK, self.chunk) for place in places if place > first and self.has_room}

    def thinned(self, positions: list[int], needed: set[int], length: int) -> set[int]:
        """Which of a text's states stay. The gaps grow with their distance from the end, so there are few states, and
        a change costs about as many tokens before it as lie behind it.

        The last stays for a client that rewrites its last message, and the first for whoever shares the beginning.
        """
        kept = positions[:1]
        for at, behind in pairwise(positions[1:]):
            if at in needed or behind - kept[-1] > max(ANSWER_STRETCH * self.chunk, length - behind):
                kept.append(at)
        return {*kept, *positions[-1:]}

    def notice(self, sequence: Sequence, new: int) -> None:
        """Mark the end of its thought, if that is among its last `new` tokens."""
        tokens = sequence.tokens
        start = sequence.prompt_length
        if new and self.cuts_anywhere and len(self.thought_end) == 1 and self.thought_end[0] in tokens[-new:]:
            at = tokens.index(self.thought_end[0], start)
            if at >= max(len(tokens) - new, start + BLOCK):
                insort(sequence.marks, at)

    def extend(self, sequence: Sequence) -> None:
        """Give a request that has passed all its marks the next one, within its answer."""
        if not sequence.marks and self.cuts_anywhere and self.has_room:
            mark = max(sequence.computed, sequence.prompt_length) + ANSWER_STRETCH * self.chunk
            sequence.marks.append(BLOCK * math.ceil(mark / BLOCK))
