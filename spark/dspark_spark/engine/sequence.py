"""The state of one request inside the engine: its tokens, KV progress, sampling, text and speculation counters.

A request's *anchor* is its last committed token, and a *round* verifies the draft tokens after the anchor.
"""

import hashlib
import secrets
from collections.abc import Callable, Iterable
from copy import replace
from dataclasses import dataclass, field

from dspark.models.segments import ImageSpan, Taps
from dspark.sampling.logit_edits import EditState, LogitEdits, first_state, with_token_ban
from dspark.sampling.logprobs import TokenLogprob
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy
from dspark.startup.speculative import PromptLookupSettings
from dspark_proto import Lane
from dspark_spark.drafting.leases import DraftLease
from dspark_spark.engine.api import Delta, GenerateRequest, SamplingParams, SpeculationStats, TokenForcer
from dspark_spark.engine.grammar_drafts import make_grammar_draft
from dspark_spark.engine.image_layout import NO_IMAGES, ImageLayout
from dspark_spark.engine.lanes import choose_lane
from dspark_spark.engine.prompt_lookup.proposer import LookupProposer, PredictionCursor
from dspark_spark.engine.text import EngineTokenizer, PushedText, TextStream

NO_SLOT = -1
MAX_FORCED_TOKENS = 15
"""The most tokens that a grammar forces in one step. The pass that computes them must be about as short as a round."""


@dataclass
class SequenceCounters:
    """The running totals from which `SpeculationStats` is made. `forced` counts the tokens that a grammar forced."""

    drafted: int = 0
    target_only_steps: int = 0
    forced: int = 0
    verified: list[int] = field(default_factory=list)
    """The number of drafts that each round has verified."""
    accepted: list[int] = field(default_factory=list)
    """The number of drafts that each round has accepted."""
    lookup_verified: int = 0
    lookup_accepted: int = 0

    def count_verified(self, depth: int, accepted: int, *, from_lookup: bool) -> None:
        self.verified.append(depth)
        self.accepted.append(accepted)
        if from_lookup:
            self.lookup_verified += depth
            self.lookup_accepted += accepted


@dataclass
class Sequence:
    """A request from its arrival to its end. While it waits, its slot is NO_SLOT."""

    request: GenerateRequest
    slot: int
    """The request's region of the KV cache."""
    policy: SamplingPolicy
    text: TextStream
    seed: int
    tokens: list[int]
    """The prompt and the committed tokens. During decoding, the last one is the anchor.

    Image positions hold placeholder ids, which the target does not read (see `ImageLayout.fill_image_tokens`).
    """
    context_limit: int
    edits: EditState | None = None
    """The penalties, biases, bans and grammar mask. They may lag the committed tokens, until `edit_state` is called."""
    token_forcer: TokenForcer | None = None
    """The state of the server's forced tokens, after all committed tokens."""
    lane: Lane = Lane.RATIO
    """The acceptance mode (see `lanes`), which never changes."""
    computed: int = 0
    """The number of valid KV entries. During decoding it excludes the anchor, which is computed with the drafts."""
    ahead_end: int = 0
    """The position up to which its last step that was launched ahead may write KV entries (see `step_ahead`)."""
    round: int = 0
    """The number of the current sampling step, from 1. It keys the random numbers, so no two steps share a key."""
    lease: DraftLease | None = None
    """The request's claim on a slot of a draft worker."""
    drafts_in_round: bool = False
    """Whether it takes drafts from a drafter on the target's GPU, which needs no lease."""
    lookup: LookupProposer | None = None
    prediction: PredictionCursor | None = None
    last_accepted: int | None = None
    """The number of the worker's drafts that the last round accepted, until the worker has been told."""
    counters: SequenceCounters = field(default_factory=SequenceCounters)
    arrival: int = 0
    times_overtaken: int = 0
    """The number of later requests that have started while this one did not fit into the KV pool."""
    parked_length: int = 0
    """The request's length when it last began to wait for a larger KV cache (see `overlong`)."""
    parked_until_s: float = 0.0
    """The time at which that wait ends."""
    prefill_end: int = 0
    """The tokens to compute before decoding: the prompt, or all tokens after a preemption or after forced tokens."""
    computes_forced: bool = False
    """Whether the current prefill computes tokens that a grammar has forced."""
    grammar_draft: list[int] = field(default_factory=list)
    """The drafts that the grammar suggests for the next round (see `grammar_drafts`)."""
    cached_tokens: int | None = None
    """The number of prompt tokens that the prefix cache had, once that is known."""
    prompt_logprobs: list[TokenLogprob] = field(default_factory=list)
    """The logprobs of the prompt from its second token on, as far as they were cached or have been computed."""
    checkpoints: list[int] = field(default_factory=list)
    """The upcoming positions at which the prefix cache wants the recurrent state, in ascending order."""
    last_taps: Taps | None = None
    """The drafter's hidden-state inputs of the last partial block, which are cached along with a recurrent state."""
    lost_state: bool = False
    """Whether the slot's recurrent state is invalid, because a pass has failed or a load is incomplete."""
    lost_hit: bool = False
    """Whether copying the cached prefix into the slot has failed, so that the next attempt uses no cached prefix."""
    loading: bool = False
    """Whether the request is blocked while its prefix is loaded from disk."""
    images: ImageLayout = NO_IMAGES
    text_tokens: list[int] | None = None
    """`tokens` without the images, or None if there are none. Prompt lookup and draft models read these."""
    image_spans: tuple[ImageSpan, ...] = ()
    """The spans of all images. Only the spans that the next prefill chunks need have their embeddings."""
    missing_image_start: int | None = None
    """The position of the first image that the prefill needs and whose embeddings are not ready."""
    awaits_image: bool = False
    """Whether the request is blocked until the encoder has finished that image."""

    @property
    def prompt_length(self) -> int:
        return len(self.request.prompt_ids)

    @property
    def decoding(self) -> bool:
        return self.computed >= self.prefill_end

    @property
    def prefill_left(self) -> int:
        """The number of tokens that the current prefill has yet to compute."""
        return self.prefill_end - self.computed

    @property
    def scores_prompt(self) -> bool:
        """Whether the client still waits for the logprobs of its prompt."""
        return self.request.params.prompt_logprobs is not None and len(self.tokens) == self.prompt_length

    @property
    def only_scores(self) -> bool:
        """Whether the request wants the logprobs of its prompt and at most one token, as an evaluation does."""
        return _only_scores(self.request.params)

    @property
    def max_hit_tokens(self) -> int:
        """The most tokens that the request may take from the prefix cache.

        The request must compute every token whose logits it needs.
        """
        if self.lost_hit:
            return 0
        return len(self.prompt_logprobs) if self.scores_prompt else len(self.tokens) - 1

    @property
    def greedy(self) -> bool:
        return self.policy.temperature == 0

    @property
    def has_drafter(self) -> bool:
        """Whether the request takes drafts from a worker, or from a drafter on the target's GPU."""
        return self.lease is not None or self.drafts_in_round

    @property
    def drafts_under_grammar(self) -> bool:
        return self.request.speculate and self.request.params.grammar is not None

    @property
    def anchor_position(self) -> int:
        return len(self.tokens) - 1

    def keys(self) -> Keys:
        """Return the keys for this round's random numbers. In the match mode, they do not depend on the round."""
        if self.lane is Lane.MATCH:
            return Keys.for_position_noise(self.seed)
        return Keys(seed=self.seed, generation=0, round=self.round)  # no generation: the verifier repeats no round

    def edit_state(self) -> EditState | None:
        """Return the logit edits for the next token, or None if the request has none.

        They are made from `tokens`, which holds only committed tokens, so no rejected draft can leave a trace.
        """
        state = self.edits
        if state is not None:
            for token in self.tokens[self.prompt_length + state.generated :]:
                state = state.after(token)
            self.edits = state
        return state

    def grammar_forcing_state(self) -> EditState | None:
        """Return `edit_state` if a grammar may force tokens. Forced tokens get no logits, so logprobs forbid them."""
        params = self.request.params
        return None if params.grammar is None or params.logprobs is not None else self.edit_state()

    def depth_limit(self) -> int:
        """Return how many drafts could still be committed, beside the one token that every round yields."""
        return max(0, min(self.text.remaining - 1, self.context_limit - len(self.tokens) - 1))

    def stats(self) -> SpeculationStats:
        counters = self.counters
        lane = self.lane.name.lower() if self.has_drafter or self.lookup is not None else "none"
        return SpeculationStats(
            lane,
            len(counters.verified),
            counters.drafted,
            sum(counters.verified),
            sum(counters.accepted),
            counters.target_only_steps,
            tuple(counters.verified),
            tuple(counters.accepted),
            counters.forced,
            self.prediction.counts() if self.prediction else (0, 0),
            (counters.lookup_verified, counters.lookup_accepted),
        )

    def suspend(self) -> None:
        """Reset what belonged to the lost slot. The rounds go on counting, so no random number is used twice."""
        self.slot = NO_SLOT
        self.computed = 0
        self.ahead_end = 0
        self.prefill_end = len(self.tokens)
        self.computes_forced = False
        self.last_accepted = None
        self.lost_state = False

    def commit(
        self,
        drafted: list[int],
        accepted: int,
        token: int,
        logprobs: tuple[TokenLogprob, ...] = (),
        max_grammar_drafts: int = 0,
        replaced_token: int | None = None,
    ) -> Delta | Callable[[], Delta]:
        """Commit the first `accepted` of the `drafted` tokens, then `token`, then any tokens that a grammar forces.

        `replaced_token` is the target's own choice, if the server has forced `token` in its place.

        The forced tokens are left to the next round if they begin a `grammar_draft` of at most `max_grammar_drafts`.
        That round's pass has to compute them anyway, and can then verify the guess after them too.

        Returns the client's delta, cut at a stop. If the ids show that the text goes on, it returns a function that
        builds the delta later. The next request for drafts needs no text, so it need not wait for detokenizing.
        """
        new_tokens = drafted[:accepted]
        new_tokens.append(token)
        if self.edits is not None:
            new_tokens += self._take_forced_tokens(new_tokens, max_grammar_drafts)
        pushed = None if self.text.try_defer(new_tokens) else self.text.push(new_tokens)
        if pushed is not None:
            del new_tokens[pushed.kept_count :]
        generated_count = len(self.tokens) - self.prompt_length
        replacement = None if replaced_token is None else (generated_count + accepted, replaced_token)
        self._append_with_replacements(new_tokens, (replacement,) if replacement else ())
        if self.prediction is not None:
            self.prediction.catch_up()  # also without drafts, since `stats` needs its index
        self.computes_forced = len(new_tokens) > accepted + 1
        if self.computes_forced:
            self.counters.forced += len(new_tokens) - accepted - 1
            self.prefill_end = len(self.tokens)
        if pushed is None:
            return lambda: self._build_delta(
                PushedText(len(new_tokens), self.text.decode_deferred()), new_tokens, accepted, logprobs, replacement
            )
        return self._build_delta(pushed, new_tokens, accepted, logprobs, replacement)

    def resume(self, token_ids: list[int], replacements: Iterable[tuple[int, int]]) -> None:
        """Take the tokens that another replica has committed, as if this request had been preempted after them.

        The tokens alone do not show where the server has begun to close the reasoning, so `replacements` say that.
        Raises ValueError if the tokens end the text.
        """
        if self.text.push(token_ids).finish_reason is not None:
            raise ValueError("the resumed tokens end the text: this replica's context may be shorter")
        self._append_with_replacements(token_ids, replacements)
        self.prefill_end = len(self.tokens)
        self.round = len(token_ids)  # each earlier round has committed a token, so none of their keys is used again

    def _append(self, new_tokens: list[int]) -> None:
        self.tokens += new_tokens
        if self.text_tokens is not None:
            self.text_tokens += new_tokens
        if self.token_forcer is not None:
            for committed in new_tokens:
                self.token_forcer = self.token_forcer and self.token_forcer.after(committed)

    def _append_with_replacements(self, new_tokens: list[int], replacements: Iterable[tuple[int, int]]) -> None:
        """Append `new_tokens`, and tell the forcer which tokens it has replaced. Each pair is a `Delta.replacement`."""
        for index, token in replacements:
            count_before = index - (len(self.tokens) - self.prompt_length)
            self._append(new_tokens[:count_before])
            new_tokens = new_tokens[count_before:]
            if self.token_forcer is not None:
                self.token_forcer, self.edits = after_replacement(self.token_forcer, self.edit_state(), token, index)
        self._append(new_tokens)

    def _build_delta(
        self,
        pushed: PushedText,
        kept_tokens: list[int],
        accepted: int,
        logprobs: tuple[TokenLogprob, ...],
        replacement: tuple[int, int] | None,
    ) -> Delta:
        prompt_logprobs = tuple(self.prompt_logprobs)
        self.prompt_logprobs.clear()
        from_draft = ((True,) * accepted + (False,) * len(kept_tokens))[: len(kept_tokens)]
        return Delta(
            text=pushed.text,
            token_ids=tuple(kept_tokens),
            from_draft=from_draft,
            finish_reason=pushed.finish_reason,
            stop_reason=pushed.stop_reason,
            logprobs=logprobs[: len(kept_tokens)],
            prompt_logprobs=prompt_logprobs,
            cached_tokens=self.cached_tokens or 0,
            replacement=replacement,
        )

    def _take_forced_tokens(self, new_tokens: list[int], max_grammar_drafts: int) -> list[int]:
        """Return the forced tokens to commit after `new_tokens`, or none if they begin the new `grammar_draft`."""
        if (state := self.grammar_forcing_state()) is None:
            return []
        for token in new_tokens:
            state = state.after(token)
        forced = state.forced(min(MAX_FORCED_TOKENS, self.text.remaining - len(new_tokens)))
        self.grammar_draft = []
        if 0 < len(forced) < min(max_grammar_drafts, self.depth_limit() - len(new_tokens)):
            self.grammar_draft = make_grammar_draft(state, forced, self.text.tokenizer)
        return [] if self.grammar_draft else forced


def new_sequence(
    request: GenerateRequest,
    tokenizer: EngineTokenizer,
    vocab: int,
    max_context: int,
    lookup_settings: PromptLookupSettings | None = None,
    suppressed: Iterable[int] = (),
    images: ImageLayout = NO_IMAGES,
) -> Sequence:
    """Make the sequence of a request. Raises ValueError for a request that the endpoint should have refused.

    `vocab` is the size of the vocabulary, and `suppressed` has the token ids that the target must never generate.
    """
    params = request.params
    prompt = request.prompt_ids
    if not 0 < len(prompt) < max_context:
        raise ValueError(f"the prompt has {len(prompt)} tokens: it must have 1 to {max_context - 1}")
    if not 0 <= min(prompt) <= max(prompt) < vocab:
        raise ValueError(f"the prompt has a token id outside the vocabulary of {vocab}")
    if min(params.max_tokens, params.logprobs or 0, params.prompt_logprobs or 0) < 0:
        raise ValueError("max_tokens, logprobs and prompt_logprobs must not be negative")
    if not all(0 <= token < vocab for token in params.logprob_token_ids):
        raise ValueError(f"logprob_token_ids has a token id outside the vocabulary of {vocab}")
    # A request that only scores has no use for drafts, and taps would limit its hit to whole blocks.
    request = replace(request, speculate=False) if _only_scores(params) else request
    capped_params = replace(params, max_tokens=min(params.max_tokens, max_context - len(prompt)))
    tokens = images.fill_image_tokens(prompt, vocab, tokenizer.eos_ids)
    text_tokens = images.remove_image_tokens(prompt) if images else tokens
    text_request = replace(request, prompt_ids=tuple(text_tokens)) if images else request
    sequence = Sequence(
        request=request,
        slot=NO_SLOT,
        policy=sampling_policy(params),
        text=TextStream(tokenizer, capped_params, tokenizer.eos_ids),
        seed=request_seed(params.seed, request.choice),
        tokens=tokens,
        context_limit=max_context,
        lane=choose_lane(request.lane, params.temperature, seeded=params.seed is not None),
        edits=make_initial_edits(text_request, tokenizer.eos_ids, vocab, suppressed),
        token_forcer=params.token_forcer,
        prefill_end=len(prompt),
        images=images,
        text_tokens=text_tokens if images else None,
        image_spans=images.spans,
    )
    if predicted := request.prediction:
        if not 0 <= min(predicted) <= max(predicted) < vocab:
            raise ValueError(f"the prediction has a token id outside the vocabulary of {vocab}")
        sequence.prediction = PredictionCursor(predicted, text_tokens, len(text_tokens))
    if request.speculate and lookup_settings is not None and (lookup_settings.searches_request_text or predicted):
        sequence.lookup = LookupProposer(lookup_settings, text_tokens, len(text_tokens), sequence.prediction)
    if resumed := request.resumed_ids:
        if not 0 <= min(resumed) <= max(resumed) < vocab:
            raise ValueError(f"a resumed token id is outside the vocabulary of {vocab}")
        sequence.resume(list(resumed), request.resumed_replacements)
    sequence.keys()  # a seed outside its range is refused here, not in the middle of a batch
    return sequence


def _only_scores(params: SamplingParams) -> bool:
    return params.prompt_logprobs is not None and params.max_tokens <= 1


def sampling_policy(params: SamplingParams) -> SamplingPolicy:
    """Return how the request's edited logits become a distribution. Raises PolicyError."""
    return SamplingPolicy(
        temperature=params.temperature,
        top_k=params.top_k,
        top_p=params.top_p,
        min_p=params.min_p,
        top_n_sigma=params.top_n_sigma,
        xtc_probability=params.xtc_probability,
        xtc_threshold=params.xtc_threshold,
    )


def make_initial_edits(
    request: GenerateRequest, eos_ids: Iterable[int], vocab: int, suppressed: Iterable[int] = ()
) -> EditState | None:
    """Return the logit edits for the request's first token, or None if it has none. Raises PolicyError.

    The target's logits already exclude the `suppressed` tokens, but a grammar could force one without any logits.
    """
    params = request.params
    bad_words = params.bad_words
    if params.grammar is not None:
        bad_words = (*bad_words, *((token,) for token in suppressed))
    edits = LogitEdits(
        logit_bias=params.logit_bias,
        presence_penalty=params.presence_penalty,
        frequency_penalty=params.frequency_penalty,
        repetition_penalty=params.repetition_penalty,
        min_tokens=params.min_tokens,
        ending_ids=(*(() if params.ignore_eos else eos_ids), *params.stop_token_ids),
        bad_words=bad_words,
        allowed_token_ids=params.allowed_token_ids,
        grammar=params.grammar,
        repetition_window=params.repetition_window,
        dry=params.dry,
        token_ban=params.token_ban,
    )
    return first_state(edits, request.prompt_ids, vocab)


def after_replacement(
    forcer: TokenForcer, edits: EditState | None, token: int, generated: int
) -> tuple[TokenForcer, EditState | None]:
    """Return the forcer and the logit edits after `forcer` has replaced the target's `token` at index `generated`."""
    earlier_ban = edits.token_ban if edits else None
    forcer, ban = forcer.replacing(token, earlier_ban)
    return forcer, edits if ban is None or ban is earlier_ban else with_token_ban(edits, ban, generated)


def request_seed(seed: int | None, choice: int = 0) -> int:
    """Return the request's 64-bit key: fresh random bits, the user's seed, or for further choices a hash of it.

    `seed + choice` would not do, because it equals the first choice of another seed.
    The choice field of `Keys` is not used either. With a separate seed, a choice is a request like any other, for the
    audit and for the early stop too.
    """
    if seed is None:
        return secrets.randbits(64) - (1 << 63)
    if not choice:
        return seed
    return int.from_bytes(hashlib.blake2b(b"%d/%d" % (seed, choice), digest_size=8).digest(), signed=True)
