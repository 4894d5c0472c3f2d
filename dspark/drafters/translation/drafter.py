"""A `HostDrafter` that is a language model with other tokens than the target's.

How many passes a draft takes depends on its text, so `even_passes` is false: in the ratio lane only a chain's last
draft is drawn, after all passes. The drafter's own tokens are remembered by their text, so a pass that looks ahead for
one draft is also the first pass of the next.
"""

from __future__ import annotations

from collections.abc import Generator, Hashable, Iterator, Sequence
from math import exp, log, nan

import numpy as np

from dspark.drafters.kind import Chain, Outlook
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import ROUND_BACKLOG, SUREST, ModelSlots
from dspark.drafters.translation.next_token import LOOK_AHEAD, NextToken, Odds, Question, odds_of
from dspark.drafters.translation.view import Translator, View

COLD_BELIEF, SAMPLED_BELIEF = (0.2, 0.92), (0.0, 0.97)
"""As for a model with the target's tokens: a fit for SmolLM2-135M drafting for SmolLM3-3B."""
TRANSLATED_AT_ONCE = 1024
"""Of the target's tokens: some milliseconds of work."""
_TAIL_ROOM = 96
"""For the unfinished word and the drafts. Where they need more behind a full window, the chain ends early."""
_BROKEN = Outlook(None, nan)
"""A confidence that is no number fails the step of that request alone."""


class TranslatingDrafter(ModelSlots[Odds]):
    """For the attributes see `DrafterSlots`."""

    even_passes = False

    def __init__(self, contexts: ModelContexts, translator: Translator, stop_below: float) -> None:
        super().__init__(contexts)
        self._translator = translator
        self.stop_below = stop_below
        self.draft_ids = np.arange(len(translator.target.pieces), dtype=np.int32)
        self._views: dict[int, View] = {}
        self._logits = np.full(len(self.draft_ids), -np.inf, np.float32)
        self._likely = list[int]()
        self._scratch = np.empty(len(translator.own.pieces), np.float32)
        translator.target.longer_share(b" ")  # sorts the vocabulary, which no round should wait for

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        room = self._contexts.room
        room -= min(room // 2, _TAIL_ROOM)
        self._views[slot] = View(self._translator, self._contexts.text(slot), room, self._opening)

    def close(self, slot: int) -> None:
        super().close(slot)
        self._views.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        self._views[slot].add(first, tokens)
        self._behind[slot] = None

    def move(self, slot: int, start: int) -> None:
        """A view moves by itself, as its own tokens fill the room."""

    def catch_up(self) -> bool:
        """Translates before it computes, since only the whole text tells which prefix and which window to take."""
        for slot in self._behind:
            if self._views[slot].untranslated:
                self._translate(slot)
                return True
        return super().catch_up()

    def begin(self, chains: Sequence[Chain]) -> None:
        for chain in chains:
            self._translate(chain.slot)
        super().begin(chains)

    def next_logits(self, chains: Sequence[Chain]) -> Iterator[Outlook | None]:
        found: dict[int, Odds] = {}
        asking = {chain.slot: self._chances(chain) for chain in chains}
        while asking:
            questions: dict[int, Question] = {}
            for slot, work in asking.items():
                try:
                    questions[slot] = next(work)
                except StopIteration as end:
                    found[slot] = end.value
                    continue
                if len(questions[slot][0]) >= self._contexts.rollback:  # it could not be taken back
                    found[slot] = {}
                    del questions[slot]
            asking = {slot: asking[slot] for slot in self._answer(questions)}
        return (self._outlook(chain, found[chain.slot]) if chain.slot in found else _BROKEN for chain in chains)

    def _backlog(self, slot: int) -> int:
        return ROUND_BACKLOG + 1 if self._views[slot].untranslated else super()._backlog(slot)

    def _translate(self, slot: int) -> None:
        if self._views[slot].translate(TRANSLATED_AT_ONCE):
            self._rewritten(slot)

    def _chances(self, chain: Chain) -> Generator[Question, None, Odds]:
        view = self._views[chain.slot]
        translator = self._translator
        tail, unfinished = view.tail(chain.tokens)
        length = len(view.own) + len(tail)
        if chain.slot in self._unready or not 0 < length < self._contexts.room - LOOK_AHEAD:
            return {}
        position = NextToken(translator.target, translator.own, self._remembered[chain.slot].outlooks, chain.tokens[-1])
        return (yield from position.chances(tail, min(unfinished, length - 1), _chance_for(chain)))

    def _answer(self, questions: dict[int, Question]) -> list[int]:
        """One pass for all. Returns the slots whose logits are numbers."""
        if not questions:
            return []
        tails, counts = zip(*(((slot, tail), count) for slot, (tail, count) in questions.items()), strict=True)
        rows = iter(self._contexts.logits(tails, counts).logits)
        broken = set()
        for slot, (tail, count) in questions.items():
            for end in range(len(tail) - count + 1, len(tail) + 1):
                if odds := odds_of(next(rows), self._scratch):
                    self._remembered[slot].outlooks[tail[:end]] = odds
                else:
                    broken.add(slot)
        return [slot for slot in questions if slot not in broken]

    def _outlook(self, chain: Chain, chances: Odds) -> Outlook | None:
        self._logits[self._likely] = -np.inf
        self._likely = [token for token, chance in chances.items() if chance > 0]
        if not self._likely:
            return None
        self._logits[self._likely] = [log(chances[token]) for token in self._likely]
        best = max(chances.values())
        offset, slope = _fit(chain)
        return Outlook(self._logits, offset + slope * max(min(log(best / max(1 - best, 1e-9)), SUREST), -SUREST))


def _fit(chain: Chain) -> tuple[float, float]:
    return COLD_BELIEF if chain.policy.cold else SAMPLED_BELIEF


def _chance_for(chain: Chain) -> float:
    """The drafter's own chance whose belief is the chain's `ends_below`."""
    if not 0 < chain.ends_below < 1:
        return chain.ends_below
    offset, slope = _fit(chain)
    return 1 / (1 + exp((offset - log(chain.ends_below / (1 - chain.ends_below))) / slope))
