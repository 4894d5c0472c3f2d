"""The work of the engine's COMMIT stage, which alone adds tokens to a request, or taps to its drafter's input."""

from dspark_spark.engine.api import Delta
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.draft_rounds import DraftRounds
from dspark_spark.engine.events import Unreported
from dspark_spark.engine.request_lifecycle import RequestLifecycle
from dspark_spark.engine.step import EngineStep, PendingCommit
from dspark_spark.engine.stopwatch import LapStopwatch


class Committer:
    """Applies the results of steps to `requests`. The deltas and counts go to `unreported`."""

    def __init__(
        self,
        requests: RequestLifecycle,
        rounds: DraftRounds,
        contexts: DraftContexts | None,
        stopwatch: LapStopwatch,
        unreported: Unreported,
    ) -> None:
        self._requests = requests
        self._rounds = rounds
        self._contexts = contexts
        self._stopwatch = stopwatch
        self._unreported = unreported

    def commit_chunks(self, step: EngineStep) -> None:
        """Count the step's prefill chunks as computed, and hand their taps to the drafter."""
        row = step.batch.decode_rows()
        # A prompt costs the worker time, often on the target's cores, so it is sent ahead only if drafts are likely.
        # Its last chunk goes with the first STEP message, if speculation is not paused by then.
        sends_ahead = self._rounds.expects_drafts(self._requests.scheduler.sequences())
        for sequence, chunk in step.batch.prefilling:
            if self._contexts is not None:
                assert step.taps is not None
                taps = step.taps[row : row + chunk]
                self._contexts.extend(sequence, taps, send=sends_ahead and chunk < sequence.prefill_left)
            sequence.computed += chunk
            if sequence.scores_prompt:
                self._requests.cache.scored_prompts.save(sequence, sequence.computed - chunk)
            self._unreported.output.outbox += self._requests.prefills.commit_chunk(sequence, self._stopwatch.now_s())
            if sequence.checkpoints:
                self._requests.cache.save_checkpoints(sequence)
            row += chunk

    def commit_outcome(self, outcome: PendingCommit) -> None:
        """Append an outcome's tokens to its request, and end the request if they complete it."""
        sequence = outcome.sequence
        proposal = outcome.proposal
        accepted = outcome.accepted
        length_before = len(sequence.tokens)
        drafts = proposal.tokens if proposal else []
        max_grammar_drafts = 0 if sequence.edits is None else self._rounds.max_grammar_drafts(sequence)
        delta = sequence.commit(
            drafts, accepted, outcome.token, outcome.logprobs, max_grammar_drafts, outcome.replaced_token
        )
        if proposal is not None:
            delivered_drafts = min(accepted, len(sequence.tokens) - length_before)  # excludes drafts after a stop
            outcome.steps_without_drafts = max(1, min(1 + outcome.saved_steps, len(sequence.tokens) - length_before))
            sequence.counters.count_verified(len(proposal.tokens), delivered_drafts, from_lookup=proposal.from_lookup)
            self._unreported.tally.count_verified(
                len(proposal.tokens), delivered_drafts, from_lookup=proposal.from_lookup
            )
            if not proposal.from_lookup and sequence.lease and sequence.lease.worker:
                sequence.lease.worker.verified += len(proposal.tokens)
                sequence.lease.worker.accepted += delivered_drafts
        if isinstance(delta, Delta) and delta.finish_reason is not None:
            if outcome.taps is not None:
                # Keep all but the text's last token, as a request without drafts would.
                committed_tokens = len(sequence.tokens) - length_before
                self._keep_computed(outcome, length_before, max(0, min(accepted, committed_tokens - 1)))
            self._requests.finish(sequence, delta)
            return
        self._keep_computed(outcome, length_before, accepted)
        if sequence.checkpoints:
            self._requests.cache.save_checkpoints(sequence, len(sequence.tokens) - length_before)
        sequence.last_accepted = accepted if proposal and not proposal.from_lookup else None
        _, sink = self._requests.scheduler.running[sequence.request.request_id]
        self._unreported.output.outbox.append((sink, delta))
        if outcome.replaced_token is not None:
            self._requests.ahead.leave(sequence, self._unreported.tally)

    def _keep_computed(self, outcome: PendingCommit, length_before: int, accepted: int) -> None:
        """Keep the KV entries and taps of the anchor and `accepted` drafts. The anchor ends at `length_before`."""
        if self._contexts is not None and outcome.taps is not None:
            extend = self._contexts.extend_lazily if self._rounds.backoff.is_paused else self._contexts.extend
            extend(outcome.sequence, outcome.taps[: accepted + 1])
        outcome.sequence.computed = length_before + accepted
