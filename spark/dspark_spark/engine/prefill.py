"""Which prompts a turn computes further, and by how much.

Within a priority the prompt with the least left goes first, so that a short one does not wait for the end of a long
one. But the oldest is never passed over twice in a row, so that it gets at least every other turn.
"""

from __future__ import annotations

from dspark_spark.engine.sequence import Sequence

SMALL_CHUNKS = 4
"""Beside requests that decode, a long prompt takes this many turns for one chunk: each turn holds up their tokens."""


class PrefillPlanner:
    """budget: prompt tokens of a turn. cuts_anywhere: see `Description`; without it a prompt is always cut at the
    same places, because a text must not depend on its neighbours. A chunk that does not fit whole waits.
    rollback: the target's. A chunk ends at a mark, unless the state there can still be had after the whole chunk.
    """

    def __init__(self, budget: int, cuts_anywhere: bool, rollback: int) -> None:
        self._budget = budget
        self._rollback = rollback
        self._small = max(1, budget // SMALL_CHUNKS) if cuts_anywhere else budget
        self._passed_over: int | None = None  # the arrival of the oldest prompt, if the last turn had no room for it

    def chunks(self, running: list[Sequence]) -> list[tuple[Sequence, int]]:
        """This turn's chunks. One that leaves nothing to compute samples a token, and so starts a round."""
        # Forced tokens are part of an answer under way: they wait for no prompt.
        chunks = [(one, self._to_mark(one, one.to_prefill)) for one in running if one.catching_up]
        prompts = [sequence for sequence in running if not sequence.decoding and not sequence.catching_up]
        if prompts:
            chunks += self._share(prompts, others_decode=len(prompts) < len(running))
        for sequence, chunk in chunks:
            sequence.round += chunk == sequence.to_prefill
        return chunks

    def _share(self, prompts: list[Sequence], others_decode: bool) -> list[tuple[Sequence, int]]:
        oldest = min(prompts, key=lambda s: (s.request.priority, s.arrival))
        prompts.sort(key=lambda s: (s.request.priority, s.arrival != self._passed_over, s.to_prefill))
        chunks = []
        left = self._budget
        for sequence in prompts:
            # A prompt that is scored needs a whole row of logits for each token of its chunk.
            small = sequence.scores_prompt or (others_decode and sequence.prefill_end > self._budget)
            chunk = self._to_mark(sequence, min(self._small if small else self._budget, sequence.to_prefill))
            if chunk <= left:
                left -= chunk
                chunks.append((sequence, chunk))
        self._passed_over = None if any(sequence is oldest for sequence, _ in chunks) else oldest.arrival
        return sorted(chunks, key=lambda chunk: chunk[0].arrival)

    def _to_mark(self, sequence: Sequence, chunk: int) -> int:
        to_mark = sequence.checkpoints[0] - sequence.computed if sequence.checkpoints else chunk
        return to_mark if chunk - to_mark > self._rollback else chunk
