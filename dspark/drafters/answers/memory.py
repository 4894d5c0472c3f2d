"""The latest answers of each scope, in memory of a fixed size.

A scope is a number that a verifier derives from API key and `cache_salt` under a secret of its own. Nothing here lets
one scope's tokens reach another; all that scopes share is the number of rows.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

Tokens = NDArray[np.int32]

SCOPES, SCOPE_TOKENS = 128, 65_536
"""32 MiB in all. A look-up reads a whole scope, so its tokens also bound the time of a draft."""
START, GAP = -1, -2
"""Stand before each answer, and for tokens that were never told."""
MARGIN = 128
"""Of `GAP` before each row: `native/answers.c` reads so far back."""


@dataclass(slots=True)
class Row:
    """A scope's answers are the first `length` of `tokens`, the latest last."""

    tokens: Tokens
    length: int = 0


class AnswerMemory:
    """most_answers: of a scope; None for as many as fit. on_change: is called after each answer.

    One thread adds and looks up; `contents` may be read by another.
    """

    def __init__(self, most_answers: int | None = None, scopes: int = SCOPES, tokens: int = SCOPE_TOKENS) -> None:
        self.room = tokens
        self._most_answers = most_answers or tokens
        self.on_change: Callable[[], None] = lambda: None
        # Filled, and so resident from the start: what is remembered later takes no further memory.
        self._free = [Row(row[MARGIN:]) for row in np.full((scopes, MARGIN + tokens), GAP, np.int32)]
        self.rows: dict[int, Row] = {}
        """By scope; the one that has been added to last comes last."""
        self._lock = threading.Lock()

    def add(self, scope: int, answers: Tokens) -> None:
        """Answers that each begin with `START`. The scope's oldest make room, or the scope that has rested longest."""
        with self._lock:
            row = self.rows[scope] = self.rows.pop(scope) if scope in self.rows else self._empty_row()
            both = np.concatenate([row.tokens[: row.length], answers])
            starts = np.flatnonzero(both == START)[-self._most_answers :]
            first = starts[starts >= len(both) - self.room].min(initial=len(both))
            row.length = len(both) - int(first)
            row.tokens[: row.length] = both[first:]
        self.on_change()

    def contents(self) -> Iterator[tuple[int, Tokens]]:
        """Copies, in the order of `rows`. `add` waits for one of them at most."""
        with self._lock:
            scopes = list(self.rows)
        for scope in scopes:
            with self._lock:
                row = self.rows.get(scope)
                tokens = None if row is None else row.tokens[: row.length].copy()
            if tokens is not None:
                yield scope, tokens

    def _empty_row(self) -> Row:
        row = self._free.pop() if self._free else self.rows.pop(next(iter(self.rows)))
        row.length = 0
        return row
