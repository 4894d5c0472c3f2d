"""What the earlier answers of a request's scope say about its next tokens.

People ask the same kind of thing all day, and the target answers in the same words. `native/answers.c` counts what
followed the last tokens before. A worker mixes that into the logits of any drafter before it forms the row that it
draws from and sends, so exactness is not touched. A verifier copies the likeliest tokens.

An answer joins the memory when its request ends, which is never during a round. Prompts are not remembered.
"""

from __future__ import annotations

import ctypes
from array import array
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark import native
from dspark.drafters.answers.memory import GAP, START, AnswerMemory
from dspark.drafters.kind import Chain, Outlook
from dspark.errors import UserError
from dspark.native.kernels import address_of

# As in answers.c.
RECENT = 16
CANDIDATES = 8
LONGEST_PATH = 32
SUREST = 8.0
FOUND = np.dtype(
    [
        *(("count", "i4"), ("likeliest", "i4"), ("chance", "f4")),
        *((name, kind, CANDIDATES) for name, kind in (("tokens", "i4"), ("boosts", "f4"), ("masses", "f4"))),
    ]
)
LEAST_SURVIVAL = 0.1
"""A path ends where the chance of all its tokens is less."""


class _Native(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("look", "logits")),
        ("belief", ctypes.c_double),
        *((name, ctypes.c_void_p) for name in ("inner", "answers", "text", "ids", "mixed", "found")),
        *((name, ctypes.c_int64) for name in ("length", "known", "size", "vocab", "sampled")),
    )


class Answer:
    """One request's answer as far as it is known, after `START`. Its last token is the anchor of a round.

    longest: so many of its first tokens are remembered, so that one answer does not push out all others.
    """

    def __init__(self, scope: int, longest: int) -> None:
        self.scope = scope
        self.longest = longest
        self.tokens = array("i", [START])
        self._end: int | None = None

    def begins_at(self, position: int) -> None:
        """Only the first call counts. Before it, all tokens are the prompt's."""
        if self._end is None:
            self._end = position

    def record(self, position: int, tokens: Sequence[int]) -> None:
        """Committed tokens from this position on; some may be known already."""
        if self._end is None or not tokens or position + len(tokens) <= self._end:
            return
        if position > self._end:
            self.tokens.append(GAP)
        self.tokens.extend(tokens[max(0, self._end - position) :])
        self._end = position + len(tokens)
        del self.tokens[self.longest : -RECENT]


class Recall:
    """Looks answers up in a memory. Not thread-safe; what a method returns is valid until the next call.

    vocab: the target's size. Raises UserError.
    """

    def __init__(self, memory: AnswerMemory, vocab: int) -> None:
        choice = native.choice()
        if choice.library is None:
            raise UserError(f"remembering answers needs the compiled library ({choice.reason}): see `dspark doctor`")
        self.memory = memory
        self._library = choice.library
        self._mixed = np.empty(vocab, np.float32)
        self._found = np.zeros(LONGEST_PATH, FOUND)
        look = ctypes.cast(self._library.dspark_recall_outlook, ctypes.c_void_p)
        self._native = _Native(look, mixed=address_of(self._mixed), found=address_of(self._found), vocab=vocab)
        self._address = ctypes.addressof(self._native)

    def new_answer(self, scope: int) -> Answer:
        return Answer(scope, self.memory.room // 4)

    def learn(self, answer: Answer) -> bool:
        """The answer's request has ended. False if too little of it is known to follow anything."""
        if is_worth := len(answer.tokens) > 2:
            self.memory.add(answer.scope, np.array(answer.tokens[: answer.longest], np.int32))
        return is_worth

    def path(self, answer: Answer, depth: int, *, cold: bool = True) -> NDArray[np.void]:
        """A `FOUND` for each position along the likeliest tokens after the answer's last one, up to `depth`."""
        if not self._point_at(answer, cold):
            return self._found[:0]
        return self._found[: self._library.dspark_recall_path(self._address, answer.tokens[-1], depth, LEAST_SURVIVAL)]

    def mixed(self, answer: Answer, chain: Chain, outlook: Outlook, ids: NDArray[np.int32]) -> Outlook:
        """A drafter's outlook after the chain, with what is remembered. ids: the target's of its logits, ascending."""
        if outlook.logits is None or not self._point_at(answer, chain.policy.cold, ids):
            return outlook
        logits = np.ascontiguousarray(outlook.logits, np.float32)
        tokens = array("q", chain.tokens)
        if logits.shape != ids.shape:
            raise ValueError(f"{len(ids)} tokens have logits of the shape {logits.shape}")
        mix = self._library.dspark_recall_mix
        token = mix(self._address, address_of(logits), outlook.belief or 0.0, *tokens.buffer_info())
        belief = None if outlook.belief is None else self._native.belief
        return Outlook(self._mixed[: len(ids)] if token < 0 else None, belief, token, outlook.ids)

    def compiled(self, answer: Answer, chain: Chain, outlook: int, ids: NDArray[np.int32]) -> int:
        """`mixed` for the address of an `Outlook` of native/rows.h."""
        if not self._point_at(answer, chain.policy.cold, ids):
            return outlook
        self._native.inner = outlook
        return self._address

    def _point_at(self, answer: Answer, cold: bool, ids: NDArray[np.int32] | None = None) -> bool:
        """False where the scope has no answers. Its row is looked up each time, since it can pass to another scope."""
        if (row := self.memory.rows.get(answer.scope)) is None:
            return False
        own = self._native
        own.answers = address_of(row.tokens)
        own.length = row.length
        own.sampled = not cold
        own.text, known = answer.tokens.buffer_info()
        own.known = known - 1
        if ids is not None:
            if ids.dtype != np.int32 or len(ids) > len(self._mixed) or not ids.flags.c_contiguous:
                raise ValueError(f"the ids of logits must be at most {len(self._mixed)} in int32")
            own.ids, own.size = address_of(ids), len(ids)
        return True
