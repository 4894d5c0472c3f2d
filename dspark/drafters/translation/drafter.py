"""A `HostDrafter` for a draft model whose tokenizer differs from the target's.

The number of passes for a draft depends on its text, so `even_passes` is false. In the `ratio` acceptance mode, only a
chain's last draft is then sampled, after all passes. The draft model's distributions are cached by their text, so a
pass that looks ahead for one draft is also the first pass of the next.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterator, Sequence
from math import exp, log, nan

import numpy as np

from dspark.drafters.kind import Chain, DraftOutput
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import MAX_LOG_ODDS, ROUND_BACKLOG, ModelSlots
from dspark.drafters.translation.next_token import LOOK_AHEAD, Distribution, NextToken, Question, top_probabilities
from dspark.drafters.translation.view import Translator, View

GREEDY_CALIBRATION = (0.2, 0.92)
SAMPLED_CALIBRATION = (0.0, 0.97)
"""The offset and slope that calibrate acceptance, as in `small_model.drafter`, for SmolLM2-135M and SmolLM3-3B."""
TRANSLATED_AT_ONCE = 1024
"""The number of target tokens that are translated in one chunk, which takes a few milliseconds."""
_TAIL_RESERVE = 96
"""The positions reserved for the unfinished word and the drafts. A chain that needs more than are left ends early."""
_BROKEN = DraftOutput(None, nan)
"""A draft output with a confidence of NaN, which fails the step of that request alone."""


class TranslatingDrafter(ModelSlots[Distribution]):
    """Drafts target tokens with a model that has another tokenizer. `DrafterSlots` explains the attributes."""

    even_passes = False

    def __init__(self, contexts: ModelContexts, translator: Translator, stop_below: float) -> None:
        super().__init__(contexts)
        self._translator = translator
        self.stop_below = stop_below
        self.draft_ids = np.arange(len(translator.target.pieces), dtype=np.int32)
        self._views: dict[int, View] = {}
        self._logits = np.full(len(self.draft_ids), -np.inf, np.float32)
        self._likely = list[int]()
        self._scratch = np.empty(len(translator.draft.pieces), np.float32)
        translator.target.longer_share(b" ")  # sorts the vocabulary, which no round should wait for

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        capacity = self._contexts.capacity
        capacity -= min(capacity // 2, _TAIL_RESERVE)
        self._views[slot] = View(self._translator, self._contexts.text(slot), capacity, self._opening)

    def close(self, slot: int) -> None:
        super().close(slot)
        self._views.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        self._views[slot].add(first, tokens)
        self._prefill_queue[slot] = None

    def move(self, slot: int, start: int) -> None:
        """Do nothing, because a `View` slides by itself when the drafter's tokens fill it."""

    def catch_up(self) -> bool:
        """Translate before any prefill, since only the whole text tells which prefix and which window to use."""
        for slot in self._prefill_queue:
            if self._views[slot].untranslated:
                self._translate(slot)
                return True
        return super().catch_up()

    def begin(self, chains: Sequence[Chain]) -> None:
        for chain in chains:
            self._translate(chain.slot)
        super().begin(chains)

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[DraftOutput | None]:
        """Advance one generator for each chain, and batch the forward passes that they ask for."""
        found: dict[int, Distribution] = {}
        asking = {chain.slot: self._predict(chain) for chain in chains}
        while asking:
            questions: dict[int, Question] = {}
            for slot, work in asking.items():
                try:
                    questions[slot] = next(work)
                except StopIteration as end:
                    found[slot] = end.value
                    continue
                if len(questions[slot][0]) >= self._contexts.rollback:  # it could not be rolled back
                    found[slot] = {}
                    del questions[slot]
            asking = {slot: asking[slot] for slot in self._answer(questions)}
        return (self._make_output(chain, found[chain.slot]) if chain.slot in found else _BROKEN for chain in chains)

    def _backlog(self, slot: int) -> int:
        return ROUND_BACKLOG + 1 if self._views[slot].untranslated else super()._backlog(slot)

    def _translate(self, slot: int) -> None:
        if self._views[slot].translate(TRANSLATED_AT_ONCE):
            self._rewritten(slot)

    def _predict(self, chain: Chain) -> Generator[Question, None, Distribution]:
        view = self._views[chain.slot]
        translator = self._translator
        tail, unfinished = view.tail(chain.tokens)
        length = len(view.draft_tokens) + len(tail)
        if chain.slot in self._unready or not 0 < length < self._contexts.capacity - LOOK_AHEAD:
            return {}
        position = NextToken(
            translator.target, translator.draft, self._remembered[chain.slot].outputs, chain.tokens[-1]
        )
        return (yield from position.estimate(tail, min(unfinished, length - 1), _stop_probability(chain)))

    def _answer(self, questions: dict[int, Question]) -> list[int]:
        """Answer all questions in one pass, and cache the distributions. Return the slots whose logits are finite."""
        if not questions:
            return []
        tails = [(slot, tail) for slot, (tail, _) in questions.items()]
        counts = [count for _, count in questions.values()]
        rows = iter(self._contexts.logits(tails, counts).logits)
        broken = set()
        for slot, (tail, count) in questions.items():
            for end in range(len(tail) - count + 1, len(tail) + 1):
                if distribution := top_probabilities(next(rows), self._scratch):
                    self._remembered[slot].outputs[tail[:end]] = distribution
                else:
                    broken.add(slot)
        return [slot for slot in questions if slot not in broken]

    def _make_output(self, chain: Chain, probabilities: Distribution) -> DraftOutput | None:
        self._logits[self._likely] = -np.inf
        self._likely = [token for token, probability in probabilities.items() if probability > 0]
        if not self._likely:
            return None
        self._logits[self._likely] = [log(probabilities[token]) for token in self._likely]
        best = max(probabilities.values())
        offset, slope = _calibration(chain)
        return DraftOutput(
            self._logits, offset + slope * max(min(log(best / max(1 - best, 1e-9)), MAX_LOG_ODDS), -MAX_LOG_ODDS)
        )


def _calibration(chain: Chain) -> tuple[float, float]:
    return GREEDY_CALIBRATION if chain.policy.nearly_greedy else SAMPLED_CALIBRATION


def _stop_probability(chain: Chain) -> float:
    """Invert the calibration: return the draft model's probability that corresponds to the chain's `ends_below`."""
    if not 0 < chain.ends_below < 1:
        return chain.ends_below
    offset, slope = _calibration(chain)
    return 1 / (1 + exp((offset - log(chain.ends_below / (1 - chain.ends_below))) / slope))
