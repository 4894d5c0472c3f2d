"""Which requests wait, which run, and in which slots."""

from __future__ import annotations

from collections import deque
from dataclasses import replace

from dspark.sampling.processors import PolicyError
from dspark_spark.engine.api import FINISH_ERROR, Delta, GenerateRequest
from dspark_spark.engine.events import Sink, Submit
from dspark_spark.engine.lanes import choose_lane
from dspark_spark.engine.sequence import Sequence, first_edits, request_seed, sampling_policy
from dspark_spark.engine.text import EngineTokenizer, TextStream


class Scheduler:
    """Gives slots to requests in order of arrival. `running` is by request id, in that order too."""

    def __init__(self, slots: int, max_context: int, tokenizer: EngineTokenizer, vocab: int) -> None:
        self.waiting: deque[Submit] = deque()
        self.running: dict[str, tuple[Sequence, Sink]] = {}
        self.free = list(range(slots - 1, -1, -1))
        self._max_context, self._tokenizer, self._vocab = max_context, tokenizer, vocab

    def sequences(self) -> list[Sequence]:
        return [sequence for sequence, _ in self.running.values()]

    def admit(self, deltas: list[tuple[Sink, Delta]]) -> list[Sequence]:
        """The requests that get a slot now. One that cannot run gets its last delta instead, in `deltas`."""
        admitted = []
        while self.waiting and self.free:
            request, sink = self.waiting[0]
            try:
                sequence = self._sequence(request, self.free[-1])
            except ValueError as error:
                refused = isinstance(error, PolicyError)
                deltas.append((sink, Delta(finish_reason=FINISH_ERROR, error=str(error), refused=refused)))
            else:
                self.free.pop()
                self.running[request.request_id] = (sequence, sink)
                admitted.append(sequence)
            self.waiting.popleft()
        return admitted

    def withdraw(self, request_id: str) -> list[Sink]:
        """Take the requests of this id out of the waiting list."""
        sinks = [sink for request, sink in self.waiting if request.request_id == request_id]
        self.waiting = deque(entry for entry in self.waiting if entry.request.request_id != request_id)
        return sinks

    def release(self, sequence: Sequence) -> Sink:
        """Free the slot of a request that has ended."""
        self.free.append(sequence.slot)
        return self.running.pop(sequence.request.request_id)[1]

    def _sequence(self, request: GenerateRequest, slot: int) -> Sequence:
        """Raises ValueError for a request that the endpoint should not have let through."""
        p, prompt, limit = request.params, request.prompt_ids, self._max_context
        if not 0 < len(prompt) < limit:
            raise ValueError(f"the prompt has {len(prompt)} tokens: it must have 1 to {limit - 1}")
        if not 0 <= min(prompt) <= max(prompt) < self._vocab:
            raise ValueError(f"the prompt has a token id outside the vocabulary of {self._vocab}")
        if request.request_id in self.running:
            raise ValueError(f"request_id {request.request_id!r} is running already: give every request its own")
        budget = replace(p, max_tokens=min(p.max_tokens, limit - len(prompt)))
        sequence = Sequence(
            request=request,
            slot=slot,
            policy=sampling_policy(p),
            text=TextStream(self._tokenizer, budget, self._tokenizer.eos_ids),
            seed=request_seed(p.seed),
            tokens=list(prompt),
            context_limit=limit,
            lane=choose_lane(request.lane, p.temperature, seeded=p.seed is not None),
            edits=first_edits(request, self._tokenizer.eos_ids, self._vocab),
        )
        sequence.keys()  # a seed outside its range is refused here, not in the middle of a batch
        return sequence
