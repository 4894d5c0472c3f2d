"""Estimates the distribution of the target's next token with a model that has another tokenizer.

The target's last token may end inside one of the drafter's. So the drafter is also asked a few tokens earlier, for
tokens that begin with what has been written since (token healing). The target's next token may also span several of the
drafter's. So the likeliest continuation is followed until it cannot become a longer target token, or has
become too unlikely to be worth a pass.

The estimate need not be the true distribution of either model. The output stays exact because the draft distribution
that is made from it is both the one that is sampled and the one that is sent.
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

    `ids` holds the token of each logit, if they are those of a shortlist.
    """
    if not np.isfinite(logits.max()):
        return None
    best = top_indices(logits, _TOP_K)
    best = best[np.argsort(-logits[best], kind="stable")]
    top_logit: np.float32 = logits[best[0]]
    np.subtract(logits, top_logit, out=scratch)
    np.exp(scratch, out=scratch)
    tokens = best if ids is None else ids[best]
    return dict(zip(tokens.tolist(), (scratch[best] / scratch.sum()).tolist(), strict=True))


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
        self._known = known
        self._last = target.pieces[last]

    def estimate(self, tail: Tail, unfinished: int, ends_below: float) -> Generator[Question, None, Distribution]:
        """Return the probabilities of target tokens, in no order, or none if the drafter would end its message.

        `tail` and `unfinished` come from `TranslatedText.tail`. A draft with a probability below `ends_below` ends the
        chain.
        """
        first = len(tail) - min(unfinished, MAX_HEALED_TOKENS)
        missing = [at for at in range(first, len(tail)) if tail[:at] not in self._known]
        if missing:
            yield tail, len(tail) - missing[0] + 1
        continuations, spellings = self._heal(tail, first)
        weight, tail = max(spellings)
        if tail not in self._known:
            yield tail, 1
        distribution = self._known[tail]
        continuations += self._continuations(tail, b"", weight)
        # A control token has no bytes, and is taken to end the message.
        ending = next((share for token, share in distribution.items() if not self._draft.pieces[token]), 0.0)
        best = max(continuations, default=None)
        if best is None or best.probability <= weight * ending:
            return {}
        unseen = sum(probability for probability, _ in spellings) - weight * (sum(distribution.values()) - ending)
        total = max(unseen, 0.0) + sum(continuation.probability for continuation in continuations)
        probabilities = defaultdict[int, float](float)
        for continuation in continuations:
            probabilities[continuation.token] += 0.0 if continuation is best else continuation.probability / total
        is_last = probabilities[best.token] + best.probability / total < ends_below
        min_share = LIKELY_LONGER if is_last else 0.0
        min_probability = min(ends_below, MIN_FOLLOWED_PROBABILITY)
        best = best._replace(probability=best.probability / total)
        yield from self._follow(best, min_share, min_probability, probabilities)
        return probabilities

    def _heal(self, tail: Tail, first: int) -> tuple[list[_Continuation], list[tuple[float, Tail]]]:
        """Return the continuations that replace tokens from `first` on, and the text's likely tokenizations."""
        pieces = self._draft.pieces
        continuations = list[_Continuation]()
        spellings = []
        weight = 1.0
        for at in range(first, len(tail)):
            distribution = self._known[tail[:at]]
            written = b"".join([pieces[token] for token in tail[at:]])
            continuations += self._continuations(tail[:at], written, weight)
            if at < len(tail) - 1 and (whole := self._draft.ids.get(written, -1)) in distribution:
                spellings.append((weight * distribution[whole], (*tail[:at], whole)))
            weight *= distribution.get(tail[at]) or max(min(distribution.values()) / 2, 1e-12)
        return continuations, [*spellings, (weight, tail)]

    def _continuations(self, tail: Tail, written: bytes, weight: float) -> Iterator[_Continuation]:
        """Yield the likely tokens after `tail` that begin with the bytes `written` and add more."""
        for draft_token, probability in self._known[tail].items():
            piece = self._draft.pieces[draft_token]
            if len(piece) > len(written) and piece.startswith(written):
                text = piece[len(written) :]
                if (token := self._target.first(text)) is not None and not self._would_join(token):
                    yield _Continuation(weight * probability, (*tail, draft_token), text, token)

    def _would_join(self, token: int) -> bool:
        """Return whether `token` would merge with the last one, so that the target would have written both as one."""
        both = self._last + self._target.pieces[token]
        target = self._target
        if both.isspace():
            return self._joins(both + b"a")
        is_token = both in target.ids
        if is_token and _SPACE_OR_PUNCTUATION.fullmatch(both):
            return self._joins(both + b"\n\n")
        return is_token and bool(self._last)

    def _joins(self, text: bytes) -> bool:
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
            if tail not in self._known:
                yield tail, 1
            likely = list(islice(self._known[tail].items(), _LOOK_AHEAD_TOP_K))
            (best, share), *others = likely
            probability /= sum(other for _, other in likely)
            for draft_token, other in others:
                is_exact = bool(_SPACE_OR_PUNCTUATION.fullmatch(text))
                target_token = self._first_target_token(text + pieces[draft_token], is_exact=is_exact)
                probabilities[target_token] += probability * other
            probability = probability * share
            tail = (*tail, best)
            text = text + pieces[best]
            if not pieces[best]:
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
