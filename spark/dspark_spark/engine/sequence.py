"""One request inside the engine: its tokens, its KV progress, its sampling, its text, its speculation counters."""

from __future__ import annotations

import hashlib
import secrets
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

from dspark.models.segments import Taps
from dspark.sampling.logit_edits import EditState, LogitEdits, first_state
from dspark.sampling.logprobs import TokenLogprob
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy
from dspark.startup.speculative import CopySettings
from dspark_proto import Lane
from dspark_proto.native import maker
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.engine.api import NO_STATS, Delta, Dictation, GenerateRequest, SamplingParams, SpeculationStats
from dspark_spark.engine.lanes import choose_lane
from dspark_spark.engine.prompt_lookup.copier import Copier, Prediction
from dspark_spark.engine.text import EngineTokenizer, Pushed, TextStream

NO_SLOT = -1
MAX_FORCED_TOKENS = 15
"""Forced tokens of one step: the next pass, which computes them, must stay about as short as a round's."""

_make_delta = maker(Delta)


@dataclass
class SequenceCounters:
    """Running totals behind `SpeculationStats`."""

    drafted: int = 0
    target_only_steps: int = 0
    forced: int = 0
    verified: list[int] = field(default_factory=list)
    accepted: list[int] = field(default_factory=list)
    copied: int = 0
    accepted_copied: int = 0

    def judged(self, depth: int, accepted: int, *, copied: bool) -> None:
        """A proposal of `depth` drafts was verified."""
        self.verified.append(depth)
        self.accepted.append(accepted)
        if copied:
            self.copied += depth
            self.accepted_copied += accepted


@dataclass
class Sequence:
    """A request from its arrival to its end; while it waits, its slot is NO_SLOT.

    tokens: prompt and committed tokens; the last one is the anchor once decoding. computed: positions whose KV rows are
    valid; while decoding it is len(tokens) - 1, because the anchor's row is computed together with the drafts.
    round counts the steps of this request that sample, from 1, and keys its random numbers: no two steps share a key.
    lane: the acceptance rule to the request's end. In the match lane its numbers are keyed by position alone.
    edits: what its rows are edited with, behind some of the committed tokens; `edit_state` brings it up to all of them.
    prefill_end: positions to compute before it decodes: its prompt, or all its tokens after a preemption or after
    forced tokens; `catching_up` says that it is the latter. cached_tokens: of its prompt, once it has had a slot.
    dictation: its state behind the committed tokens. lost_hit: its last slot could not get its cached prefix.
    loading: it sits out while its prefix comes from the disk.

    With a recurrent target, marks: the positions ahead, ascending, whose state the prefix cache wants. last_taps: of
    the computed positions behind the last whole block, on their way to or from that cache. lost_state: a pass failed.
    """

    request: GenerateRequest
    slot: int
    policy: SamplingPolicy
    text: TextStream
    seed: int
    tokens: list[int]
    context_limit: int
    edits: EditState | None = None
    dictation: Dictation | None = None
    lane: Lane = Lane.RATIO
    computed: int = 0
    round: int = 0
    lease: DraftLease | None = None
    copier: Copier | None = None
    prediction: Prediction | None = None
    last_accepted: int | None = None
    counters: SequenceCounters = field(default_factory=SequenceCounters)
    arrival: int = 0
    prefill_end: int = 0
    catching_up: bool = False
    cached_tokens: int | None = None
    prompt_logprobs: list[TokenLogprob] = field(default_factory=list)
    checkpoints: list[int] = field(default_factory=list)
    last_taps: Taps | None = None
    lost_state: bool = False
    lost_hit: bool = False
    loading: bool = False

    @property
    def prompt_length(self) -> int:
        return len(self.request.prompt_ids)

    @property
    def decoding(self) -> bool:
        return self.computed >= self.prefill_end

    @property
    def to_prefill(self) -> int:
        return self.prefill_end - self.computed

    @property
    def scores_prompt(self) -> bool:
        """Whether the client still waits for the logprobs of its prompt."""
        return self.request.params.prompt_logprobs is not None and len(self.tokens) == self.prompt_length

    @property
    def max_hit_tokens(self) -> int:
        """The most positions that it may take from the prefix cache: none whose logits it needs."""
        return 0 if self.scores_prompt or self.lost_hit else len(self.tokens) - 1

    @property
    def greedy(self) -> bool:
        return self.policy.temperature == 0

    @property
    def anchor_position(self) -> int:
        return len(self.tokens) - 1

    def keys(self) -> Keys:
        """The random number keys of this round. Spark's domains need no generation: rounds never repeat."""
        if self.lane is Lane.MATCH:
            return Keys.for_position_noise(self.seed)
        return Keys(seed=self.seed, generation=0, round=self.round)

    def edit_state(self) -> EditState | None:
        """The edits of the row behind the last committed token; None when this request asks for none.

        Made from `tokens`, which hold committed tokens only: no draft that was judged can be left in it.
        """
        state = self.edits
        if state is not None:
            for token in self.tokens[self.prompt_length + state.generated :]:
                state = state.after(token)
            self.edits = state
        return state

    def depth_limit(self) -> int:
        """Drafts that could still be committed together with the token that always comes."""
        return max(0, min(self.text.remaining - 1, self.context_limit - len(self.tokens) - 1))

    def stats(self) -> SpeculationStats:
        c = self.counters
        lane = "none" if self.lease is None and self.copier is None else self.lane.name.lower()
        return SpeculationStats(
            lane,
            len(c.verified),
            c.drafted,
            sum(c.verified),
            sum(c.accepted),
            c.target_only_steps,
            tuple(c.verified),
            tuple(c.accepted),
            c.forced,
            self.prediction.counts() if self.prediction else (0, 0),
            (c.copied, c.accepted_copied),
        )

    def suspend(self) -> None:
        """It has lost its slot. Its rounds go on counting, so no random number is used twice."""
        self.slot, self.computed, self.prefill_end = NO_SLOT, 0, len(self.tokens)
        self.catching_up = False
        self.last_accepted = None
        self.lost_state = False

    def commit(
        self, drafted: list[int], accepted: int, token: int, logprobs: tuple[TokenLogprob, ...] = ()
    ) -> Delta | Callable[[], Delta]:
        """Take `accepted` drafts, the token after them, and the tokens that a grammar then leaves no choice about.

        Returns what the client gets, cut at a stop. If the ids show that the text goes on, it returns a call that makes
        this: the next STEP needs no text, and does not wait for it.
        """
        run = drafted[:accepted]
        run.append(token)
        if self.edits is not None:
            run += self._forced_behind(run)
        pushed = None if self.text.put_off(run) else self.text.push(run)
        if pushed is not None:
            del run[pushed.kept_count :]
        self.tokens += run
        for committed in run if self.dictation is not None else ():
            self.dictation = self.dictation and self.dictation.after(committed)
        self.catching_up = len(run) > accepted + 1
        if self.catching_up:
            self.counters.forced += len(run) - accepted - 1
            self.prefill_end = len(self.tokens)
        if pushed is None:
            return lambda: self._delta(Pushed(len(run), self.text.say()), run, accepted, logprobs)
        return self._delta(pushed, run, accepted, logprobs)

    def _delta(self, pushed: Pushed, kept: list[int], accepted: int, logprobs: tuple[TokenLogprob, ...]) -> Delta:
        scores = tuple(self.prompt_logprobs)
        self.prompt_logprobs.clear()
        from_draft = ((True,) * accepted + (False,) * len(kept))[: len(kept)]
        end = (pushed.finish_reason, pushed.stop_reason, None, False, NO_STATS)
        return _make_delta(
            pushed.text, tuple(kept), from_draft, *end, logprobs[: len(kept)], scores, self.cached_tokens or 0
        )

    def _forced_behind(self, run: list[int]) -> list[int]:
        """Any row would give these tokens, so none is waited for; but their logprobs would need the rows."""
        params = self.request.params
        if params.grammar is None or params.logprobs is not None or (state := self.edit_state()) is None:
            return []
        for token in run:
            state = state.after(token)
        return state.forced(min(MAX_FORCED_TOKENS, self.text.remaining - len(run)))


def new_sequence(
    request: GenerateRequest,
    tokenizer: EngineTokenizer,
    vocab: int,
    max_context: int,
    copies: CopySettings | None = None,
    suppressed: Iterable[int] = (),
) -> Sequence:
    """Raises ValueError for a request that the endpoint should not have let through."""
    p = request.params
    prompt = request.prompt_ids
    if not 0 < len(prompt) < max_context:
        raise ValueError(f"the prompt has {len(prompt)} tokens: it must have 1 to {max_context - 1}")
    if not 0 <= min(prompt) <= max(prompt) < vocab:
        raise ValueError(f"the prompt has a token id outside the vocabulary of {vocab}")
    if min(p.max_tokens, p.logprobs or 0, p.prompt_logprobs or 0) < 0:
        raise ValueError("max_tokens, logprobs and prompt_logprobs must not be negative")
    budget = replace(p, max_tokens=min(p.max_tokens, max_context - len(prompt)))
    sequence = Sequence(
        request=request,
        slot=NO_SLOT,
        policy=sampling_policy(p),
        text=TextStream(tokenizer, budget, tokenizer.eos_ids),
        seed=request_seed(p.seed, request.choice),
        tokens=list(prompt),
        context_limit=max_context,
        lane=choose_lane(request.lane, p.temperature, seeded=p.seed is not None),
        edits=first_edits(request, tokenizer.eos_ids, vocab, suppressed),
        dictation=p.dictation,
        prefill_end=len(prompt),
    )
    if predicted := request.prediction:
        if not 0 <= min(predicted) <= max(predicted) < vocab:
            raise ValueError(f"the prediction has a token id outside the vocabulary of {vocab}")
        sequence.prediction = Prediction(predicted, sequence.tokens, len(prompt))
    if request.speculate and copies is not None and (copies.own_text or predicted):
        sequence.copier = Copier(copies, sequence.tokens, len(prompt), sequence.prediction)
    sequence.keys()  # a seed outside its range is refused here, not in the middle of a batch
    return sequence


def sampling_policy(params: SamplingParams) -> SamplingPolicy:
    """How this request's edited rows are processed. Raises PolicyError."""
    return SamplingPolicy(params.temperature, params.top_k, params.top_p, params.min_p)


def first_edits(
    request: GenerateRequest, eos_ids: Iterable[int], vocab: int, suppressed: Iterable[int] = ()
) -> EditState | None:
    """The edits of this request's first row, None when it asks for none. Raises PolicyError.

    suppressed: the target's rows lack these tokens already, but a grammar may force one without a row.
    """
    p = request.params
    edits = LogitEdits(
        logit_bias=p.logit_bias,
        presence_penalty=p.presence_penalty,
        frequency_penalty=p.frequency_penalty,
        repetition_penalty=p.repetition_penalty,
        min_tokens=p.min_tokens,
        ending_ids=(*(() if p.ignore_eos else eos_ids), *p.stop_token_ids),
        bad_words=p.bad_words if p.grammar is None else (*p.bad_words, *((token,) for token in suppressed)),
        allowed_token_ids=p.allowed_token_ids,
        grammar=p.grammar,
    )
    return first_state(edits, request.prompt_ids, vocab)


def request_seed(seed: int | None, choice: int = 0) -> int:
    """The request's 64-bit key: fresh random bits, the user's seed, or for further choices a hash of it.

    Not seed + choice, which is the first choice of another seed. Nor the keys' field for the choice: with a key of its
    own a choice is a request like any other, for the audit and for the early stop too.
    """
    if seed is None:
        return secrets.randbits(64) - (1 << 63)
    if not choice:
        return seed
    return int.from_bytes(hashlib.blake2b(b"%d/%d" % (seed, choice), digest_size=8).digest(), signed=True)
