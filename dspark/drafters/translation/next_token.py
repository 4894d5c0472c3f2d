"""The chances of the target's next token, from a model that has other tokens.

The target's last token may end inside one of the drafter's. So the drafter is also asked a few tokens earlier, for
those that begin with what has been written since: that heals the word. And the target's next token may be several of
the drafter's. So the likeliest continuation is followed until no longer token can come of it.

These chances are the drafter's guess and need not be anybody's true law: the row that is made of them is what is sent,
and what is drawn from.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Generator, Iterator, Mapping
from itertools import islice
from typing import NamedTuple, TypeAlias

import numpy as np

from dspark.drafters.translation.vocabulary import Vocabulary
from dspark.models.segments import Logits
from dspark.sampling.dyadic import top_indices

HEALED = 3
"""Of the drafter's last tokens, so many may turn out to be the start of a longer one."""
LOOK_AHEAD = 6
"""Passes for one of the target's tokens, beyond its first."""
LIKELY_LONGER = 0.35
"""After a chain's last draft a look ahead serves no further draft, and pays only from this `longer_share` on."""
_KEPT = 64
_FOLLOWED = 16
_SIGNS = re.compile(rb"\s+|[!-/:-@\[-`{-~]{2,}\n?")
"""Runs whose end a tokenizer may give to what follows: a blank to the next word, a sign to the line breaks after it."""

Tail: TypeAlias = tuple[int, ...]
Odds: TypeAlias = dict[int, float]
"""The likeliest tokens with their chances, the best first."""
Question: TypeAlias = tuple[Tail, int]
"""Asks for a pass: the odds after each of the last so many tokens of a tail."""


def odds_of(logits: Logits, scratch: Logits) -> Odds | None:
    """None for logits that are no numbers."""
    if not np.isfinite(logits.max()):
        return None
    best = top_indices(logits, _KEPT)
    best = best[np.argsort(-logits[best], kind="stable")]
    np.exp(np.subtract(logits, logits[best[0]], out=scratch), out=scratch)
    return dict(zip(best.tolist(), (scratch[best] / scratch.sum()).tolist(), strict=True))


class _Way(NamedTuple):
    """A continuation by one of the drafter's tokens. text: its new bytes. token: the target's that they begin with."""

    chance: float
    tail: Tail
    text: bytes
    token: int


class NextToken:
    """One position of a chain. known: the odds after tails, which the caller adds to when it is asked."""

    def __init__(self, target: Vocabulary, own: Vocabulary, known: Mapping[Tail, Odds], last: int) -> None:
        """last: the target's token before the position."""
        self._target = target
        self._own = own
        self._known = known
        self._last = target.pieces[last]

    def chances(self, tail: Tail, unfinished: int, ends_below: float) -> Generator[Question, None, Odds]:
        """By the target's tokens, in no order; none where the drafter would end its turn.

        unfinished: see `View.tail`. ends_below: the chain ends with a draft whose chance is less.
        """
        first = len(tail) - min(unfinished, HEALED)
        missing = [at for at in range(first, len(tail)) if tail[:at] not in self._known]
        if missing:
            yield tail, len(tail) - missing[0] + 1
        ways, spellings = self._healed(tail, first)
        weight, tail = max(spellings)
        if tail not in self._known:
            yield tail, 1
        odds = self._known[tail]
        ways += self._ways(tail, b"", weight)
        ending = next((chance for own, chance in odds.items() if not self._own.pieces[own]), 0.0)
        best = max(ways, default=None)
        if best is None or best.chance <= weight * ending:
            return {}
        unseen = sum(chance for chance, _ in spellings) - weight * (sum(odds.values()) - ending)
        total = max(unseen, 0.0) + sum(way.chance for way in ways)
        chances = defaultdict[int, float](float)
        for way in ways:
            chances[way.token] += 0.0 if way is best else way.chance / total
        is_last = chances[best.token] + best.chance / total < ends_below
        yield from self._follow(best._replace(chance=best.chance / total), LIKELY_LONGER * is_last, chances)
        return chances

    def _healed(self, tail: Tail, first: int) -> tuple[list[_Way], list[tuple[float, Tail]]]:
        """The continuations that replace tokens from `first` on, and the likely spellings of the text as it is."""
        pieces = self._own.pieces
        ways = list[_Way]()
        spellings = []
        weight = 1.0
        for at in range(first, len(tail)):
            odds = self._known[tail[:at]]
            written = b"".join([pieces[token] for token in tail[at:]])
            ways += self._ways(tail[:at], written, weight)
            if at < len(tail) - 1 and (whole := self._own.ids.get(written, -1)) in odds:
                spellings.append((weight * odds[whole], (*tail[:at], whole)))
            weight *= odds.get(tail[at]) or max(min(odds.values()) / 2, 1e-12)
        return ways, [*spellings, (weight, tail)]

    def _ways(self, tail: Tail, written: bytes, weight: float) -> Iterator[_Way]:
        """The likely tokens after a tail that spell these bytes and more."""
        for own, chance in self._known[tail].items():
            piece = self._own.pieces[own]
            if len(piece) > len(written) and piece.startswith(written):
                text = piece[len(written) :]
                if (token := self._target.first(text)) is not None and not self._would_join(token):
                    yield _Way(weight * chance, (*tail, own), text, token)

    def _would_join(self, token: int) -> bool:
        """Had the target meant this token to follow, it would have taken the one that spells both."""
        both = self._last + self._target.pieces[token]
        target = self._target
        if both.isspace():
            return self._joins(both + b"a")
        is_token = both in target.ids
        if is_token and _SIGNS.fullmatch(both):
            return self._joins(both + b"\n\n")
        return is_token and bool(self._last)

    def _joins(self, text: bytes) -> bool:
        return bool(self._last) and self._target.pieces[self._target.spell(text)[0]] != self._last

    def _follow(self, way: _Way, least_share: float, chances: Odds) -> Generator[Question, None, None]:
        """Share out a way's chance among the target's tokens that its likely continuations begin with."""
        chance, tail, text, token = way
        pieces = self._own.pieces
        for _ in range(LOOK_AHEAD):
            if self._target.longer_share(text) <= least_share and (least_share or not _SIGNS.fullmatch(text)):
                break
            if tail not in self._known:
                yield tail, 1
            (best, share), *others = likely = list(islice(self._known[tail].items(), _FOLLOWED))
            chance /= sum(other for _, other in likely)
            for own, other in others:
                chances[self._cut(text + pieces[own], is_exact=bool(_SIGNS.fullmatch(text)))] += chance * other
            chance = chance * share
            tail = (*tail, best)
            text = text + pieces[best]
            if not pieces[best]:
                break
        chances[token if text == self._target.pieces[token] else self._cut(text, is_exact=True)] += chance

    def _cut(self, text: bytes, *, is_exact: bool) -> int:
        """The target's first token of a text. The longest that fits is quicker found, and mostly the same; and it is
        all that can be told of a text with half a character.
        """
        longest = self._target.first(text)
        if longest is None or (is_exact and text.decode(errors="ignore").encode() == text):
            return self._target.spell(text)[0]
        return longest
