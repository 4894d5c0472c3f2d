"""Drafts with a small language model, as vLLM's `draft_model` method does.

`dspark.drafters.kind` documents the methods, under `HostDrafter`. A *chain* is one request's last committed token and
the drafts after it in the current round.

The draft model reads only tokens, and no hidden states of the target. So it can *work ahead*: while the target verifies
a round, it drafts the next round for the likely outcomes. If a text outgrows its slot, the drafter drops the middle. It
keeps the opening, which states the topic.

A prompt is prefilled in chunks between the worker's steps. A slot's *backlog* is the tokens that are not yet in its
KV cache. A round never waits for a long backlog: that request gets no drafts.
"""

from collections.abc import Hashable, Iterator, Sequence
from math import log

import numpy as np

from dspark.drafters.kind import DraftChain, DraftOutput, DraftPolicy
from dspark.drafters.small_model.branches import MAX_TREE_TOKENS
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.lookup import guess_continuation
from dspark.drafters.small_model.ngram_guesses import NgramGuesser
from dspark.drafters.small_model.shortlist import RECENT_TOKENS, SlotShortlists
from dspark.models.segments import Logits, Taps

ROUND_BACKLOG = 384
"""The maximum number of tokens that a round prefills before it drafts, for all its requests together."""
GPU_PREFILL_CHUNK_TOKENS = 512
"""The value of `ModelSlots.prefill_chunk_tokens` on a GPU."""
GREEDY_CALIBRATION = (0.35, 1.35)
SAMPLED_CALIBRATION = (0.25, 0.76)
"""The offset and slope that map the top token's log-odds to the log-odds of its acceptance. They are a logistic fit
for SmolLM2-135M drafting for SmolLM2-1.7B, on prompts that no benchmark uses."""
MAX_LOG_ODDS = 8.0
"""The limit to which log-odds are clamped. On the wire, a confidence of 0 would mark the draft as padding."""
OPENING_TOKENS = 64
"""The number of leading tokens that a slot keeps when it drops the middle of a text, up to an eighth of the slot."""
BRANCHES_PER_PASS = 6
"""The tokens in one pass over a token tree. The matmul kernels compute at least this many rows per weight read."""


class ModelSlots:
    """The base of drafters that use `ModelContexts`. It schedules their prefill."""

    works_ahead = True
    guesses_drafts = False
    """Whether a pass for a single request also scores the tokens that prompt lookup guesses, to save later passes."""
    ngram_guesser: NgramGuesser | None = None
    """A better source of those guesses, if dspark has a corpus in the draft model's vocabulary."""
    prefill_chunk_tokens = 32
    """The size of a prefill chunk: enough for the matmuls to run at full speed, but too small to delay a round."""

    def __init__(self, contexts: ModelContexts) -> None:
        self._contexts = contexts
        self._opening = min(OPENING_TOKENS, contexts.capacity // 8)
        self.branches_per_pass = BRANCHES_PER_PASS if contexts.tree_capacity else 0
        self._prefill_queue: dict[int, None] = {}  # slots that may have a backlog, served round-robin
        self._unready: set[int] = set()  # slots whose backlog is too long for this round

    def open(self, slot: int, scope: Hashable) -> None:
        self.close(slot)
        self._contexts.open(slot, scope)

    def close(self, slot: int) -> None:
        self._contexts.close(slot)
        self._prefill_queue.pop(slot, None)
        self._unready.discard(slot)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        """Ignore the taps, because a draft model reads only tokens."""

    def catch_up(self) -> bool:
        while self._prefill_queue:
            slot = next(iter(self._prefill_queue))
            del self._prefill_queue[slot]
            if self._contexts.backlog(slot):
                self._contexts.compute(slot, self.prefill_chunk_tokens)
                self._prefill_queue[slot] = None
                return True
        return False

    def begin(self, chains: Sequence[DraftChain]) -> None:
        budget = ROUND_BACKLOG
        for backlog, slot in sorted((self._backlog(chain.slot), chain.slot) for chain in chains):
            budget -= backlog
            if budget >= 0:
                self._unready.discard(slot)
                # The next forward pass prefills the backlog. But a round that was drafted ahead may run no pass, so a
                # long backlog stays queued, or it would delay the following round.
                if backlog <= self.prefill_chunk_tokens:
                    self._prefill_queue.pop(slot, None)
            else:
                self._unready.add(slot)

    def _backlog(self, slot: int) -> int:
        return self._contexts.backlog(slot)


class ModelDrafter(ModelSlots):
    """A draft model with the target's tokenizer.

    `vocab_size` is the draft model's, and it drafts only the first `draft_vocab_size` ids. `shortlists` restrict the LM
    head to likely tokens. A chain ends once the probability that all of it is accepted falls below `stop_below`.
    `ngram_stop_below` replaces that threshold in a round whose drafts the `ngram_guesser` makes cheaper.
    `has_constant_pass_time` says that a forward pass takes the same time for any token.
    """

    def __init__(
        self,
        contexts: ModelContexts,
        vocab_size: int,
        draft_vocab_size: int,
        stop_below: float,
        *,
        has_constant_pass_time: bool = True,
        shortlists: SlotShortlists | None = None,
        ngram_stop_below: float | None = None,
    ) -> None:
        super().__init__(contexts)
        self.draft_ids = np.arange(draft_vocab_size, dtype=np.int32)
        self.stop_below = stop_below
        self._usual_stop_below = stop_below
        self._ngram_stop_below = ngram_stop_below
        self.has_constant_pass_time = has_constant_pass_time
        self._vocab_size = vocab_size
        self._shortlists = shortlists
        self._guessed_logits: dict[tuple[int, ...], Logits] = {}  # the rows of the last pass, by slot and chain
        self._scratch = np.empty(draft_vocab_size, np.float32)
        self._dropped_counts: dict[int, int] = {}  # by slot, the number of tokens dropped after the opening

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        self._dropped_counts[slot] = 0

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        text = self._contexts.text(slot)
        text += self._embeddable(tokens[len(text) + self._dropped_counts[slot] - first :])
        self._prefill_queue[slot] = None

    def slide_window(self, slot: int, start: int) -> None:
        """Drop tokens after the opening, until the slot has dropped `start` tokens in all."""
        del self._contexts.text(slot)[self._opening : self._opening + start - self._dropped_counts[slot]]
        self._dropped_counts[slot] = start
        self._contexts.note_text_rewritten(slot)

    def begin(self, chains: Sequence[DraftChain]) -> None:
        super().begin(chains)
        self._guessed_logits.clear()
        if self.ngram_guesser and self._ngram_stop_below is not None:
            # N-gram guesses serve a single request that sends no distributions. A chain that `works_ahead` has its own
            # rule for the drafts beyond `stop_below`.
            uses_ngrams = len(chains) == 1 and chains[0].policy.ids_only and not chains[0].works_ahead
            self.stop_below = self._ngram_stop_below if uses_ngrams else self._usual_stop_below
        if self._shortlists:
            recent_tokens = {
                chain.slot: self._contexts.text(chain.slot)[-RECENT_TOKENS:] + self._embeddable(chain.tokens)
                for chain in chains
            }
            self._shortlists.begin_round(recent_tokens)

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput | None]:
        fitting_chains = [chain for chain in chains if self._fits(chain)]
        rows = self._compute_logits(fitting_chains) if fitting_chains else ()
        logits_by_slot = {chain.slot: logits for chain, logits in zip(fitting_chains, rows, strict=True)}
        for chain in chains:
            yield self._make_output(chain, logits_by_slot[chain.slot]) if chain.slot in logits_by_slot else None

    def branch_logits(self, chains: Sequence[DraftChain]) -> Iterator[tuple[int, DraftOutput | None]]:
        slot = chains[0].slot
        paths = [(tuple(self._embeddable(chain.tokens)), 1) for chain in chains]
        self._prepare_pass([slot])
        rows = [] if self._backlog(slot) else self._contexts.branch_logits(slot, paths, MAX_TREE_TOKENS)
        for index, chain in enumerate(chains):
            yield index, self._make_output(chain, rows[index][0]) if index < len(rows) else None

    def _compute_logits(self, chains: Sequence[DraftChain]) -> Logits:
        # Once sampling has begun, skipping a pass would make the reply's timing depend on the drawn token.
        if self.guesses_drafts and len(chains) == 1 and not chains[0].work_is_fixed:
            return self._compute_with_guess(chains[0])[None]
        self._prepare_pass([chain.slot for chain in chains])
        return self._contexts.logits([(chain.slot, self._embeddable(chain.tokens)) for chain in chains]).logits

    def _compute_with_guess(self, chain: DraftChain) -> Logits:
        """Return the logits after a chain, from the last pass if that pass has guessed the chain's tokens."""
        tail = self._embeddable(chain.tokens)
        key = (chain.slot, *tail)
        if key not in self._guessed_logits:
            text = self._contexts.text(chain.slot) + tail
            max_guessed = max(0, min(chain.depth - len(tail), self._contexts.capacity - len(text)))
            # With rejection sampling, guessing ends at the first sampled token, so longer guesses would be wasted.
            guesser = self.ngram_guesser if chain.policy.ids_only else None
            guess = (guesser.guess_continuation(text) if guesser else guess_continuation(text))[:max_guessed]
            self._prepare_pass([chain.slot])
            rows = self._contexts.logits([(chain.slot, tail + guess)], [1 + len(guess)]).logits
            self._guessed_logits = {(*key, *guess[:count]): row for count, row in enumerate(rows)}
        return self._guessed_logits.pop(key)

    def _prepare_pass(self, slots: Sequence[int]) -> None:
        self._guessed_logits.clear()  # the pass overwrites them
        if self._shortlists:
            self._shortlists.prepare_pass(slots)

    def _make_output(self, chain: DraftChain, logits: Logits) -> DraftOutput:
        ids = None
        if self._shortlists:
            logits, ids = self._shortlists.select(chain.slot, logits)
        logits = logits[: len(self.draft_ids)]
        confidence_logit = estimate_confidence_logit(logits, chain.policy, self._scratch[: len(logits)])
        return DraftOutput(logits, confidence_logit, ids=ids)

    def _fits(self, chain: DraftChain) -> bool:
        length = len(self._contexts.text(chain.slot)) + len(chain.tokens)
        can_roll_back = len(chain.tokens) - 1 <= self._contexts.rollback
        return chain.slot not in self._unready and length <= self._contexts.capacity and can_roll_back

    def _embeddable(self, tokens: Sequence[int]) -> list[int]:
        """Replace by 0 the ids that only pad the target's vocabulary, since they have no embedding here."""
        return [token if token < self._vocab_size else 0 for token in tokens]


def estimate_confidence_logit(logits: Logits, policy: DraftPolicy, scratch: Logits, tail_tokens: int = 0) -> float:
    """Estimate the log-odds of acceptance from the top token's probability. `scratch` must be as long as `logits`.

    If `logits` holds only the top-k, the rest of the vocabulary counts as `tail_tokens` tokens with the k-th logit.
    """
    np.exp(np.subtract(logits, logits.max(), out=scratch), out=scratch)
    odds_against_top = float(scratch.sum()) - 1
    if tail_tokens:
        odds_against_top += tail_tokens * float(scratch.min())
    offset, slope = GREEDY_CALIBRATION if policy.nearly_greedy else SAMPLED_CALIBRATION
    return offset + slope * max(min(-log(max(odds_against_top, 1e-9)), MAX_LOG_ODDS), -MAX_LOG_ODDS)
