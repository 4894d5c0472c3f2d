"""Makes one request's draft tokens by prompt lookup, and estimates how likely each is to be accepted.

Drafts come from three sources: the request's own text, its `prediction` (OpenAI's predicted outputs), and earlier
answers (`AnswerRecall`) of the same *scope*, which is the set of requests that may share answers.

Every committed token shows whether a match would have predicted it, whether or not it was drafted. Each request learns
its acceptance probabilities from that, by the *score* of the match, which is roughly its length (see `matches`). So the
probabilities follow its temperature and its task, and no round is spent on exploring.

Invariants:

- Everything here is a function of committed tokens. So a lookup draft is known before the round's first draw, its draft
  distribution has a single entry, and it is exact in every acceptance mode.
- The text of one request gives drafts to another request only through `recall_from`.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate, islice
from math import fsum, prod
from operator import mul
from typing import NamedTuple

from dspark.drafters.answers.recall import AnswerInProgress, AnswerRecall
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.prompt_lookup.matches import TRUSTED_MATCH_TOKENS, MatchCursor, SuffixAutomaton

SCORE_BUCKETS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32)
"""The lowest match score of each bucket. A probability is learned for each bucket."""
PRIOR_PROBABILITIES = (0.15, 0.3, 0.42, 0.52, 0.65, 0.76, 0.85, 0.9, 0.94, 0.96)
"""The probability that a match of each bucket predicts the next token, before the request has shown anything."""
PRIOR_WEIGHT = 10
"""The number of observations that each prior counts as."""
MAX_INDEXED_TOKENS = 2048
"""The number of tokens that one call indexes, in a few milliseconds. A long cached prompt must not stall a step."""
MAX_HASHED_TOKENS = 8 * MAX_INDEXED_TOKENS
"""The number of n-grams that one call of `may_have_long_match` hashes, which is much cheaper than indexing."""
RETRY_ROUNDS = 3
"""The number of rounds for which `may_have_long_match` stays true after a long match has ended."""
MIN_PREDICTED_RUN = 3
"""The number of consecutive tokens that must match the prediction to count as accepted prediction tokens."""
COMPARED_DRAFTS = 4
"""The number of leading drafts that decide between the drafts from earlier answers and those from the request."""
MIN_RECALL_PROBABILITY = 0.5
"""The minimum probability of drafts from earlier answers. It applies to the first draft or, if a worker could draft
instead, to the first `TRUSTED_MATCH_TOKENS` drafts together."""


class LookupDrafts(NamedTuple):
    """The drafts that prompt lookup can propose for one round."""

    tokens: Sequence[int]
    probabilities: Iterator[float]
    """The probability that each draft is accepted if those before it are. They are computed lazily."""


class _ScoredSource:
    """A cursor into one source, and how often its predictions have been correct, by the score of the match."""

    def __init__(self, cursor: MatchCursor, max_score: int) -> None:
        self.cursor = cursor
        self._max_score = max_score
        self._correct_counts = [PRIOR_WEIGHT * probability for probability in PRIOR_PROBABILITIES]
        self._observations = [PRIOR_WEIGHT] * len(SCORE_BUCKETS)

    def learn(self, token: int, source_length: int) -> None:
        """Record whether the cursor predicted this committed token. Call this before the cursor advances."""
        predicted = self.cursor.predict(source_length)
        if predicted is not None:
            bucket = self._find_bucket(self.cursor.score)
            self._observations[bucket] += 1
            if predicted == token:
                self._correct_counts[bucket] += 1

    def probability(self, ahead: int = 0) -> float:
        """Return the probability of a correct prediction, once the match has grown by `ahead` further tokens."""
        bucket = self._find_bucket(self.cursor.score + ahead)
        return self._correct_counts[bucket] / self._observations[bucket]

    def _find_bucket(self, score: int) -> int:
        return bisect_right(SCORE_BUCKETS, min(score, self._max_score)) - 1


class PredictionCursor:
    """Tracks where the answer is within the text that the client has predicted, starting at that text's beginning."""

    def __init__(self, predicted: Sequence[int], text: list[int], prompt_length: int) -> None:
        self.source = _ScoredSource(MatchCursor(predicted, score=TRUSTED_MATCH_TOKENS), SCORE_BUCKETS[-1])
        self._predicted = predicted
        self._text = text
        self._prompt_length = prompt_length
        self._followed_tokens = prompt_length
        self._index = SuffixAutomaton()
        self._automaton_state = 0
        self._match_length = 0
        self._appeared_positions: set[int] = set()
        """The positions of the prediction whose tokens have appeared in the answer."""

    def catch_up(self) -> bool:
        """Index more of the prediction, and follow the answer. Return False if this needs another call to finish."""
        index = self._index
        for token in self._predicted[index.length : index.length + MAX_INDEXED_TOKENS]:
            index.append(token)
        if index.length < len(self._predicted):
            return False
        self._follow_answer()
        return True

    def _follow_answer(self) -> None:
        predicted = self._predicted
        cursor = self.source.cursor
        index = self._index
        while self._followed_tokens < len(self._text):
            token = self._text[self._followed_tokens]
            self._followed_tokens += 1
            self.source.learn(token, len(predicted))
            self._automaton_state, self._match_length, position = index.follow(
                self._automaton_state, self._match_length, token
            )
            cursor.advance(self._text, self._followed_tokens, len(predicted), (position, self._match_length))
            run_length = min(cursor.matched, self._followed_tokens - self._prompt_length)
            # A shorter run counts too if it starts at the prediction's first token.
            if run_length >= MIN_PREDICTED_RUN or run_length == cursor.position:
                new_start = cursor.position - min(run_length, MIN_PREDICTED_RUN)
                self._appeared_positions.update(range(new_start, cursor.position))

    def counts(self) -> tuple[int, int]:
        """Return how many predicted tokens have appeared in the answer, and how many not, whatever was drafted.

        A short answer may end before a long prediction is indexed. Indexing the rest now would stall all requests.
        """
        self.catch_up()
        self._follow_answer()
        appeared = min(len(self._appeared_positions), len(self._text) - self._prompt_length)
        return appeared, len(self._predicted) - appeared


class _RecallSource:
    """Continues a request's answer from the earlier answers of its scope."""

    def __init__(self, recall: AnswerRecall, scope: int, text: list[int], prompt_length: int, depth: int) -> None:
        self._recall = recall
        self._answer = recall.new_answer(scope)
        self._text = text
        self._depth = depth
        self._answer.begins_at(prompt_length)
        self._followed_tokens = prompt_length
        self._path: tuple[list[int], list[float]] = [], []

    def path(self) -> tuple[list[int], list[float]]:
        """Return the likeliest next tokens, and the probability of each given those before it."""
        if self._followed_tokens < len(self._text):
            recalled_path = self._recall.path(self._update_answer(), self._depth)
            self._path = recalled_path["likeliest"].tolist(), recalled_path["probability"].tolist()
        return self._path

    def is_likely(self, count: int) -> bool:
        """Return whether there are `count` drafts whose joint probability is at least `MIN_RECALL_PROBABILITY`."""
        probabilities = self.path()[1][:count]
        return len(probabilities) == count and prod(probabilities) >= MIN_RECALL_PROBABILITY

    def finish(self) -> None:
        self._recall.learn(self._update_answer())

    def _update_answer(self) -> AnswerInProgress:
        self._answer.record(self._followed_tokens, self._text[self._followed_tokens :])
        self._followed_tokens = len(self._text)
        return self._answer


def _expected_accepted(probabilities: list[float]) -> float:
    """Return how many of the first `COMPARED_DRAFTS` drafts are expected to be accepted."""
    return fsum(accumulate(probabilities[:COMPARED_DRAFTS], mul))


class LookupProposer:
    """The prompt lookup of one request. `text` is the request's own list of tokens, to which the engine appends."""

    def __init__(
        self, settings: PromptLookupSettings, text: list[int], prompt_length: int, prediction: PredictionCursor | None
    ):
        self._settings = settings
        self._text = text
        self._prompt_length = prompt_length
        self._prediction = prediction
        self._text_source = (
            _ScoredSource(MatchCursor(text), settings.max_match_tokens) if settings.searches_request_text else None
        )
        self._index = SuffixAutomaton()
        self._ngram_hashes: set[int] = set()
        """The hashes of the text's first `_hashed_count` n-grams, which have `TRUSTED_MATCH_TOKENS` each."""
        self._hashed_count = 0
        self._retries_left = 0
        self._recall_source: _RecallSource | None = None

    def recall_from(self, recall: AnswerRecall, scope: int) -> None:
        """Draft from the earlier answers of this scope too, and add this answer to them at `finish`."""
        self._recall_source = _RecallSource(recall, scope, self._text, self._prompt_length, self._settings.depth)

    def finish(self) -> None:
        """Add the finished answer to the earlier answers of its scope, if `recall_from` was called."""
        if self._recall_source is not None:
            self._recall_source.finish()

    def catch_up(self) -> list[_ScoredSource]:
        """Index new tokens. Return the sources that are up to date and usable, with the prediction first."""
        ready_sources = [self._prediction.source] if self._prediction and self._prediction.catch_up() else []
        if self._text_source is None:
            return ready_sources
        text = self._text
        index = self._index
        for position in range(index.length, min(len(text), index.length + MAX_INDEXED_TOKENS)):
            longest_match = index.append(text[position])
            if position >= self._prompt_length:  # how a prompt repeats itself says little of its answer
                self._text_source.learn(text[position], position)
            if position >= self._prompt_length - 1:
                self._text_source.cursor.advance(text, position + 1, position, longest_match)
        if index.length == len(text) and self._text_source.cursor.matched >= self._settings.min_match_tokens:
            ready_sources.append(self._text_source)
        return ready_sources

    def prepare(self) -> None:
        """Index part of a prompt that is too long for the first `offer` to index.

        A short prompt is not indexed yet, since its index may never be needed.
        """
        if self._prediction is not None or len(self._text) > MAX_INDEXED_TOKENS:
            self.catch_up()

    def may_have_long_match(self, has_worker: bool = False) -> bool:
        """Return whether `offer` may find long or likely drafts. This takes a tenth of its time, and needs no index.

        `has_worker` says that a draft worker competes, so that drafts from earlier answers must be likelier.
        """
        if self._prediction is not None:
            return True
        if self._text_source is None:
            return False
        text = self._text
        end = min(len(text) - TRUSTED_MATCH_TOKENS, self._hashed_count + MAX_HASHED_TOKENS)
        for start in range(self._hashed_count, end):
            self._ngram_hashes.add(hash(tuple(text[start : start + TRUSTED_MATCH_TOKENS])))
            self._hashed_count += 1
        if hash(tuple(text[-TRUSTED_MATCH_TOKENS:])) in self._ngram_hashes:
            self._retries_left = RETRY_ROUNDS
        else:
            self._retries_left -= 1
        if self._retries_left >= 0:
            return True
        needed_drafts = TRUSTED_MATCH_TOKENS if has_worker else 1
        return self._recall_source is not None and self._recall_source.is_likely(needed_drafts)

    def offer(self, limit: int) -> LookupDrafts | None:
        """Return at most `limit` drafts from the likeliest source, or None if no source has any."""
        request_offer = self._offer_from_request(limit)
        tokens, probabilities = self._recall_source.path() if self._recall_source and limit else ([], [])
        if tokens and request_offer is not None:
            request_probabilities = list(request_offer.probabilities)
            if _expected_accepted(request_probabilities) >= _expected_accepted(probabilities[:limit]):
                return LookupDrafts(request_offer.tokens, iter(request_probabilities))
        return LookupDrafts(tokens[:limit], islice(probabilities, limit)) if tokens else request_offer

    def _offer_from_request(self, limit: int) -> LookupDrafts | None:
        """Return drafts from the request's own text or from its prediction, whichever is likelier."""
        ready_sources = [
            source for source in self.catch_up() if source.cursor.predict(len(source.cursor.source)) is not None
        ]
        if not ready_sources or not limit:
            return None
        source = max(ready_sources, key=_ScoredSource.probability)
        cursor = source.cursor
        depth = min(limit, self._settings.depth)
        if source is self._text_source and self._settings.drafts_per_token is not None:
            depth = min(depth, int(self._settings.drafts_per_token * cursor.matched))
        tokens = list(cursor.source[cursor.position : cursor.position + depth])
        if source is self._text_source:  # a repetition that reaches the end of the text goes on with itself
            period = len(tokens)
            for index in range(period, depth):
                tokens.append(tokens[index - period])
        return LookupDrafts(tokens, map(source.probability, range(len(tokens)))) if tokens else None
