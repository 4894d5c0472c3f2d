"""Remembers the target's latest answers, in memory of a fixed size, so that `recall.py` can draft from them.

A *scope* is the set of requests that may learn from each other's answers. The server derives its number from the API
key and `cache_salt`, under a secret. Each scope has one row of a preallocated matrix, and never sees another's tokens.
"""

import threading
from collections.abc import Callable, Iterator

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

Tokens = NDArray[np.int32]

MAX_SCOPES = 128
SCOPE_TOKENS = 65_536
"""The capacity of a scope, which makes 32 MiB in all. A lookup scans a whole scope, so this also bounds its time."""
START = -1
"""The marker before each answer."""
GAP = -2
"""The marker for tokens that this process never received."""
PADDING_TOKENS = 128
"""The number of `GAP` markers before each row, because `native/answers.c` reads that far back."""


class ScopeAnswers(Struct):
    """One scope's row of the matrix. The first `length` of its `tokens` are the answers, oldest first."""

    tokens: Tokens
    length: int = 0


class AnswerMemory:
    """A store of answers by scope, which evicts the oldest first.

    `max_answers` limits the answers of a scope, and None keeps as many as fit. `on_change` is called after each
    addition. One thread adds and looks up, while another may read `contents`.
    """

    def __init__(self, max_answers: int | None = None, scopes: int = MAX_SCOPES, tokens: int = SCOPE_TOKENS) -> None:
        self.scope_capacity = tokens
        self._max_answers = max_answers or tokens
        self.on_change: Callable[[], None] = lambda: None
        # `np.full` touches every page now, so the process does not grow as answers arrive.
        matrix = np.full((scopes, PADDING_TOKENS + tokens), GAP, np.int32)
        self._free_rows = [ScopeAnswers(row[PADDING_TOKENS:]) for row in matrix]
        self.rows: dict[int, ScopeAnswers] = {}
        """The row of each scope, with the most recently updated one last."""
        self._lock = threading.Lock()

    def add(self, scope: int, answers: Tokens) -> None:
        """Append `answers`, each of which begins with `START`.

        A full scope evicts its oldest answers. If no row is free, a new scope evicts the least recently updated one.
        """
        with self._lock:
            row = self.rows.pop(scope) if scope in self.rows else self._allocate_row()
            self.rows[scope] = row
            all_tokens = np.concatenate([row.tokens[: row.length], answers])
            answer_starts = np.flatnonzero(all_tokens == START)[-self._max_answers :]
            fitting_starts = answer_starts[answer_starts >= len(all_tokens) - self.scope_capacity]
            first_kept_index = fitting_starts.min(initial=len(all_tokens))
            row.length = len(all_tokens) - int(first_kept_index)
            row.tokens[: row.length] = all_tokens[first_kept_index:]
        self.on_change()

    def contents(self) -> Iterator[tuple[int, Tokens]]:
        """Yield each scope with a copy of its tokens, in the order of `rows`.

        The lock is released between scopes, so that `add` waits for at most one copy.
        """
        with self._lock:
            scopes = list(self.rows)
        for scope in scopes:
            with self._lock:
                row = self.rows.get(scope)
                tokens = None if row is None else row.tokens[: row.length].copy()
            if tokens is not None:
                yield scope, tokens

    def _allocate_row(self) -> ScopeAnswers:
        row = self._free_rows.pop() if self._free_rows else self.rows.pop(next(iter(self.rows)))
        row.length = 0
        return row
