"""Where the end of a text has stood in a source, and how long that match is.

A suffix automaton finds the longest match in time and memory that grow with the source alone: at most two states and
three transitions a token, whatever it repeats (Blumer et al., "The smallest automaton recognizing the subwords of a
text", 1985).
"""

from __future__ import annotations

from collections.abc import Sequence

NEAR_BEFORE, NEAR_AFTER = 8, 96
"""Where a copy that has broken off is looked for again: an edit inserts, replaces or deletes a few words or lines."""
TRUSTED = 6
"""A match of this length was a copy, and no chance."""
NEAR_WORTH = 3
"""Tokens of a match that being near the broken copy is worth."""


class Substrings:
    """All runs of tokens of a sequence that grows. State 0 is the empty run; a state's runs end at the same places."""

    def __init__(self) -> None:
        self.length = 0
        self._next: list[dict[int, int]] = [{}]
        self._link = [-1]
        self._longest = [0]
        self._end = [0]
        self._last = 0

    def append(self, token: int) -> tuple[int, int]:
        """Returns the longest run at the end that also ends earlier: where it does, and its length."""
        self.length += 1
        state = self._last
        self._last = self._state({}, 0, self.length, self.length)
        while state >= 0 and token not in self._next[state]:
            self._next[state][token] = self._last
            state = self._link[state]
        if state < 0:
            return 0, 0
        found = self._link[self._last] = self._split(state, token)
        # The latest place is the better guess the next time.
        earlier = self._end[found]
        self._end[found] = self.length
        return earlier, self._longest[found]

    def follow(self, state: int, length: int, token: int) -> tuple[int, int, int]:
        """For another text, whose last `length` tokens lead to `state`: its state, length and place after `token`."""
        while state and token not in self._next[state]:
            state = self._link[state]
            length = self._longest[state]
        if token in self._next[state]:
            state = self._next[state][token]
            length = length + 1
        return state, length, self._end[state]

    def _split(self, state: int, token: int) -> int:
        """The state whose longest run is that of `state` and `token`."""
        whole = self._next[state][token]
        length = self._longest[state] + 1
        if self._longest[whole] == length:
            return whole
        part = self._link[whole] = self._state(dict(self._next[whole]), self._link[whole], length, self._end[whole])
        while state >= 0 and self._next[state].get(token) == whole:
            self._next[state][token] = part
            state = self._link[state]
        return part

    def _state(self, transitions: dict[int, int], link: int, longest: int, end: int) -> int:
        self._next.append(transitions)
        self._link.append(link)
        self._longest.append(longest)
        self._end.append(end)
        return len(self._next) - 1


class Place:
    """The position in `source` that the text is likeliest to go on from.

    matched: tokens before it that equal the text's last ones; 0 where there is no place. worth: the same, and more
    where the place continues a copy that had broken off.
    """

    def __init__(self, source: Sequence[int], worth: int = 0) -> None:
        self.source = source
        self.position = 0
        self.matched = 0
        self.worth = worth
        self._broke_at: int | None = None

    def expected(self, known: int) -> int | None:
        """The next token, if the first `known` of the source have one."""
        return self.source[self.position] if self.worth and self.position < known else None

    def move(self, text: Sequence[int], end: int, known: int, longest: tuple[int, int]) -> None:
        """The text has grown to `end` tokens. longest: end and length of its longest match in the source."""
        if self.expected(known) == text[end - 1]:
            self.position, self.matched, self.worth = self.position + 1, self.matched + 1, self.worth + 1
        else:
            if self.worth >= TRUSTED:
                self._broke_at = self.position
            self.matched = self.worth = 0
        if self.worth < TRUSTED and self._broke_at is not None:
            position, matched = self._near(text, end, known, self._broke_at)
            if matched and matched + NEAR_WORTH > self.worth:
                self.position = position
                self.matched = matched
                self.worth = matched + NEAR_WORTH
        if longest[1] > self.worth:
            self.position, self.matched, self.worth = longest[0], longest[1], longest[1]

    def _near(self, text: Sequence[int], end: int, known: int, broke_at: int) -> tuple[int, int]:
        """The longest short match around the break, the nearest of equals."""
        source = self.source
        first = max(0, broke_at - NEAR_BEFORE)
        best = (0, 0, 0)
        window = source[first : min(known, broke_at + NEAR_AFTER)]
        at = -1
        for _ in range(window.count(text[end - 1])):
            at = window.index(text[end - 1], at + 1)
            position = first + at + 1
            matched = 1
            while matched < min(TRUSTED, position, end) and source[position - 1 - matched] == text[end - 1 - matched]:
                matched += 1
            best = max(best, (matched, -abs(position - broke_at), position))
        return best[2], best[0]
