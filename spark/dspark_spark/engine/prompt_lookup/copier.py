"""What a request's own text, its `prediction` or earlier answers offer as drafts, and how likely each is accepted.

Everything here is a function of committed tokens. So a copy is known before the round's first draw, its row has one
entry, and it is exact in every lane. What one request wrote drafts for another only through `recall_from`.

Every committed token tells whether the copy would have been right, drafted or not. The chances are learned from that,
for each request by itself: they follow its temperature and its task without a round being spent on trying.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice
from math import fsum, prod
from operator import mul
from typing import NamedTuple

from dspark.drafters.answers.recall import Answer, Recall
from dspark.startup.speculative import CopySettings
from dspark_spark.engine.prompt_lookup.matches import TRUSTED, Place, Substrings

WORTHS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32)
USUAL_CHANCES = (0.15, 0.3, 0.42, 0.52, 0.65, 0.76, 0.85, 0.9, 0.94, 0.96)
"""That the token after a match of at least this worth is the text's next one, before the request has shown anything."""
USUAL_WEIGHT = 10
"""Observations of a request that those chances count for."""
INDEXED_AT_ONCE = 2048
"""Tokens that one call takes in, in some milliseconds: a long prompt from the prefix cache must hold nobody up."""
HASHED_AT_ONCE = 8 * INDEXED_AT_ONCE
LOOKS_AFTER_A_COPY = 3
"""Rounds in which a copy that has broken off is looked for again, though its match is still short."""
PREDICTED_RUN = 3
"""So many tokens in a row count as having come from the prediction."""
COMPARED = 4
"""Drafts by which a copy from earlier answers is weighed against one from the request's own texts."""
LIKELY = 0.5
"""A copy from earlier answers is looked at from this chance on: of its first token, or beside a worker of `TRUSTED`."""


class Offer(NamedTuple):
    """Drafts, and for each the chance that it is accepted if those before it are; computed as they are read."""

    tokens: Sequence[int]
    chances: Iterator[float]


class _Source:
    """A place, and how often its expectations came true by the worth of the match."""

    def __init__(self, place: Place, longest: int) -> None:
        self.place = place
        self._longest = longest
        self._right = [USUAL_WEIGHT * chance for chance in USUAL_CHANCES]
        self._seen = [USUAL_WEIGHT] * len(WORTHS)

    def learn(self, token: int, known: int) -> None:
        if (expected := self.place.expected(known)) is not None:
            kind = self._kind(self.place.worth)
            self._right[kind] += expected == token
            self._seen[kind] += 1

    def chance(self, ahead: int = 0) -> float:
        kind = self._kind(self.place.worth + ahead)
        return self._right[kind] / self._seen[kind]

    def _kind(self, worth: int) -> int:
        return bisect_right(WORTHS, min(worth, self._longest)) - 1


class Prediction:
    """Follows an answer through the text that the client expects. The answer may begin where that begins."""

    def __init__(self, predicted: Sequence[int], text: list[int], prompt_length: int) -> None:
        self.source = _Source(Place(predicted, worth=TRUSTED), WORTHS[-1])
        self._predicted = predicted
        self._text = text
        self._prompt_length = prompt_length
        self._seen = prompt_length
        self._index = Substrings()
        self._state = 0
        self._length = 0
        self._appeared: set[int] = set()

    def catch_up(self) -> bool:
        """Whether it has followed the whole answer; else call it again."""
        predicted = self._predicted
        place = self.source.place
        index = self._index
        for token in predicted[index.length : index.length + INDEXED_AT_ONCE]:
            index.append(token)
        while index.length == len(predicted) and self._seen < len(self._text):
            token = self._text[self._seen]
            self._seen = self._seen + 1
            self.source.learn(token, len(predicted))
            self._state, self._length, position = index.follow(self._state, self._length, token)
            place.move(self._text, self._seen, len(predicted), (position, self._length))
            run = min(place.matched, self._seen - self._prompt_length)
            if run >= PREDICTED_RUN or run == place.position:
                self._appeared.update(range(place.position - min(run, PREDICTED_RUN), place.position))
        return self._seen == len(self._text) and index.length == len(predicted)

    def counts(self) -> tuple[int, int]:
        """Its tokens that have appeared in the answer, and the others. They do not depend on what was drafted."""
        while not self.catch_up():
            pass
        appeared = min(len(self._appeared), len(self._text) - self._prompt_length)
        return appeared, len(self._predicted) - appeared


class _Earlier:
    """Follows an answer through the earlier ones of its scope."""

    def __init__(self, recall: Recall, scope: int, text: list[int], prompt_length: int, depth: int) -> None:
        self._recall = recall
        self._answer = recall.new_answer(scope)
        self._text = text
        self._depth = depth
        self._answer.begins_at(prompt_length)
        self._seen = prompt_length
        self._path: tuple[list[int], list[float]] = [], []

    def path(self) -> tuple[list[int], list[float]]:
        """The likeliest next tokens, and the chance of each after those before it."""
        if self._seen < len(self._text):
            found = self._recall.path(self._caught_up(), self._depth)
            self._path = found["likeliest"].tolist(), found["chance"].tolist()
        return self._path

    def is_likely(self, count: int) -> bool:
        chances = self.path()[1][:count]
        return len(chances) == count and prod(chances) >= LIKELY

    def finish(self) -> None:
        self._recall.learn(self._caught_up())

    def _caught_up(self) -> Answer:
        self._answer.record(self._seen, self._text[self._seen :])
        self._seen = len(self._text)
        return self._answer


def _expected(chances: list[float]) -> float:
    return fsum(accumulate(chances[:COMPARED], mul))


class Copier:
    """text: the request's own list of tokens, to which the engine appends."""

    def __init__(self, settings: CopySettings, text: list[int], prompt_length: int, prediction: Prediction | None):
        self._settings = settings
        self._text = text
        self._prompt_length = prompt_length
        self._prediction = prediction
        self._own = _Source(Place(text), settings.longest) if settings.own_text else None
        self._index = Substrings()
        self._runs: set[int] = set()  # hashes of the runs of `TRUSTED` tokens that begin before `_hashed`
        self._hashed = self._looks = 0
        self._earlier: _Earlier | None = None

    def recall_from(self, recall: Recall, scope: int) -> None:
        """Copy from the earlier answers of this scope too, and add this one to them at `finish`."""
        self._earlier = _Earlier(recall, scope, self._text, self._prompt_length, self._settings.depth)

    def finish(self) -> None:
        if self._earlier is not None:
            self._earlier.finish()

    def catch_up(self) -> list[_Source]:
        """Take in new tokens; returns the sources that are up to date, the prediction first."""
        ready = [self._prediction.source] if self._prediction and self._prediction.catch_up() else []
        if self._own is None:
            return ready
        text = self._text
        index = self._index
        for known in range(index.length, min(len(text), index.length + INDEXED_AT_ONCE)):
            longest = index.append(text[known])
            if known >= self._prompt_length:  # how a prompt repeats itself says little of its answer
                self._own.learn(text[known], known)
            if known >= self._prompt_length - 1:
                self._own.place.move(text, known + 1, known, longest)
        if index.length == len(text) and self._own.place.matched >= self._settings.shortest:
            ready.append(self._own)
        return ready

    def prepare(self) -> None:
        """Take in a part of a prompt that is too long for the first `offer`. A short one may never be searched."""
        if self._prediction is not None or len(self._text) > INDEXED_AT_ONCE:
            self.catch_up()

    def repeats(self, beside_worker: bool = False) -> bool:
        """Whether a long or likely copy may be on offer. It takes a tenth of the search's time, and no `catch_up`."""
        if self._prediction is not None or self._own is None:
            return self._prediction is not None
        text = self._text
        for start in range(self._hashed, min(len(text) - TRUSTED, self._hashed + HASHED_AT_ONCE)):
            self._runs.add(hash(tuple(text[start : start + TRUSTED])))
            self._hashed += 1
        self._looks = LOOKS_AFTER_A_COPY if hash(tuple(text[-TRUSTED:])) in self._runs else self._looks - 1
        return self._looks >= 0 or (
            self._earlier is not None and self._earlier.is_likely(TRUSTED if beside_worker else 1)
        )

    def offer(self, limit: int) -> Offer | None:
        """At most `limit` drafts after the last committed token, from the likeliest source."""
        own = self._own_offer(limit)
        tokens, chances = self._earlier.path() if self._earlier and limit else ([], [])
        if tokens and own is not None:
            own_chances = list(own.chances)
            if _expected(own_chances) >= _expected(chances[:limit]):
                return Offer(own.tokens, iter(own_chances))
        return Offer(tokens[:limit], islice(chances, limit)) if tokens else own

    def _own_offer(self, limit: int) -> Offer | None:
        ready = [source for source in self.catch_up() if source.place.expected(len(source.place.source)) is not None]
        if not ready or not limit:
            return None
        source = max(ready, key=_Source.chance)
        place = source.place
        depth = min(limit, self._settings.depth)
        if source is self._own and self._settings.drafts_per_token is not None:
            depth = min(depth, int(self._settings.drafts_per_token * place.matched))
        tokens = list(place.source[place.position : place.position + depth])
        if source is self._own:  # a repetition that reaches the end of the text goes on with itself
            period = len(tokens)
            for index in range(period, depth):
                tokens.append(tokens[index - period])
        return Offer(tokens, map(source.chance, range(len(tokens)))) if tokens else None
