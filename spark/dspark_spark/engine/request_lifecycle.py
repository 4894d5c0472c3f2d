"""Takes a request through its life in the engine: it is submitted, starts in a slot, may be suspended, and ends.

Many parts keep something for a running request. They are all told here, so that none keeps it for longer.
"""

from copy import replace

from dspark.images.interface import ImageError
from dspark.models.description import ModelDescription
from dspark.sampling.grammar import GrammarError
from dspark.sampling.processors import NothingLeftError, PolicyError
from dspark.sampling.tickets import ResidualIdentityError
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.api import Delta
from dspark_spark.engine.cache.disk_tier import DiskTier
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.state_cache import StateCache
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.draft_rounds import DraftRounds
from dspark_spark.engine.events import SubmitRequest, Unreported
from dspark_spark.engine.image_embeddings import ImageEmbeddings
from dspark_spark.engine.image_layout import lay_out_images
from dspark_spark.engine.model_runner import ModelRunner
from dspark_spark.engine.prefill_tracker import PrefillTracker
from dspark_spark.engine.prompt_lookup.earlier_answers import EarlierAnswers
from dspark_spark.engine.scheduler import Scheduler
from dspark_spark.engine.sequence import Sequence, new_sequence
from dspark_spark.engine.settings import EngineSettings
from dspark_spark.engine.step import PendingCommit
from dspark_spark.engine.step_ahead import StepAhead
from dspark_spark.engine.text import EngineTokenizer
from dspark_spark.monitoring.finish_reasons import FINISH_ERROR


class RequestLifecycle:
    """The requests of an `Engine`, which documents the arguments. Their deltas and counts go to `unreported`."""

    def __init__(
        self,
        settings: EngineSettings,
        tokenizer: EngineTokenizer,
        lookup_settings: PromptLookupSettings | None,
        model_runner: ModelRunner,
        rounds: DraftRounds,
        contexts: DraftContexts | None,
        answers: EarlierAnswers | None,
        unreported: Unreported,
    ) -> None:
        self._settings = settings
        self._tokenizer = tokenizer
        self._lookup_settings = lookup_settings
        self._model_runner = model_runner
        self._rounds = rounds
        self._contexts = contexts
        self._answers = answers
        self._unreported = unreported
        self.scheduler = Scheduler(self._on_start, self._on_stop)
        self.prefills = PrefillTracker(self.scheduler.running)
        self.embeddings = ImageEmbeddings(
            settings.embedding_budget_bytes,
            settings.max_num_batched_tokens,
            self.scheduler.list_requests,
            keeps_unused=settings.enable_prefix_caching,
        )
        self.disk_tier: DiskTier | None = None

    def attach_target(self, description: ModelDescription, cache: PrefixCache, ahead: StepAhead) -> None:
        self._description = description
        self.cache = cache
        self.ahead = ahead
        self.scheduler.attach_cache(cache)

    def detach_target(self) -> None:
        """Move the running requests back to the queue, and drop every reference to the target's caches."""
        self.scheduler.detach_cache()
        self.disk_tier = None
        del self.cache

    def submit(self, event: SubmitRequest) -> None:
        """Queue a new request, or end it at once if it is invalid."""
        target = self._description
        try:
            sequence = new_sequence(
                event.request,
                self._tokenizer,
                target.vocab_size,
                self._settings.max_context,
                self._lookup_settings,
                target.suppressed_ids,
                lay_out_images(event.request, target),
            )
            self.scheduler.add(sequence, event.sink)
        except ValueError as error:
            refused = isinstance(error, PolicyError | ImageError)
            self._unreported.output.outbox.append(
                (event.sink, Delta(finish_reason=FINISH_ERROR, error=str(error), refused=refused))
            )

    def _on_start(self, sequence: Sequence) -> None:
        """Set up drafting, the disk tier and images for a request that starts or resumes in a slot."""
        self._rounds.join(sequence)
        self._model_runner.add_request(sequence)
        if self._contexts is not None:
            self._contexts.begin(sequence, sequence.request.cache_salt)
        if self._answers is not None:
            self._answers.begin(sequence)
        if self.disk_tier is not None:
            self.disk_tier.add_request(sequence)
        if sequence.images:
            self.embeddings.add_request(sequence)

    def _on_stop(self, sequence: Sequence, preempted: bool = False) -> None:
        """End the drafting, loading and encoding of a request that is about to lose its slot."""
        if preempted:
            self._unreported.tally.preemptions += 1
        self.prefills.remove_request(sequence)
        if self.disk_tier is not None:
            self.disk_tier.stop_loading(sequence)
        if sequence.images:
            self.embeddings.remove_request(sequence)
        self._rounds.leave(sequence, self._unreported.tally)
        self.ahead.leave(sequence, self._unreported.tally)
        self._model_runner.remove_request(sequence)
        if self._contexts is not None:
            if isinstance(self.cache, StateCache):
                sequence.last_taps = self._contexts.last_taps(sequence, sequence.computed)
            self._contexts.end(sequence)

    def fail(self, outcome: PendingCommit) -> None:
        """End the request of an outcome that has an error."""
        error = outcome.error
        if isinstance(error, ResidualIdentityError):
            self._unreported.tally.residual_identity_failures += 1
        if outcome.proposal is not None:
            self._unreported.tally.discards["target_fault"] += 1
        refused = isinstance(error, NothingLeftError | GrammarError)
        self.finish(outcome.sequence, Delta(finish_reason=FINISH_ERROR, error=str(error), refused=refused))

    def cancel(self, request_id: str, end: Delta) -> None:
        """End a running or waiting request. Its KV entries are valid, so they stay cached.

        Its last delta has the text that was held back, which a client may still want as a partial answer.
        """
        if request_id in self.scheduler.running:
            sequence, _ = self.scheduler.running[request_id]
            self.finish(sequence, replace(end, text=sequence.text.flush()), is_kv_valid=True)
        elif (waiting := self.scheduler.withdraw(request_id)) is not None:
            sequence, sink = waiting
            self._unreported.output.outbox.append(
                (sink, replace(end, text=sequence.text.flush(), stats=sequence.stats()))
            )

    def finish(self, sequence: Sequence, end: Delta, *, is_kv_valid: bool = False) -> None:
        """Free everything that the request holds, and tell its client.

        After an error its KV entries may be NaN, so they stay cached only with `is_kv_valid`.
        """
        self._on_stop(sequence)
        if sequence.lookup is not None and end.finish_reason != FINISH_ERROR:
            sequence.lookup.finish()
        sink = self.scheduler.release(sequence, keep=is_kv_valid or end.finish_reason != FINISH_ERROR)
        self._unreported.output.outbox.append((sink, replace(end, stats=sequence.stats())))

    def end_all(self, end: Delta) -> None:
        """End every request with this delta, also after a stage has raised."""
        outbox = self._unreported.output.outbox
        scheduler = self.scheduler
        for sequence in scheduler.sequences():
            self.prefills.remove_request(sequence)
            self._rounds.leave(sequence, self._unreported.tally)
            self.ahead.leave(sequence, self._unreported.tally)
            if self.disk_tier is not None:
                self.disk_tier.stop_loading(sequence)
            outbox.append((scheduler.release(sequence), replace(end, stats=sequence.stats())))
        outbox += [(sink, end) for _, sink in (*scheduler.waiting, *scheduler.parked.values())]
        scheduler.drop_queue()
        self.embeddings.cancel_all()
        if self._answers is not None:
            self._answers.close()
