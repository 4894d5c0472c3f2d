"""Working ahead: while the target verifies a round, the drafter computes the next one for the likeliest outcomes.

Nothing that is drawn here is ever sent. Guessed rounds only make the drafter remember the logits of some texts. The
next STEP is drafted like any other, and takes no pass where its text is among them: so a hit and a miss give the same
bytes, and which guesses were made, or finished, cannot reach a reply. Earlier answers are mixed in only after that,
so they may change between a guess and its STEP.

In the ratio lane a guess goes only as far as the round's first draw, and knows none of its random numbers: else they
would decide how long the reply takes (`chain`).

One guess is finished before the next begins, since a round that is half ready still waits for passes.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from dataclasses import replace
from functools import lru_cache
from math import prod

import numpy as np

from dspark.drafters.kind import DraftOutput, HostDrafter
from dspark_proto import CONFIDENCE_MAX
from dspark_workers.chain import ChainSampler, Draft

MAX_REQUESTS = 2
"""The largest batch to work ahead for. One miss delays the whole batch, so larger ones would rarely gain."""
MAX_GUESSES = 4
MIN_GUESS_PROBABILITY = 0.05
"""The probability below which a guess costs more than it saves, since a STEP has to wait for a running pass."""
_RIVALS = 8
"""The number of alternatives to a rejected draft that are tried. The target's token is nearly always among them."""


class Guesses:
    """The work ahead for one request until its next STEP. `sent` is the round that the target verifies meanwhile."""

    def __init__(self, drafter: HostDrafter, sampler: ChainSampler, sent: Draft) -> None:
        self._drafter = drafter
        self._sampler = sampler
        self._sent = sent
        self._ready: set[tuple[int, ...]] = set()
        self._passes = self._work()

    def advance(self) -> bool:
        """Work on one draft at most; False when all guesses are done."""
        return next(self._passes, False)

    def foresaw(self, committed: list[int]) -> bool:
        """Whether the first draft after these tokens, from the round's anchor to the next one, needs no pass."""
        return tuple(committed) in self._ready

    def _work(self) -> Iterator[bool]:
        sent = self._sent
        tokens = sent.chain.tokens[: 1 + sent.drawn]
        self._ready.update(tuple(tokens[:end]) for end in range(1, len(tokens)))
        for probability, guess in sorted(self._outcomes(tokens), reverse=True)[:MAX_GUESSES]:
            if probability < MIN_GUESS_PROBABILITY:
                return
            if guess is tokens:
                if (output := self._predict(tokens)) is None or output.logits is None:
                    continue
                self._ready.add(tuple(tokens))
                guess = [*tokens, int(self._drafter.draft_ids[output.logits.argmax()])]
                yield True
            draft = self._round_after(guess)
            while draft.needs_tokens and not draft.chain.work_is_fixed:
                self._ready.add(tuple(draft.chain.tokens))
                self._sampler.extend([draft])
                yield True

    def _outcomes(self, tokens: list[int]) -> Iterator[tuple[float, list[int]]]:
        """Yield each outcome's probability and committed tokens. If all are accepted, the bonus is left to the
        caller.
        """
        confidences = [units / CONFIDENCE_MAX for units in self._sent.proposal.confidences[: len(tokens) - 1]]
        yield prod(confidences), tokens
        for kept, confidence in enumerate(confidences, start=1):
            rejected = prod(confidences[: kept - 1]) * (1 - confidence)
            if (
                rejected >= MIN_GUESS_PROBABILITY
                and (output := self._predict(tokens[:kept]))
                and output.logits is not None
            ):
                rivals = np.argpartition(output.logits, -_RIVALS - 1)[-_RIVALS - 1 :]
                rivals = rivals[(self._drafter.draft_ids[rivals] != tokens[kept]) & (output.logits[rivals] > -np.inf)]
                weights = np.exp(output.logits[rivals] - output.logits[rivals].max(initial=-np.inf))
                for rival, share in zip(self._drafter.draft_ids[rivals].tolist(), weights / weights.sum(), strict=True):
                    yield rejected * float(share), [*tokens[:kept], rival]

    def _predict(self, tokens: list[int]) -> DraftOutput | None:
        chain = replace(self._sent.chain, tokens=tokens, work_is_fixed=False, ends_below=0.0)
        return self._sampler.mix_remembered_answers(self._sent.answer, chain, next(self._drafter.next_logits([chain])))

    def _round_after(self, guess: list[int]) -> Draft:
        """Build the round that would follow `guess`.

        Verifiers number rounds consecutively or by the anchor's position. Predicting the wrong number only causes a
        miss.
        """
        sent = self._sent
        keys = self._sent.keys
        position = sent.anchor_position + len(guess) - 1
        if sent.chain.policy.ids_only:
            keys = replace(keys, round=(position if keys.round == sent.anchor_position else keys.round + 1) % 2**32)
        return Draft(replace(sent.chain, tokens=list(guess), work_is_fixed=False), position, keys, answer=sent.answer)


@lru_cache(maxsize=1024)
def is_remote_host(host: str) -> bool:
    """Whether a verifier's address is another machine's: one to which no socket can be bound here."""
    try:
        family, kind, *_, address = socket.getaddrinfo(host, 0, flags=socket.AI_NUMERICHOST)[0]
    except OSError:  # no address, as on a socket in the file system
        return False
    with socket.socket(family, kind) as probe:
        try:
            probe.bind(address)
        except OSError:
            return True
    return False
