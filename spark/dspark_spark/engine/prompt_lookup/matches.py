"""Finds where the last tokens of a text occur in a source, and follows that match as the text grows.

Prompt lookup drafts the tokens that follow the match. The *text* is a request's tokens, and the *source* is that same
text or a prediction of the answer. A match *breaks* where the text stops repeating the source. The text often resumes
copying near the break, so that area is searched for short matches too (a *resync*).

A suffix automaton finds the longest match in time and memory that grow with the source alone: at most two states and
three transitions a token, whatever it repeats (Blumer et al., "The smallest automaton recognizing the subwords of a
text", 1985).
"""

from collections.abc import Sequence

RESYNC_TOKENS_BEFORE = 8
"""The number of tokens before the break of a match that are searched for its continuation."""
RESYNC_TOKENS_AFTER = 96
"""The number of tokens after the break that are searched. This covers an edit of a few words or lines."""
TRUSTED_MATCH_TOKENS = 6
"""The length from which a match shows that the text repeats its source, and is no coincidence."""
RESYNC_BONUS = 3
"""The number of tokens that is added to the score of a match near the break of a trusted one."""


class SuffixAutomaton:
    """An index of all substrings of a growing sequence of tokens.

    A state stands for the substrings that end at the same set of positions, and state 0 for the empty string. The lists
    are indexed by state. `_end` has one of those positions, and the suffix link of state 0 is -1.
    """

    def __init__(self) -> None:
        self.length = 0
        self._transitions: list[dict[int, int]] = [{}]
        self._suffix_link = [-1]
        self._max_length = [0]
        self._end = [0]
        self._last_state = 0
        """The state that stands for the whole sequence."""

    def append(self, token: int) -> tuple[int, int]:
        """Append a token. Return the end and the length of an earlier occurrence of the longest repeated suffix."""
        self.length += 1
        state = self._last_state
        self._last_state = self._add_state({}, 0, self.length, self.length)
        while state >= 0 and token not in self._transitions[state]:
            self._transitions[state][token] = self._last_state
            state = self._suffix_link[state]
        if state < 0:
            return 0, 0
        suffix_state = self._split(state, token)
        self._suffix_link[self._last_state] = suffix_state
        # The latest occurrence is the better guess the next time.
        earlier_end = self._end[suffix_state]
        self._end[suffix_state] = self.length
        return earlier_end, self._max_length[suffix_state]

    def follow(self, state: int, length: int, token: int) -> tuple[int, int, int]:
        """Extend the match of another text by `token`. That text's last `length` tokens lead to `state`.

        Return the new state, the new length of the match, and the position at which the match ends in this sequence.
        """
        while state and token not in self._transitions[state]:
            state = self._suffix_link[state]
            length = self._max_length[state]
        if token in self._transitions[state]:
            state = self._transitions[state][token]
            length += 1
        return state, length, self._end[state]

    def _split(self, state: int, token: int) -> int:
        """Return the state whose longest substring is that of `state` plus `token`. Clone one if there is none."""
        successor = self._transitions[state][token]
        length = self._max_length[state] + 1
        if self._max_length[successor] == length:
            return successor
        clone = self._add_state(
            dict(self._transitions[successor]), self._suffix_link[successor], length, self._end[successor]
        )
        self._suffix_link[successor] = clone
        while state >= 0 and self._transitions[state].get(token) == successor:
            self._transitions[state][token] = clone
            state = self._suffix_link[state]
        return clone

    def _add_state(self, transitions: dict[int, int], link: int, longest: int, end: int) -> int:
        self._transitions.append(transitions)
        self._suffix_link.append(link)
        self._max_length.append(longest)
        self._end.append(end)
        return len(self._transitions) - 1


class MatchCursor:
    """The position in `source` from which the text is likeliest to continue."""

    def __init__(self, source: Sequence[int], score: int = 0) -> None:
        self.source = source
        self.position = 0
        self.matched = 0
        """The number of tokens before `position` that equal the text's last ones."""
        self.score = score
        """The strength of the match: its length, plus a bonus if it resumes a broken one. It is 0 without a match."""
        self._break_position: int | None = None

    def predict(self, source_length: int) -> int | None:
        """Return the token after the match, if there is one among the first `source_length` tokens of the source."""
        return self.source[self.position] if self.score and self.position < source_length else None

    def advance(self, text: Sequence[int], end: int, source_length: int, longest: tuple[int, int]) -> None:
        """Move the cursor after the text has grown by one token, to the length `end`.

        The cursor takes the best of three candidates: its current match, a short match near the last break, and
        `longest`, which is the (end, length) of the longest match anywhere in the source.
        Only the first `source_length` tokens of the source are searched.
        """
        if self.predict(source_length) == text[end - 1]:
            self.position += 1
            self.matched += 1
            self.score += 1
        else:
            if self.score >= TRUSTED_MATCH_TOKENS:
                self._break_position = self.position
            self.matched = 0
            self.score = 0
        if self.score < TRUSTED_MATCH_TOKENS and self._break_position is not None:
            position, matched = self._resync(text, end, source_length, self._break_position)
            if matched and matched + RESYNC_BONUS > self.score:
                self.position = position
                self.matched = matched
                self.score = matched + RESYNC_BONUS
        longest_end, longest_length = longest
        if longest_length > self.score:
            self.position = longest_end
            self.matched = longest_length
            self.score = longest_length

    def _resync(self, text: Sequence[int], end: int, source_length: int, break_position: int) -> tuple[int, int]:
        """Return the end and the length of the longest short match around the break. The nearest wins a tie."""
        source = self.source
        window_start = max(0, break_position - RESYNC_TOKENS_BEFORE)
        best_candidate = (0, 0, 0)  # the match's length, its negated distance from the break, and its end
        window = source[window_start : min(source_length, break_position + RESYNC_TOKENS_AFTER)]
        offset = -1
        for _ in range(window.count(text[end - 1])):
            offset = window.index(text[end - 1], offset + 1)
            position = window_start + offset + 1
            matched = 1
            max_matched = min(TRUSTED_MATCH_TOKENS, position, end)
            while matched < max_matched and source[position - 1 - matched] == text[end - 1 - matched]:
                matched += 1
            best_candidate = max(best_candidate, (matched, -abs(position - break_position), position))
        matched, _, position = best_candidate
        return position, matched
