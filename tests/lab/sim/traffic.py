"""The users of one engine: they submit requests, leave at any time, and show every delta to the oracle."""

from collections import deque
from collections.abc import Callable
from functools import partial
from random import Random

from dspark_proto import Lane
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams
from dspark_spark.engine.events import CancelRequest, Event, SubmitRequest
from dspark_spark.engine.sequence import NO_SLOT, Sequence
from dspark_spark.monitoring.finish_reasons import FINISH_ABORT, FINISH_ERROR, FINISH_LENGTH
from tests.lab.sim.ledger import Ledger
from tests.lab.sim.options import Options
from tests.lab.sim.oracle import Committed, Consumed, Oracle
from tests.lab.sim.toy_models import ToyModels
from tests.lab.sim.trace import Trace

_LANES = ("ratio",) * 8 + ("match", "greedy")
_SALTS = (0,) * 7 + (1,)


class Traffic:
    """Keeps one request more under way than the engine has slots, so that one waits. Most prompts begin as the
    text of a recent request does, so that they hit the prefix cache.

    open: ids of the requests that have not ended, each with its sequence once it has a slot. consumed: by slot, the
    proposals of the deltas that are about to come. on_ended: told of every session that ends.
    failing: the group of ranks has broken, so every request must end with an error.
    """

    def __init__(
        self, rng: Random, options: Options, models: ToyModels, oracle: Oracle, ledger: Ledger, trace: Trace
    ) -> None:
        self.open: dict[str, Sequence | None] = {}
        self.consumed: dict[int, Consumed] = {}
        self.closing = self.failing = False
        self.first_tokens = 0
        self.on_ended: list[Callable[[int], None]] = [oracle.closed, ledger.forget]
        self._rng = rng
        self._options = options
        self._oracle = oracle
        self._ledger = ledger
        self._trace = trace
        self._models = models
        self._sessions: dict[int, int] = {}
        self._texts: dict[str, Committed] = {}  # the oracle's, of each request's last session
        self._cancelled: set[str] = set()
        self._count = 0
        self._recent: deque[list[int]] = deque(maxlen=options.slots + 1)  # prompts, and texts that grow

    def events(self) -> list[Event]:
        """What users have done since the last step. When the world closes they all leave."""
        if self.closing:
            return [self._cancel(name) for name in self.open]
        # With priorities the extra request comes late, to find all slots taken: only then can it preempt.
        extra = 1 if self._options.priorities == 1 or self._rng.randrange(4) == 0 else 0
        events: list[Event] = [self._submit() for _ in range(self._options.slots + extra - len(self.open))]
        if self._rng.randrange(1000) < self._options.abort_permille:
            events.append(self._cancel(self._rng.choice(list(self.open))))
        return events

    def admitted(self, running: list[Sequence]) -> None:
        """Tell the oracle of requests that have got a slot, as their users wrote them or as it left them."""
        for name, held in self.open.items():
            if held is not None and (held.slot == NO_SLOT or self._session(held) != self._texts[name].session):
                self._trace.emit("preempt", name)
                self.open[name] = None
                self._end_session(name)
        for sequence in running:
            request = sequence.request
            if self.open[request.request_id] is None:
                assert request.params.seed is not None
                self.open[request.request_id] = sequence
                session = self._sessions[sequence.slot] = sequence.lease.session if sequence.lease else self._unused()
                before = self._texts.get(request.request_id)
                tokens = before.tokens if before else request.prompt_ids
                lane = Lane[request.lane.upper()]
                salt = int(request.cache_salt)
                self._oracle.opened(session, request.params.seed, lane, tokens, salt, request.prediction)
                self._recent.append(self._oracle.sessions[session].tokens)
                self._texts[request.request_id] = self._oracle.sessions[session]
                self._oracle.sessions[session].keys.update(before.keys if before else ())
                self._trace.emit("open", sequence.slot, session)

    def _session(self, sequence: Sequence) -> int | None:
        return sequence.lease.session if sequence.lease else self._sessions.get(sequence.slot)

    def _unused(self) -> int:
        """A number for a session that has no lease."""
        return self._rng.getrandbits(62)

    def text(self, slot: int) -> Committed | None:
        """The oracle's text of the request that has this slot."""
        return self._oracle.sessions.get(self._sessions.get(slot, -1))

    def _prompt(self) -> tuple[int, ...]:
        rng = self._rng
        max_length = self._options.prompt_max
        prompt = []
        if self._recent and rng.randrange(4):
            prompt = rng.choice(self._recent)[: rng.randint(max_length // 3, max_length - 1)]
        new_tokens = rng.randint(0 if prompt else 1, max_length - len(prompt))
        prompt += [rng.randrange(self._options.vocab) for _ in range(new_tokens)]
        self._recent.append(prompt)
        return tuple(prompt)

    def _prediction(self, prompt: tuple[int, ...], length: int) -> tuple[int, ...]:
        """One request in four expects the likeliest text, of which a token here and there is wrong, or left out."""
        rng = self._rng
        models = self._models
        if not self._options.predictions or rng.randrange(4):
            return ()
        kept = (token for token in models.follow_likeliest(prompt, length) if rng.randrange(30))
        return tuple(token if rng.randrange(30) else rng.randrange(models.vocab) for token in kept)

    def _submit(self) -> SubmitRequest:
        rng = self._rng
        options = self._options
        self._count += 1
        name = str(self._count)
        lane = rng.choice(_LANES)
        params = SamplingParams(
            temperature=0.0 if lane == "greedy" else 1.0,
            seed=rng.getrandbits(64) - (1 << 63),
            max_tokens=rng.randint(2, options.tokens_max),
            ignore_eos=True,
        )
        priority = self._count % options.priorities
        salt = str(rng.choice(_SALTS))
        prompt = self._prompt()
        expected = self._prediction(prompt, params.max_tokens)
        request = GenerateRequest(
            name, prompt, params, lane=lane, priority=priority, cache_salt=salt, prediction=expected
        )
        self.open[name] = None
        return SubmitRequest(request, partial(self._receive, request, []))

    def _cancel(self, name: str) -> CancelRequest:
        self._trace.emit("abort", name)
        self._cancelled.add(name)
        return CancelRequest(name)

    def _receive(self, request: GenerateRequest, answer: list[int], delta: Delta) -> None:
        name = request.request_id
        sequence = self.open[name]
        if delta.token_ids:
            assert sequence is not None
            if not answer:
                self.first_tokens += 1
            answer += delta.token_ids
            self._check_round(sequence, list(delta.token_ids), is_last=len(answer) == request.params.max_tokens)
        complete = len(answer) >= request.params.max_tokens
        due = FINISH_ABORT if name in self._cancelled else FINISH_LENGTH if complete else None
        if delta.finish_reason != due and not (self.failing and delta.finish_reason == FINISH_ERROR):
            self._ledger.violate("wrong_tokens", f"request {name}: finish_reason {due} was due, not {delta}")
        if delta.finish_reason is not None:
            del self.open[name]
            if sequence is not None:
                self._end_session(name)
            self._texts.pop(name, None)

    def _end_session(self, name: str) -> None:
        for tell in self.on_ended:
            tell(self._texts[name].session)

    def _check_round(self, sequence: Sequence, run: list[int], *, is_last: bool) -> None:
        session = self._texts[sequence.request.request_id].session
        consumed = self.consumed.get(sequence.slot)
        self._ledger.rounds += 1
        self._oracle.check_round(session, sequence.round, consumed, run, is_last=is_last)
        self._trace.emit("commit", session, sequence.round, len(run) - 1, run[-1], int(consumed is not None))
