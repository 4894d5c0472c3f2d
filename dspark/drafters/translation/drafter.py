"""Drafts the target's tokens with a draft model that has another tokenizer.

`view.py` keeps each request's text in the draft model's tokens. `next_token.py` estimates the distribution of the next
target token, and yields a *question* whenever it needs the draft model's distribution after a *tail*: some draft-model
tokens that follow the text's finished words. This module batches those questions into forward passes, and caches the
answers, so a pass that looks ahead for one draft is also the first pass of the next.

The number of passes for a draft depends on its text (`has_constant_pass_time` is false). With rejection sampling, only
the last draft of a round is then sampled, after all passes, so that the time does not depend on a sampled token.

`dspark.drafters.kind.HostDrafter` describes the methods. A *chain* is a request's drafts in a round.
A *shortlist* is the part of the vocabulary for which logits are computed.
"""

from collections.abc import Generator, Hashable, Iterator, Sequence
from math import exp, log, nan

import numpy as np
from msgspec import Struct

from dspark.drafters.kind import DraftChain, DraftOutput
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import MAX_LOG_ODDS, ROUND_BACKLOG, ModelSlots
from dspark.drafters.small_model.lookup import guess_continuation
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, SlotShortlists
from dspark.drafters.translation.next_token import (
    MAX_LOOK_AHEAD_PASSES,
    Distribution,
    NextTokenEstimator,
    Question,
    Tail,
    top_probabilities,
)
from dspark.drafters.translation.view import TranslatedText, WordTranslator
from dspark.models.segments import Logits

GREEDY_CALIBRATION = (0.2, 0.92)
SAMPLED_CALIBRATION = (0.0, 0.97)
"""The offset and slope from the top token's log-odds to those of acceptance, fitted on SmolLM2-135M and SmolLM3-3B."""
TRANSLATION_CHUNK_TOKENS = 1024
"""The number of target tokens that are translated in one chunk, which takes a few milliseconds."""
_TAIL_RESERVE = 96
"""The positions reserved for the unfinished word and the drafts. A chain that needs more than are left ends early."""
_FAILED_OUTPUT = DraftOutput(None, nan)
"""A draft output with a confidence of NaN, which fails the step of that request alone."""
type _Estimate = Generator[Question, None, Distribution]
"""A running estimate of the next target token. It yields questions, and returns the distribution."""


class _DistributionCache(Struct):
    """The draft model's distributions, by the tokens that follow the first `text_length` of a slot's text."""

    text_length: int = 0
    by_tail: dict[Tail, Distribution] = {}
    waiting: dict[tuple[int, ...], tuple[_Estimate, Question]] = {}
    """The estimates that wait for a pass over a token tree, by the tokens of their chains."""

    def has_answer(self, question: Question) -> bool:
        """Return whether all distributions that the question asks for are cached."""
        tail, count = question
        return all(tail[: len(tail) - back] in self.by_tail for back in range(count))

    def move_to(self, text: list[int]) -> None:
        """Keep only the distributions that may still follow `text`, which has grown."""
        new_tokens = tuple(text[self.text_length :]) if self.by_tail else ()
        self.by_tail = {
            tail[len(new_tokens) :]: distribution
            for tail, distribution in self.by_tail.items()
            if tail[: len(new_tokens)] == new_tokens
        }
        self.text_length = len(text)
        self.waiting.clear()


class TranslatingDrafter(ModelSlots):
    """Drafts target tokens with a model that has another tokenizer. `DrafterSlots` explains the attributes."""

    has_constant_pass_time = False

    def __init__(
        self,
        contexts: ModelContexts,
        translator: WordTranslator,
        stop_below: float,
        shortlists: SlotShortlists | None = None,
    ) -> None:
        super().__init__(contexts)
        self._shortlists = shortlists
        self._translator = translator
        self.stop_below = stop_below
        self.draft_ids = np.arange(len(translator.target.pieces), dtype=np.int32)
        self._views: dict[int, TranslatedText] = {}
        self._distributions: dict[int, _DistributionCache] = {}
        self._logits = np.full(len(self.draft_ids), -np.inf, np.float32)
        self._candidate_tokens = list[int]()
        self._scratch = np.empty(len(translator.draft.pieces), np.float32)
        translator.target.longer_token_probability(b" ")  # Sort the vocabulary now, instead of in a round.

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        capacity = self._contexts.capacity
        capacity -= min(capacity // 2, _TAIL_RESERVE)
        self._views[slot] = TranslatedText(self._translator, self._contexts.text(slot), capacity, self._opening)
        self._distributions[slot] = _DistributionCache()

    def close(self, slot: int) -> None:
        super().close(slot)
        self._views.pop(slot, None)
        self._distributions.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        self._views[slot].add(first, tokens)
        self._prefill_queue[slot] = None

    def slide_window(self, slot: int, start: int) -> None:
        """Do nothing, because a `TranslatedText` slides by itself when the drafter's tokens fill it."""

    def catch_up(self) -> bool:
        """Translate before any prefill, since only the whole text tells which prefix and which window to use."""
        for slot in self._prefill_queue:
            if self._views[slot].untranslated:
                self._translate(slot)
                return True
        return super().catch_up()

    def begin(self, chains: Sequence[DraftChain]) -> None:
        for chain in chains:
            self._translate(chain.slot)
            self._distributions[chain.slot].move_to(self._contexts.text(chain.slot))
        super().begin(chains)
        if self._shortlists:
            self._choose_shortlists(self._shortlists, chains)

    def _choose_shortlists(self, shortlists: SlotShortlists, chains: Sequence[DraftChain]) -> None:
        """Choose each slot's shortlist from the drafter's tokens. If it has changed, drop the cached distributions."""
        previous_shortlists = {chain.slot: shortlists.of(chain.slot) for chain in chains}
        recent_tokens = {}
        for chain in chains:
            view = self._views[chain.slot]
            tail, _ = view.tail(chain.tokens)
            recent_tokens[chain.slot] = [*view.draft_tokens[-RECENT_TOKENS:], *tail]
        shortlists.begin_round(recent_tokens)
        for slot, shortlist in previous_shortlists.items():
            if shortlists.of(slot) is not shortlist:
                self._distributions[slot].by_tail.clear()

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        """Advance one generator for each chain, and batch the forward passes that they ask for."""
        finished_distributions: dict[int, Distribution] = {}
        running_estimates = {chain.slot: self._estimate_next_token(chain) for chain in chains}
        while running_estimates:
            questions: dict[int, Question] = {}
            for slot, estimate in running_estimates.items():
                try:
                    questions[slot] = next(estimate)
                except StopIteration as end:
                    finished_distributions[slot] = end.value
                    continue
                tail, _ = questions[slot]
                if len(tail) >= self._contexts.rollback:  # A recurrent state could not roll back so many tokens.
                    finished_distributions[slot] = {}
                    del questions[slot]
            running_estimates = {slot: running_estimates[slot] for slot in self._answer_in_batch(questions)}
        return (
            self._make_output(chain, finished_distributions[chain.slot])
            if chain.slot in finished_distributions
            else _FAILED_OUTPUT
            for chain in chains
        )

    def branch_logits(self, chains: Sequence[DraftChain]) -> Iterator[tuple[int, DraftOutput | None]]:
        """Yield the outputs of the chains that need no further pass, or else run one pass for as many chains as fit.

        The caller replaces the finished chains before it asks again, so every pass has a full batch.
        """
        questions: list[Question] = []
        for index, chain in enumerate(chains):
            try:
                questions.append(self._resume_estimate(chain))
            except StopIteration as end:
                yield index, self._make_output(chain, end.value)
        if len(questions) == len(chains) and not self._answer_in_tree(chains[0].slot, list(dict.fromkeys(questions))):
            yield 0, None

    def _resume_estimate(self, chain: DraftChain) -> Question:
        """Return the next open question of a chain's estimate, or raise StopIteration with its result."""
        cache = self._distributions[chain.slot]
        tokens = tuple(chain.tokens)
        estimate, question = cache.waiting.pop(tokens, None) or (self._estimate_next_token(chain), None)
        if question is None or cache.has_answer(question):
            question = next(estimate)
        cache.waiting[tokens] = (estimate, question)
        return question

    def _answer_in_tree(self, slot: int, questions: list[Question]) -> bool:
        """Answer the first question and as many more as fit into its pass. Return False if that is impossible."""
        # A tree begins after the committed text, so it can neither prefill that nor give the logits of its last token.
        tree_questions = [(tail, count) for tail, count in questions if count <= len(tail)]
        if self._contexts.backlog(slot) or questions[0] not in tree_questions:
            return bool(self._answer_in_batch({slot: questions[0]}))
        if self._shortlists:
            self._shortlists.prepare_pass([slot])
        answers = self._contexts.branch_logits(slot, tree_questions, self.branches_per_pass)
        return bool(answers) and all(
            self._cache_distributions(slot, tail, logits)
            for (tail, _), logits in zip(tree_questions, answers, strict=False)
        )

    def _backlog(self, slot: int) -> int:
        return ROUND_BACKLOG + 1 if self._views[slot].untranslated else super()._backlog(slot)

    def _translate(self, slot: int) -> None:
        if self._views[slot].translate(TRANSLATION_CHUNK_TOKENS):
            self._contexts.note_text_rewritten(slot)
            self._distributions[slot] = _DistributionCache()

    def _estimate_next_token(self, chain: DraftChain) -> _Estimate:
        view = self._views[chain.slot]
        translator = self._translator
        tail, unfinished_count = view.tail(chain.tokens)
        length = len(view.draft_tokens) + len(tail)
        if chain.slot in self._unready or not 0 < length < self._contexts.capacity - MAX_LOOK_AHEAD_PASSES:
            return {}
        known_distributions = self._distributions[chain.slot].by_tail
        estimator = NextTokenEstimator(translator.target, translator.draft, known_distributions, chain.tokens[-1])
        return (yield from estimator.estimate(tail, min(unfinished_count, length - 1), _stop_probability(chain)))

    def _answer_in_batch(self, questions: dict[int, Question]) -> list[int]:
        """Answer all questions in one pass, and cache the distributions. Return the slots whose logits are finite."""
        if not questions:
            return []
        if self._shortlists:
            self._shortlists.prepare_pass(questions)
        if self.guesses_drafts and len(questions) == 1:
            questions = {slot: self._add_guess(slot, question) for slot, question in questions.items()}
        tails = [(slot, tail) for slot, (tail, _) in questions.items()]
        counts = [count for _, count in questions.values()]
        answers = np.split(self._contexts.logits(tails, counts).logits, np.cumsum(counts[:-1], dtype=int))
        return [
            slot
            for (slot, tail), logits in zip(tails, answers, strict=True)
            if self._cache_distributions(slot, tail, logits)
        ]

    def _add_guess(self, slot: int, question: Question) -> Question:
        """Extend a question by the tokens that are likely to be asked about next."""
        tail, count = question
        text = [*self._contexts.text(slot), *tail]
        guess = self.ngram_guesser.guess_continuation(text) if self.ngram_guesser else guess_continuation(text)
        del guess[self._contexts.capacity - len(text) :]
        return (*tail, *guess), count + len(guess)

    def _cache_distributions(self, slot: int, tail: Tail, logits: Logits) -> bool:
        """Cache the distributions after the last tokens of `tail`, and return whether their logits were finite."""
        for length, row in enumerate(logits, start=len(tail) - len(logits) + 1):
            selected, ids = self._shortlists.select(slot, row) if self._shortlists else (row, None)
            distribution = top_probabilities(selected, ids, self._scratch[: len(selected)])
            if not distribution:
                return False
            self._distributions[slot].by_tail[tail[:length]] = distribution
        return True

    def _make_output(self, chain: DraftChain, probabilities: Distribution) -> DraftOutput | None:
        self._logits[self._candidate_tokens] = -np.inf
        self._candidate_tokens = [token for token, probability in probabilities.items() if probability > 0]
        if not self._candidate_tokens:
            return None
        self._logits[self._candidate_tokens] = [log(probabilities[token]) for token in self._candidate_tokens]
        top_probability = max(probabilities.values())
        offset, slope = _calibration(chain)
        log_odds = log(top_probability / max(1 - top_probability, 1e-9))
        return DraftOutput(self._logits, offset + slope * max(min(log_odds, MAX_LOG_ODDS), -MAX_LOG_ODDS))


def _calibration(chain: DraftChain) -> tuple[float, float]:
    return GREEDY_CALIBRATION if chain.policy.nearly_greedy else SAMPLED_CALIBRATION


def _stop_probability(chain: DraftChain) -> float:
    """Invert the calibration: return the draft model's probability that corresponds to the chain's `ends_below`."""
    if not 0 < chain.ends_below < 1:
        return chain.ends_below
    offset, slope = _calibration(chain)
    return 1 / (1 + exp((offset - log(chain.ends_below / (1 - chain.ends_below))) / slope))
