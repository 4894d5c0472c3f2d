"""Predicts a request's next tokens by n-gram lookup in the earlier answers of its scope (its API key and `cache_salt`).

Clients often repeat similar requests, and get similar answers. `native/answers.c` counts which tokens followed the
current suffix before. A worker mixes those counts into its drafter's logits before it samples (`mixed`), so the output
stays exact. The verifier can also draft the likeliest tokens directly (`path`), as in prompt lookup.

An answer joins the memory when its request ends, which is never during a round. Prompts are not remembered.
"""

import ctypes
from array import array
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from dspark import native
from dspark.drafters.answers.memory import GAP, START, AnswerMemory
from dspark.drafters.kind import DraftChain, DraftOutput
from dspark.errors import UserError
from dspark.native.kernels import NativeDraftSource, address_of

# These mirror native/answers.c, which documents them.
SUFFIX_TOKENS = 16
MAX_CANDIDATES = 8
MAX_PATH_TOKENS = 32
MAX_CONFIDENCE_LOGIT = 8.0
CANDIDATES_DTYPE = np.dtype(
    [
        ("count", "i4"),
        ("likeliest", "i4"),
        ("probability", "f4"),
        ("tokens", "i4", MAX_CANDIDATES),
        ("boosts", "f4", MAX_CANDIDATES),
        ("masses", "f4", MAX_CANDIDATES),
    ]
)
"""Mirrors `Candidates` in answers.c, which holds the possible next tokens at one position."""
MIN_SURVIVAL = 0.1
"""`AnswerRecall.path` stops once the probability that all its tokens are right falls below this."""


class _Native(ctypes.Structure):
    """Mirrors `Recall` in answers.c, which documents the fields."""

    _fields_ = (
        ("source", NativeDraftSource),
        *((name, ctypes.c_void_p) for name in ("inner", "answers", "text", "ids", "mixed_logits", "candidates")),
        *((name, ctypes.c_int64) for name in ("answers_length", "text_length", "logit_count", "vocab_size")),
        ("is_sampled", ctypes.c_int64),
    )


class AnswerInProgress:
    """The tokens of one request's answer so far, after the marker `START`. Drafts continue its last token.

    Only the first `max_tokens` tokens are remembered, so that one answer cannot evict all others.
    """

    def __init__(self, scope: int, max_tokens: int) -> None:
        self.scope = scope
        self.max_tokens = max_tokens
        self.tokens = array("i", [START])
        self._end_position: int | None = None

    def begins_at(self, position: int) -> None:
        """Set the position where the prompt ends. Only the first call counts, and until then `record` does nothing."""
        if self._end_position is None:
            self._end_position = position

    def record(self, position: int, tokens: Sequence[int]) -> None:
        """Append committed tokens that start at `position`, skipping those that are already known."""
        if self._end_position is None or not tokens or position + len(tokens) <= self._end_position:
            return
        if position > self._end_position:
            self.tokens.append(GAP)
        self.tokens.extend(tokens[max(0, self._end_position - position) :])
        self._end_position = position + len(tokens)
        del self.tokens[self.max_tokens : -SUFFIX_TOKENS]  # Lookups still need the latest tokens.


class AnswerRecall:
    """Looks up continuations in an `AnswerMemory`.

    It is not thread-safe, and a method's result is valid only until the next call. `vocab` is the size of the target's
    vocabulary. Raises UserError if the compiled library is missing.
    """

    def __init__(self, memory: AnswerMemory, vocab: int) -> None:
        choice = native.choice()
        if choice.library is None:
            raise UserError(f"remembering answers needs the compiled library ({choice.reason}): see `dspark doctor`")
        self.memory = memory
        self._library = choice.library
        self._mixed_logits = np.empty(vocab, np.float32)
        self._candidates = np.zeros(MAX_PATH_TOKENS, CANDIDATES_DTYPE)
        predict = ctypes.cast(self._library.dspark_recall_predict, ctypes.c_void_p)
        self._native = _Native(
            NativeDraftSource(predict),
            mixed_logits=address_of(self._mixed_logits),
            candidates=address_of(self._candidates),
            vocab_size=vocab,
        )
        self._address = ctypes.addressof(self._native)

    def new_answer(self, scope: int) -> AnswerInProgress:
        """Return an empty answer for a request of `scope`. It may take a quarter of the scope's capacity."""
        return AnswerInProgress(scope, self.memory.scope_capacity // 4)

    def learn(self, answer: AnswerInProgress) -> bool:
        """Remember the answer of a finished request. Return False if it is too short to predict anything."""
        if len(answer.tokens) <= 2:  # `START` and at most one token
            return False
        self.memory.add(answer.scope, np.array(answer.tokens[: answer.max_tokens], np.int32))
        return True

    def path(self, answer: AnswerInProgress, depth: int, *, nearly_greedy: bool = True) -> NDArray[np.void]:
        """Follow the likeliest continuation for up to `depth` tokens, and return the candidates at each position."""
        if not self._set_inputs(answer, nearly_greedy):
            return self._candidates[:0]
        length = self._library.dspark_recall_path(self._address, answer.tokens[-1], depth, MIN_SURVIVAL)
        return self._candidates[:length]

    def mixed(
        self, answer: AnswerInProgress, chain: DraftChain, output: DraftOutput, ids: NDArray[np.int32]
    ) -> DraftOutput:
        """Return the drafter's `output` with the remembered continuations of `chain` mixed in.

        `ids` holds the target's token id of each logit, in ascending order.
        """
        if output.logits is None or not self._set_inputs(answer, chain.policy.nearly_greedy, ids):
            return output
        logits = np.ascontiguousarray(output.logits, np.float32)
        tokens = array("q", chain.tokens)
        if logits.shape != ids.shape:
            raise ValueError(f"{len(ids)} tokens have logits of the shape {logits.shape}")
        mix = self._library.dspark_recall_mix
        forced_token = mix(self._address, address_of(logits), output.confidence_logit or 0.0, *tokens.buffer_info())
        confidence_logit = None if output.confidence_logit is None else self._native.source.confidence_logit
        mixed_logits = self._mixed_logits[: len(ids)] if forced_token < 0 else None
        return DraftOutput(mixed_logits, confidence_logit, forced_token, output.ids)

    def wrap_draft_source(
        self, answer: AnswerInProgress, chain: DraftChain, draft_source: int, ids: NDArray[np.int32]
    ) -> int:
        """Wrap a `DraftSource` of native/rows.h so that it mixes as `mixed` does. Both are passed by address."""
        if not self._set_inputs(answer, chain.policy.nearly_greedy, ids):
            return draft_source
        self._native.inner = draft_source
        return self._address

    def _set_inputs(self, answer: AnswerInProgress, nearly_greedy: bool, ids: NDArray[np.int32] | None = None) -> bool:
        """Point the C structure at the answer and its scope. Return False if the scope has no answers.

        The scope's row is looked up on every call, because an eviction can hand it to another scope.
        """
        if (row := self.memory.rows.get(answer.scope)) is None:
            return False
        state = self._native
        state.answers = address_of(row.tokens)
        state.answers_length = row.length
        state.is_sampled = not nearly_greedy
        state.text, token_count = answer.tokens.buffer_info()
        state.text_length = token_count - 1
        if ids is not None:
            if ids.dtype != np.int32 or len(ids) > len(self._mixed_logits) or not ids.flags.c_contiguous:
                raise ValueError(f"the ids of logits must be at most {len(self._mixed_logits)} in int32")
            state.ids = address_of(ids)
            state.logit_count = len(ids)
        return True
