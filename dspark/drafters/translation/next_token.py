"""Estimates the distribution of the target's next token with a model that has another tokenizer.

The target's last token may end inside a drafter token. So the drafter is also asked a few tokens earlier, for
tokens that begin with what has been written since (token healing). The target's next token may also span several
drafter tokens. So the likeliest continuation is followed until it cannot become a longer target token, or has
become too unlikely to be worth a pass.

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
from dspark.sampling.dyadic import Int32s, top_indices

MAX_HEALED_TOKENS = 3
"""The maximum number of the drafter's last tokens that token healing may replace."""
LOOK_AHEAD = 6
"""The maximum number of extra passes for one target token."""
LIKELY_LONGER = 0.35
"""The `longer_share` above which looking ahead pays for a chain's last draft, where no later draft reuses the pass."""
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
    """A continuation by one drafter token.

    `text` is its new bytes, and `token` the target token that they begin with.
    """

    probability: float
    tail: Tail
    text: bytes
    token: int


class NextToken:
    """The estimate for one position of a chain, which follows the target token `last`.

    `known` caches the draft model's distribution after each tail. Whenever a method yields a `Question`, the caller
    adds the answer to `known` before it resumes the generator.
    """

    def __init__(
        self, target: TranslationVocabulary, draft: TranslationVocabulary, known: Mapping[Tail, Distribution], last: int
    ) -> None:
        self._target = target
        self._draft = draft
        self._known_distributions = known
        self._last = target.pieces[last]
        """The bytes of the last target token."""

    def estimate(self, tail: Tail, unfinished: int, ends_below: float) -> Generator[Question, None, Distribution]:
        """Return the probabilities of target tokens, in no order, or none if the drafter would end its message.

        `tail` and `unfinished` come from `TranslatedText.tail`. A draft with a probability below `ends_below` ends the
        chain.
        """
        heal_start = len(tail) - min(unfinished, MAX_HEALED_TOKENS)
        unknown_lengths = [
            length for length in range(heal_start, len(tail)) if tail[:length] not in self._known_distributions
        ]
        if unknown_lengths:
            yield tail, len(tail) - unknown_lengths[0] + 1
        continuations, spellings = self._heal(tail, heal_start)
        weight, tail = max(spellings)
        if tail not in self._known_distributions:
            yield tail, 1
        distribution = self._known_distributions[tail]
        continuations += self._continuations(tail, b"", weight)
        # A control token has no bytes, and is taken to end the message.
        end_probability = next((share for token, share in distribution.items() if not self._draft.pieces[token]), 0.0)
        best_continuation = max(continuations, default=None)
        if best_continuation is None or best_continuation.probability <= weight * end_probability:
            return {}
        unlisted_probability = sum(probability for probability, _ in spellings) - weight * (
            sum(distribution.values()) - end_probability
        )
        total_probability = max(unlisted_probability, 0.0) + sum(
            continuation.probability for continuation in continuations
        )
        probabilities = defaultdict[int, float](float)
        for continuation in continuations:
            probabilities[continuation.token] += (
                0.0 if continuation is best_continuation else continuation.probability / total_probability
            )
        is_last = (
            probabilities[best_continuation.token] + best_continuation.probability / total_probability < ends_below
        )
        min_share = LIKELY_LONGER if is_last else 0.0
        min_probability = min(ends_below, MIN_FOLLOWED_PROBABILITY)
        best_continuation = best_continuation._replace(probability=best_continuation.probability / total_probability)
        yield from self._follow(best_continuation, min_share, min_probability, probabilities)
        return probabilities

    def _heal(self, tail: Tail, heal_start: int) -> tuple[list[_Continuation], list[tuple[float, Tail]]]:
        """Return the continuations that replace tokens from `heal_start` on, and the text's likely tokenizations."""
        pieces = self._draft.pieces
        continuations = list[_Continuation]()
        spellings = []
        weight = 1.0
        for length in range(heal_start, len(tail)):
            distribution = self._known_distributions[tail[:length]]
            written_bytes = b"".join([pieces[token] for token in tail[length:]])
            continuations += self._continuations(tail[:length], written_bytes, weight)
            if length < len(tail) - 1 and (merged_token := self._draft.ids.get(written_bytes, -1)) in distribution:
                spellings.append((weight * distribution[merged_token], (*tail[:length], merged_token)))
            weight *= distribution.get(tail[length]) or max(min(distribution.values()) / 2, 1e-12)
        return continuations, [*spellings, (weight, tail)]

    def _continuations(self, tail: Tail, written: bytes, weight: float) -> Iterator[_Continuation]:
        """Yield the likely tokens after `tail` that begin with the bytes `written` and add more."""
        for draft_token, probability in self._known_distributions[tail].items():
            piece = self._draft.pieces[draft_token]
            if len(piece) > len(written) and piece.startswith(written):
                text = piece[len(written) :]
                if (token := self._target.first(text)) is not None and not self._would_join(token):
                    yield _Continuation(weight * probability, (*tail, draft_token), text, token)

    def _would_join(self, token: int) -> bool:
        """Return whether the target's tokenizer would merge `token` with the last token."""
        joined_bytes = self._last + self._target.pieces[token]
        target = self._target
        if joined_bytes.isspace():
            return self._absorbs_last_token(joined_bytes + b"a")
        is_token = joined_bytes in target.ids
        if is_token and _SPACE_OR_PUNCTUATION.fullmatch(joined_bytes):
            return self._absorbs_last_token(joined_bytes + b"\n\n")
        return is_token and bool(self._last)

    def _absorbs_last_token(self, text: bytes) -> bool:
        return bool(self._last) and self._target.pieces[self._target.spell(text)[0]] != self._last

    def _follow(
        self, continuation: _Continuation, min_share: float, min_probability: float, probabilities: Distribution
    ) -> Generator[Question]:
        """Look ahead, and divide a continuation's probability among the target tokens that it may grow into."""
        probability, tail, text, token = continuation
        pieces = self._draft.pieces
        for _ in range(LOOK_AHEAD):
            looks_complete = self._target.longer_share(text) <= min_share
            if looks_complete and (min_share or not _SPACE_OR_PUNCTUATION.fullmatch(text)):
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
        longest = self._target.first(text)
        if longest is None or (is_exact and text.decode(errors="ignore").encode() == text):
            return self._target.spell(text)[0]
        return longest
