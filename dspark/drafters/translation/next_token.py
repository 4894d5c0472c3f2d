"""Estimates the distribution of the target's next token with a model that has another tokenizer.

The target's last token may end inside a drafter token. So the drafter also predicts from a few tokens earlier, and only
its tokens that begin with the text since then count (token healing). The target's next token may also span several
drafter tokens. So the likeliest continuation is extended, one pass per token (*look-ahead*), until it cannot become a
longer target token, or is too unlikely to be worth a pass.

The estimate need not be the true distribution of either model. The output stays exact because the verifier gets the
same draft distribution that the draft was sampled from.
"""

import re
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping
from itertools import islice
from typing import NamedTuple

import numpy as np

from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.models.segments import Logits
from dspark.sampling.apportionment import top_indices
from dspark.sampling.row import Int32s

MAX_HEALED_TOKENS = 3
"""The maximum number of the drafter's last tokens that token healing may replace."""
MAX_LOOK_AHEAD_PASSES = 6
"""The maximum number of extra passes for one target token."""
MIN_LONGER_PROBABILITY = 0.35
"""A chain's last draft looks ahead only if a longer token is this likely, since no later draft reuses the pass."""
MIN_FOLLOWED_PROBABILITY = 0.4
"""The probability below which a continuation is not worth another pass, if it ends its chain anyway.

In Chinese or Hindi, one target token takes several passes of a small model, and most continuations are unlikely.
"""
_TOP_K = 64
_LOOK_AHEAD_TOP_K = 16
_SPACE_OR_PUNCTUATION = re.compile(rb"\s+|[!-/:-@\[-`{-~]{2,}\n?")
"""Runs whose end a tokenizer may join to what follows: a space to the next word, or punctuation to line breaks."""

type Tail = tuple[int, ...]
"""The drafter's tokens after the finished words of a context."""
type Distribution = dict[int, float]
"""The likeliest tokens with their probabilities, best first."""
type Question = tuple[Tail, int]
"""A request for a pass: a tail, and the number of its last tokens after which the distribution is needed."""


def top_probabilities(logits: Logits, ids: Int32s | None, scratch: Logits) -> Distribution | None:
    """Return the softmax probabilities of the top tokens, or None if the largest logit is not finite.

    `ids` holds the token of each logit, if the logits cover only a shortlist.
    """
    if not np.isfinite(logits.max()):
        return None
    top_k_indices = top_indices(logits, _TOP_K)
    top_k_indices = top_k_indices[np.argsort(-logits[top_k_indices], kind="stable")]
    top_logit: np.float32 = logits[top_k_indices[0]]
    np.subtract(logits, top_logit, out=scratch)
    np.exp(scratch, out=scratch)
    tokens = top_k_indices if ids is None else ids[top_k_indices]
    return dict(zip(tokens.tolist(), (scratch[top_k_indices] / scratch.sum()).tolist(), strict=True))


class _Continuation(NamedTuple):
    """A continuation by one drafter token. `text` is its new bytes, and `token` the target token they begin with."""

    probability: float
    tail: Tail
    text: bytes
    token: int


class NextTokenEstimator:
    """The estimate for one position of a chain, which follows the target token `last_token`.

    `known` caches the draft model's distribution after each tail. Whenever a method yields a `Question`, the caller
    adds the answer to `known` before it resumes the generator.
    """

    def __init__(
        self,
        target: TranslationVocabulary,
        draft: TranslationVocabulary,
        known: Mapping[Tail, Distribution],
        last_token: int,
    ) -> None:
        self._target = target
        self._draft = draft
        self._known_distributions = known
        self._last_piece = target.pieces[last_token]

    def estimate(self, tail: Tail, unfinished: int, ends_below: float) -> Generator[Question, None, Distribution]:
        """Return the probabilities of target tokens, in no order, or none if the drafter would end its message.

        The last `unfinished` tokens of `tail` may still merge with later text. A draft with a probability below
        `ends_below` ends the request's drafts for this round.
        """
        # Heal the last tokens, and continue the likeliest tokenization of the text.
        heal_start = len(tail) - min(unfinished, MAX_HEALED_TOKENS)
        unknown_lengths = [
            length for length in range(heal_start, len(tail)) if tail[:length] not in self._known_distributions
        ]
        if unknown_lengths:
            yield tail, len(tail) - unknown_lengths[0] + 1
        continuations, tokenizations = self._heal(tail, heal_start)
        weight, tail = max(tokenizations)
        if tail not in self._known_distributions:
            yield tail, 1
        distribution = self._known_distributions[tail]
        continuations += self._continuations(tail, b"", weight)
        # A control token has no bytes, and is taken to end the message.
        end_probability = next((share for token, share in distribution.items() if not self._draft.pieces[token]), 0.0)
        best_continuation = max(continuations, default=None)
        if best_continuation is None or best_continuation.probability <= weight * end_probability:
            return {}
        # Normalise over the continuations and the probability outside the top-k, and add them up by target token.
        listed_probability = weight * (sum(distribution.values()) - end_probability)
        unlisted_probability = max(sum(probability for probability, _ in tokenizations) - listed_probability, 0.0)
        total = unlisted_probability + sum(continuation.probability for continuation in continuations)
        probabilities = defaultdict[int, float](float)
        for continuation in continuations:
            share = 0.0 if continuation is best_continuation else continuation.probability / total
            probabilities[continuation.token] += share
        # The best continuation may grow into a longer target token, so the look-ahead assigns its probability.
        best_continuation = best_continuation._replace(probability=best_continuation.probability / total)
        is_last_draft = probabilities[best_continuation.token] + best_continuation.probability < ends_below
        min_longer_probability = MIN_LONGER_PROBABILITY if is_last_draft else 0.0
        min_probability = min(ends_below, MIN_FOLLOWED_PROBABILITY)
        yield from self._look_ahead(best_continuation, min_longer_probability, min_probability, probabilities)
        return probabilities

    def _heal(self, tail: Tail, heal_start: int) -> tuple[list[_Continuation], list[tuple[float, Tail]]]:
        """Return the continuations that replace tokens from `heal_start` on, and (probability, tokenization) pairs."""
        pieces = self._draft.pieces
        continuations = list[_Continuation]()
        tokenizations = []
        weight = 1.0
        for length in range(heal_start, len(tail)):
            distribution = self._known_distributions[tail[:length]]
            written_bytes = b"".join([pieces[token] for token in tail[length:]])
            continuations += self._continuations(tail[:length], written_bytes, weight)
            if length < len(tail) - 1 and (merged_token := self._draft.ids.get(written_bytes, -1)) in distribution:
                tokenizations.append((weight * distribution[merged_token], (*tail[:length], merged_token)))
            # A token outside the top-k gets half the lowest listed probability.
            weight *= distribution.get(tail[length]) or max(min(distribution.values()) / 2, 1e-12)
        return continuations, [*tokenizations, (weight, tail)]

    def _continuations(self, tail: Tail, written: bytes, weight: float) -> Iterator[_Continuation]:
        """Yield the likely tokens after `tail` that begin with the bytes `written` and add more."""
        for draft_token, probability in self._known_distributions[tail].items():
            piece = self._draft.pieces[draft_token]
            if len(piece) > len(written) and piece.startswith(written):
                text = piece[len(written) :]
                if (token := self._target.longest_prefix_token(text)) is not None and not self._would_join(token):
                    yield _Continuation(weight * probability, (*tail, draft_token), text, token)

    def _would_join(self, token: int) -> bool:
        """Return whether the target's tokenizer would merge `token` with the last token."""
        joined_bytes = self._last_piece + self._target.pieces[token]
        target = self._target
        if joined_bytes.isspace():
            return self._absorbs_last_token(joined_bytes + b"a")
        is_token = joined_bytes in target.ids
        if is_token and _SPACE_OR_PUNCTUATION.fullmatch(joined_bytes):
            return self._absorbs_last_token(joined_bytes + b"\n\n")
        return is_token and bool(self._last_piece)

    def _absorbs_last_token(self, text: bytes) -> bool:
        return bool(self._last_piece) and self._target.pieces[self._target.encode_bytes(text)[0]] != self._last_piece

    def _look_ahead(
        self,
        continuation: _Continuation,
        min_longer_probability: float,
        min_probability: float,
        probabilities: Distribution,
    ) -> Generator[Question]:
        """Look ahead, and divide a continuation's probability among the target tokens that it may grow into."""
        probability, tail, text, token = continuation
        pieces = self._draft.pieces
        for _ in range(MAX_LOOK_AHEAD_PASSES):
            looks_complete = self._target.longer_token_probability(text) <= min_longer_probability
            if looks_complete and (min_longer_probability or not _SPACE_OR_PUNCTUATION.fullmatch(text)):
                break
            if probability < min_probability:
                break
            if tail not in self._known_distributions:
                yield tail, 1
            top_candidates = list(islice(self._known_distributions[tail].items(), _LOOK_AHEAD_TOP_K))
            (top_token, top_probability), *other_candidates = top_candidates
            probability /= sum(candidate_probability for _, candidate_probability in top_candidates)
            for draft_token, candidate_probability in other_candidates:
                is_exact = bool(_SPACE_OR_PUNCTUATION.fullmatch(text))
                target_token = self._first_target_token(text + pieces[draft_token], is_exact=is_exact)
                probabilities[target_token] += probability * candidate_probability
            probability = probability * top_probability
            tail = (*tail, top_token)
            text = text + pieces[top_token]
            if not pieces[top_token]:
                break
        if text != self._target.pieces[token]:
            token = self._first_target_token(text, is_exact=True)
        probabilities[token] += probability

    def _first_target_token(self, text: bytes, *, is_exact: bool) -> int:
        """Return the first target token of `text`, from the tokenizer if `is_exact`, or else by the longest match.

        The longest match is faster and usually the same. It is also the only choice for a text with a partial
        character.
        """
        longest = self._target.longest_prefix_token(text)
        if longest is None or (is_exact and text.decode(errors="ignore").encode() == text):
            return self._target.encode_bytes(text)[0]
        return longest
