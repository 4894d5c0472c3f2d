"""The CPU drafter for DSpark and DFlash, which compute all draft positions of a request (a *block*) in one pass.

The network reads taps. Its pass gives *base logits*, which do not depend on the sampled drafts. DSpark's Markov head
then adds a bigram bias for the token that was sampled at the previous position, so the logits are finished left to
right. Its confidence head estimates whether each draft will be accepted.

As in prompt lookup, the token that followed the last n-gram earlier in the text gets a logit bonus (`history`). The
bonus is large for a nearly greedy request, and small for a sampled one, which repeats itself less. The drafter's
reduced vocabulary may lack that token, as it lacks most names. A 3-gram match then *forces* it: it is drafted with
probability 1. If the checkpoint has a corpus of answers (`phrases.py`), a learned rescoring replaces these rules.

There is no explicit rollback. The KV entries that a block leaves after the end of the context are overwritten by the
next committed tokens before they can be read. `dspark.drafters.kind` describes slots, chains and the methods.
"""

from collections.abc import Hashable, Iterator, Sequence
from math import log1p
from typing import cast

import numpy as np
from numpy.typing import ArrayLike

from dspark.drafters.blocks.history import MAX_NGRAM, TokenHistory
from dspark.drafters.blocks.network import Block, BlockNetwork
from dspark.drafters.blocks.packed_drafter import PackedContexts
from dspark.drafters.blocks.phrases import GREEDY_REPETITION_BIAS, SAMPLED_REPETITION_BIAS, PhraseIndex
from dspark.drafters.kind import DraftChain, DraftOutput
from dspark.models.segments import Logits, Taps

GREEDY_OFFSET = -1.4
GREEDY_HEAD_WEIGHT = 0.55
GREEDY_LEAD_WEIGHT = 1.5
"""The coefficients of a logistic fit of acceptance for nearly greedy requests, on held-out texts.

The confidence head is trained for temperature 1 and knows nothing of repetitions. The *lead*, which is the gap between
the two largest logits, predicts greedy acceptance better, so the fit uses both.
"""
FORCED_CONFIDENCE_LOGIT = 1.0
"""The log-odds of acceptance for a forced token. About three of four are accepted."""


class BlockSlots:
    """Tracks the context window and the text of each slot (running request), for block drafters on CPUs and GPUs.

    The text is kept only with `favours_repetition`, which turns on the prompt lookup bonus.
    """

    stop_below = 0.0
    works_ahead = False
    has_constant_pass_time = True  # the whole block is computed before any token is sampled

    def __init__(self, draft_ids: ArrayLike, slots: int, *, favours_repetition: bool) -> None:
        self.draft_ids = np.asarray(draft_ids, dtype=np.int32)
        self._favours_repetition = favours_repetition
        self._starts = [0] * slots
        self._ends = [0] * slots
        """Each slot's context covers the text's positions from `_starts[slot]` up to `_ends[slot]`."""
        self._histories: dict[int, TokenHistory] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        self.slide_window(slot, 0)
        if self._favours_repetition:
            self._histories[slot] = TokenHistory()

    def slide_window(self, slot: int, start: int) -> None:
        self._starts[slot] = self._ends[slot] = start

    def close(self, slot: int) -> None:
        self._histories.pop(slot, None)

    def add_tokens(self, slot: int, first: int, tokens: Sequence[int]) -> None:
        if (history := self._histories.get(slot)) is not None:
            history.record(first, tokens)


class BlockDrafter(BlockSlots):
    """A `HostDrafter` with `slots` contexts of at most `length` tokens.

    `draft_ids` holds the target's token id of each logit. `copy` turns on the prompt lookup bonus. `phrases` is the
    checkpoint's corpus of answers, if it has one.
    """

    has_kv_pool = False
    """Whether the slots share a KV pool. A closed slot then frees its memory, although allocating it again is slow."""

    def __init__(
        self,
        network: BlockNetwork,
        draft_ids: ArrayLike,
        slots: int,
        length: int,
        *,
        copy: bool = True,
        phrases: PhraseIndex | None = None,
    ) -> None:
        super().__init__(draft_ids, slots, favours_repetition=copy)
        self._phrases = phrases
        self._network = network
        self._contexts = network.new_contexts(slots, length)
        self._draft_id_of = {token: draft_id for draft_id, token in enumerate(self.draft_ids.tolist())}
        self._blocks: dict[int, Block] = {}

    def open(self, slot: int, scope: Hashable) -> None:
        super().open(slot, scope)
        self._free_memory(slot)

    def close(self, slot: int) -> None:
        super().close(slot)
        self._free_memory(slot)

    def _free_memory(self, slot: int) -> None:
        if self.has_kv_pool:
            cast(PackedContexts, self._contexts).free(slot)

    def add_taps(self, slot: int, first: int, taps: Taps) -> None:
        self._contexts.extend(slot, first - self._starts[slot], taps)
        self._ends[slot] = first + len(taps)

    def catch_up(self) -> bool:
        self._contexts.catch_up()
        if self._phrases is None:
            for history in self._histories.values():
                history.index()  # Index a prompt's n-grams now, instead of in its first round.
        return False

    def begin(self, chains: Sequence[DraftChain]) -> None:
        requests = [
            (chain.slot, self._ends[chain.slot] - self._starts[chain.slot], chain.tokens[0]) for chain in chains
        ]
        blocks = self._contexts.blocks(requests, [chain.depth for chain in chains])
        self._blocks = {chain.slot: block for chain, block in zip(chains, blocks, strict=True)}
        for slot, _, anchor in requests:
            self.add_tokens(slot, self._ends[slot], [anchor])

    def next_logits(self, chains: Sequence[DraftChain]) -> Iterator[DraftOutput]:
        return map(self._predict, chains)

    def _predict(self, chain: DraftChain) -> DraftOutput:
        """Finish the logits of the chain's next position, and estimate the probability that its draft is accepted."""
        block = self._blocks[chain.slot]
        tokens = chain.tokens
        policy = chain.policy
        _, hidden = block
        head_logit = self._network.confidence_logit(hidden[len(tokens) - 1], tokens[-1])
        if self._phrases is not None and (history := self._histories.get(chain.slot)) is not None:
            logits = self._network.draft_logits(block, tokens)
            end = self._ends[chain.slot]
            rescored = self._phrases.rescore(
                logits, history.tokens, end, tokens, head_logit or 0.0, nearly_greedy=policy.nearly_greedy
            )
            return DraftOutput(*rescored)
        lookup_token, match_length = self._look_up_ngram(chain)
        draft_id = self._draft_id_of.get(lookup_token, -1)
        if match_length == MAX_NGRAM and draft_id < 0 and 0 <= lookup_token < self._network.config.vocab_size:
            return DraftOutput(None, None if head_logit is None else FORCED_CONFIDENCE_LOGIT, lookup_token)
        entries = policy.entries
        top_k = 2 if entries == 1 else entries  # `_greedy_confidence_logit` reads the second best too
        logits = self._network.draft_logits(block, tokens, top_k, draft_id)
        if draft_id >= 0:
            bonuses = GREEDY_REPETITION_BIAS if policy.nearly_greedy else SAMPLED_REPETITION_BIAS
            logits[draft_id] += bonuses[match_length]
        if policy.nearly_greedy and head_logit is not None:
            return DraftOutput(logits, _greedy_confidence_logit(head_logit, logits))
        return DraftOutput(logits, head_logit)

    def _look_up_ngram(self, chain: DraftChain) -> tuple[int, int]:
        """Return the token that last followed the chain's final n-gram and that n-gram's length, or else (-1, 0)."""
        history = self._histories.get(chain.slot)
        match = history and history.continuation([*history.tail(self._ends[chain.slot]), *chain.tokens])
        return match or (-1, 0)


def _greedy_confidence_logit(head_logit: float, logits: Logits) -> float:
    """Estimate the log-odds that the argmax is accepted, from the confidence head and the lead over the runner-up."""
    best_index = logits.argmax()
    max_logit = float(logits[best_index])
    logits[best_index] = -np.inf
    lead = max_logit - float(logits[logits.argmax()])
    logits[best_index] = max_logit
    return GREEDY_OFFSET + GREEDY_HEAD_WEIGHT * head_logit + GREEDY_LEAD_WEIGHT * log1p(lead)
