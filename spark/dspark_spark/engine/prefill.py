"""Chunked prefill: which prompts an engine step computes further, and by how much.

Within a priority, the prompt with the fewest tokens left goes first, so that a short prompt does not wait for the end
of a long one. But the oldest prompt is never skipped twice in a row, so it gets at least every other step.

A prompt is *scored* if its logprobs are wanted. Tokens that a grammar has *forced* are computed as chunks too. A
*checkpoint* is a position at which the prefix cache wants to save a recurrent state.
"""

from dspark_spark.engine.sequence import Sequence

SMALL_CHUNK_DIVISOR = 4
"""The factor by which a long prompt's chunks shrink while other requests decode, since each chunk delays them.
It applies only with `cuts_anywhere`."""
MAX_SCORED_CHUNK_TOKENS = 64
"""The longest chunk of a scored prompt, which needs a whole row of logits for each of its tokens."""
LONE_PROMPT_FACTOR = 2
"""The factor by which chunks grow for a prompt that runs alone on pipeline stages. The pipeline fills and drains in
each step, so fewer steps are faster. A new request does not wait for the whole step, because it interrupts the pass."""


class PrefillPlanner:
    """Shares `budget_tokens` of prefill in each step among the prompts. A chunk that does not fit whole waits.

    `cuts_anywhere` says that the target's results do not depend on where a chunk ends. Otherwise a prompt is always cut
    at the same positions, because a text must not depend on the other requests in its batch.
    `rollback` is the number of last tokens that the target can undo in a recurrent state.

    The budget is multiplied by the number of `pipeline_stages`, since they work at the same time. But a short prompt
    gets its first token only at the end of the step, so a much longer chunk is not added to its step.

    An image span that the target needs whole may exceed the budget. It is then the step's only prompt chunk.
    """

    def __init__(self, budget_tokens: int, cuts_anywhere: bool, rollback: int, pipeline_stages: int = 1) -> None:
        self._stage_budget_tokens = budget_tokens
        self._pipeline_stages = pipeline_stages
        budget_tokens *= pipeline_stages
        self._budget_tokens = budget_tokens
        self._lone_chunk_tokens = LONE_PROMPT_FACTOR * budget_tokens if pipeline_stages > 1 else budget_tokens
        self._cuts_anywhere = cuts_anywhere
        self._rollback = rollback
        self._small_chunk_tokens = max(1, budget_tokens // SMALL_CHUNK_DIVISOR) if cuts_anywhere else budget_tokens
        self._scored_chunk_tokens = self._small_chunk_tokens
        if cuts_anywhere:
            self._scored_chunk_tokens = min(self._small_chunk_tokens, MAX_SCORED_CHUNK_TOKENS)
        self._skipped_arrival: int | None = None
        """The arrival number of the oldest prompt, if that prompt did not fit into the last step."""

    def chunks(self, running: list[Sequence]) -> list[tuple[Sequence, int]]:
        """Return this step's chunks, each as a request and the number of its tokens to compute.

        A chunk that completes its prefill samples a token, so this method starts that request's next round.
        """
        # Forced tokens belong to an answer that is under way, so they are exempt from the budget.
        chunks = [
            (sequence, self._cut_at_checkpoint(sequence, sequence.prefill_left))
            for sequence in running
            if sequence.computes_forced
        ]
        prompts = [sequence for sequence in running if not sequence.decoding and not sequence.computes_forced]
        if prompts:
            chunks += self._share_budget(prompts, others_decode=len(prompts) < len(running))
        for sequence, chunk in chunks:
            if chunk == sequence.prefill_left:
                sequence.round += 1
        return chunks

    def _share_budget(self, prompts: list[Sequence], others_decode: bool) -> list[tuple[Sequence, int]]:
        oldest = min(prompts, key=lambda prompt: (prompt.request.priority, prompt.arrival))
        skipped_arrival = self._skipped_arrival
        prompts.sort(
            key=lambda prompt: (prompt.request.priority, prompt.arrival != skipped_arrival, prompt.prefill_left)
        )
        chunks: list[tuple[Sequence, int]] = []
        tokens_left = self._budget_tokens
        for sequence in prompts:
            if sequence.scores_prompt:
                max_chunk_tokens = self._scored_chunk_tokens
            elif others_decode and sequence.prefill_end > self._budget_tokens:
                max_chunk_tokens = self._small_chunk_tokens
            elif others_decode or len(prompts) > 1:
                max_chunk_tokens = self._budget_tokens
            else:
                max_chunk_tokens = self._lone_chunk_tokens
            chunk = self._cut_at_checkpoint(sequence, min(max_chunk_tokens, sequence.prefill_left))
            if sequence.images:
                chunk = self._fit_to_images(sequence, sequence.computed + chunk) - sequence.computed
            taken_tokens = self._budget_tokens - tokens_left
            # This limit keeps a long chunk out of a pipeline's step that has only short prompts so far.
            max_joining_tokens = max(self._stage_budget_tokens, self._pipeline_stages * taken_tokens)
            if chunk <= min(tokens_left, max_joining_tokens) or not chunks:
                tokens_left -= chunk
                chunks.append((sequence, chunk))
        self._skipped_arrival = None if any(sequence is oldest for sequence, _ in chunks) else oldest.arrival
        return sorted(chunks, key=lambda chunk: chunk[0].arrival)

    def _fit_to_images(self, sequence: Sequence, end: int) -> int:
        """Move a chunk's `end` so that all its image embeddings are ready, and it splits no indivisible image span."""
        start = sequence.computed
        if not self._cuts_anywhere:  # an image may have moved the last cut, so return to the fixed positions
            end = min(end, start - start % self._budget_tokens + self._budget_tokens)
        if sequence.missing_image_start is not None:
            end = min(end, sequence.missing_image_start)
        if sequence.checkpoints and sequence.checkpoints[0] < sequence.images.end:
            end = min(end, sequence.checkpoints[0])  # a rollback may repeat tokens, but has no embeddings
        span = sequence.images.find_split_span(end)
        if span is None:
            return end
        return span.start if span.start > start else span.end

    def _cut_at_checkpoint(self, sequence: Sequence, chunk_tokens: int) -> int:
        """End the chunk at the next checkpoint, unless a rollback can recover that state after the whole chunk."""
        tokens_to_checkpoint = sequence.checkpoints[0] - sequence.computed if sequence.checkpoints else chunk_tokens
        return tokens_to_checkpoint if chunk_tokens - tokens_to_checkpoint > self._rollback else chunk_tokens
