"""Starts drafting rounds: chooses each request's draft source and depth, and tracks the rounds in flight.

A *round* is one cycle of drafting and verifying, and its *depth* is the number of draft tokens. Their source is a
worker's drafter, prompt lookup, or the request's grammar. A `Proposal` is one request's drafts. A request's `lane` is
its acceptance mode, and its `lease` is its claim on a worker. A `tally` holds a step's counts for the metrics.

With one request group, every step asks for the drafts of all decoding requests, and verifies them. With two groups
(`request_groups`), a step asks for the drafts of one group while it verifies the other.

Invariant: sources and depths are chosen before any draft is sampled, and never depend on a sampled value.
"""

from typing import NamedTuple

from dspark.sampling.dyadic import OneHotRows
from dspark.startup.speculative import PromptLookupSettings
from dspark_proto import Lane
from dspark_proto.limits import DEPTH_MAX
from dspark_spark.drafting.client import Ask, DraftClient, PendingRound
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.engine.batch import ForwardBatch
from dspark_spark.engine.draft_contexts import DraftContexts
from dspark_spark.engine.model_runner import ModelRunner
from dspark_spark.engine.pacing.backoff import BackoffState, SpeculationBackoff
from dspark_spark.engine.pacing.depth import DepthPlanner
from dspark_spark.engine.pacing.group_choice import GroupChoice
from dspark_spark.engine.pacing.request_groups import GroupRound, next_groups
from dspark_spark.engine.prompt_lookup import choice
from dspark_spark.engine.prompt_lookup.proposer import LookupDrafts
from dspark_spark.engine.sequence import Sequence
from dspark_spark.monitoring.metrics import RoundRecord


class PlannedRound(NamedTuple):
    """A round that has not started. `batch` has its requests, each with its proposal if that needs no worker."""

    batch: ForwardBatch
    depths: dict[int, int]
    """The number of drafts to ask the drafter for, by slot."""
    limits: dict[int, int]
    """The most drafts that it could have been asked for."""


class DraftRounds:
    """The drafting rounds of all requests.

    `depth` is the most drafts that the drafter can propose. Without a `planner`, depths are fixed. `client` talks to
    the workers. Without it, only prompt lookup drafts, and any drafter that the `model_runner` has.
    """

    def __init__(
        self,
        client: DraftClient | None,
        depth: int,
        groups: GroupChoice,
        planner: DepthPlanner | None,
        lookup_settings: PromptLookupSettings | None,
        model_runner: ModelRunner,
    ) -> None:
        self._drafts_in_round = model_runner.drafts_in_round
        self._model_runner = model_runner
        self._max_step_depth = DEPTH_MAX
        """The most drafts of a request with which the current step stays within the runner's `max_sampled_rows`."""
        self._lookup_settings = lookup_settings
        # A draft model may send fewer drafts than were asked for, so its drafts are counted when they arrive.
        self._counts_drafts_on_arrival = client is not None and client.reads_tokens
        self.in_flight: list[GroupRound] = []
        self.backoff = SpeculationBackoff(self._is_verification_expensive)
        self._client = client
        self._link = client.link if client else None
        self.max_depth = depth
        self._groups = groups
        self._planner = planner
        self.choice = client.link.choice if client else None
        """The chooser among the workers' drafters, if the link has one."""
        if self.choice is not None and planner is not None:
            self.choice.rules.on_change = planner.forget_drafter

    def start(self, decoding: list[Sequence], tally: RoundRecord, joining: list[Sequence]) -> list[GroupRound]:
        """Start a round for the requests that have none in flight. Return the rounds to verify in this step.

        `joining` holds the requests that finish their prefill in this step. If speculation would be paused once they
        decode too, this step does not draft either.
        """
        depth_limits = self._limit_depths(decoding, len(joining))
        whole_batch = ForwardBatch([(sequence, None) for sequence in decoding], [])
        # 1. Decide whether to draft, and in how many groups. During a pause, two would only read the weights twice.
        drafted_count = self._begin_step(decoding, joining, depth_limits)
        groups = self._groups.choose(0 if self.backoff.is_paused else drafted_count)
        if groups == 1 and decoding and not self.in_flight:
            return [self.ask(self._plan_round(whole_batch, depth_limits), tally)]
        # 2. Start the rounds of the idle requests. With two groups, only the older round is verified in this step.
        busy_slots = {sequence.slot for round_ in self.in_flight for sequence, _ in round_.batch.decoding}
        idle = [sequence for sequence in decoding if sequence.slot not in busy_slots]
        for members in next_groups(idle, len(busy_slots), groups):
            group_batch = ForwardBatch([(sequence, None) for sequence in members], [])
            self.in_flight.append(self.ask(self._plan_round(group_batch, depth_limits), tally))
        due_count = 1 if groups == 2 else len(self.in_flight)
        due = self.in_flight[:due_count]
        self.in_flight = self.in_flight[due_count:]
        return due

    def plan_ahead(self, decoding: list[Sequence], max_depths: dict[int, int]) -> PlannedRound | None:
        """Plan the round after the one in flight, with at most `max_depths`, by slot. This changes no request.

        Return None if the committed texts offer lookup drafts, since the next round should then search its own.
        """
        limits = {slot: min(limit, max_depths[slot]) for slot, limit in self._limit_depths(decoding, 0).items()}
        self._begin_step(decoding, [], limits)
        planned = self._plan_round(ForwardBatch([(sequence, None) for sequence in decoding], []), limits)
        has_lookup_draft = any([proposal.from_lookup for _, proposal in planned.batch.decoding if proposal])
        return None if has_lookup_draft else planned

    def _limit_depths(self, decoding: list[Sequence], joining_count: int) -> dict[int, int]:
        if (max_rows := self._model_runner.max_sampled_rows) is not None and decoding:
            self._max_step_depth = (max_rows - joining_count) // len(decoding) - 1
        return {sequence.slot: self._depth_limit(sequence) for sequence in decoding}

    def _begin_step(self, decoding: list[Sequence], joining: list[Sequence], depth_limits: dict[int, int]) -> int:
        """Decide whether this step drafts. Return the number of requests that could take a drafter's drafts."""
        lanes = [sequence.lane for sequence in decoding if depth_limits[sequence.slot]]
        requests = len(decoding) + len(joining)
        if lanes and self._planner is not None:
            drafts_are_faster = self._planner.begin_step(len(decoding), frozenset(lanes))
            if drafts_are_faster and joining:
                drafts_are_faster = self.expects_drafts([*decoding, *joining])
            self.backoff.begin_step(requests, drafts_are_faster=drafts_are_faster)
        else:
            self.backoff.reset(requests)
        return len(lanes)

    def expects_drafts(self, running: list[Sequence]) -> bool:
        """Return whether these requests are likely to get drafts once they all decode."""
        lanes = frozenset(sequence.lane for sequence in running if sequence.has_drafter)
        return self._planner is None or self._planner.will_draft(len(running), lanes)

    def max_grammar_drafts(self, sequence: Sequence) -> int:
        """Return the maximum length of a draft from the request's grammar (see `grammar_drafts`) in its next round.

        It is 0 if verification is expensive, because such a draft needs logits for its forced tokens too.
        """
        if self._lookup_settings is None or not sequence.drafts_under_grammar:
            return 0
        return 0 if self._is_verification_expensive(max(1, self.backoff.load)) else self._lookup_settings.depth

    def join(self, sequence: Sequence) -> None:
        """Take in a request that has got a slot."""
        sequence.drafts_in_round = self._drafts_in_round and sequence.request.speculate
        if self._planner is not None and sequence.drafts_under_grammar:
            self._planner.grammar_slots.add(sequence.slot)

    def prepare(self, prefilling: list[Sequence], running: list[Sequence], contexts: DraftContexts | None) -> None:
        """Let prompt lookup and the workers process these prompts while the target does."""
        for sequence in prefilling:
            if sequence.lookup is not None:
                sequence.lookup.prepare()
            if contexts is not None and not sequence.computes_forced and self.expects_drafts(running):
                contexts.announce(sequence)

    def count_arrived(self, round_: GroupRound, proposals: dict[int, Proposal], tally: RoundRecord) -> int:
        """Count the drafts that have arrived, and return the depth of the deepest proposal."""
        deepest = 0
        for sequence, _ in round_.batch.decoding:
            depth = len(proposals[sequence.slot].tokens) if sequence.slot in proposals else 0
            deepest = max(deepest, depth)
            if depth and sequence.lease and sequence.lease.worker:
                sequence.lease.worker.drafted += depth
            if self._counts_drafts_on_arrival:
                tally.drafted_tokens += depth
                sequence.counters.drafted += depth
                if depth and self._planner is not None and sequence.lane is Lane.GREEDY and not round_.holds_size:
                    asked_depth = round_.asked[sequence.slot].depth
                    self._planner.record_greedy_chain(asked_depth, proposals[sequence.slot].confidences)
        return deepest

    def leave(self, sequence: Sequence, tally: RoundRecord) -> None:
        """Drop the drafts in flight of a request that loses its slot. Call this before its lease is released."""
        for round_ in self.in_flight:
            if round_.drop(sequence):
                tally.discards["cancelled"] += 1
        self.in_flight = [round_ for round_ in self.in_flight if round_.batch.decoding]
        if self._planner is not None:
            self._planner.forget(sequence.slot)

    def ask(self, planned: PlannedRound, tally: RoundRecord) -> GroupRound:
        """Start the planned round of its requests, and ask workers for drafts where they are useful."""
        batch, planned_depths, limits = planned
        asks: list[Ask] = []
        reasons: dict[int, str] = {}
        for sequence, proposal in batch.decoding:
            sequence.round += 1
            if proposal is not None:
                tally.count_requested(len(proposal.tokens))
                sequence.counters.drafted += len(proposal.tokens)
                continue
            if (depth := planned_depths[sequence.slot]) and sequence.lease is not None:
                asks.append(Ask(sequence.lease, depth, sequence.last_accepted, sequence.round))
            else:
                reasons[sequence.slot] = self._explain_no_drafts(sequence, limits[sequence.slot])
        pending = self._client.ask(asks) if self._client and asks else PendingRound({}, {}, None)
        expected_tokens = 0.0
        for sequence, _ in batch.decoding:
            depth = pending.asked[sequence.slot].depth if sequence.slot in pending.asked else 0
            expected_tokens += self._planner.expected_tokens(sequence.slot, depth) if self._planner else 1
            if depth:
                counted_drafts = 0 if self._counts_drafts_on_arrival else depth
                tally.count_requested(counted_drafts)
                sequence.counters.drafted += counted_drafts
                sequence.last_accepted = None
        round_ = GroupRound(batch, pending.asked, reasons | pending.reasons, pending.replies, expected_tokens, None)
        if self._planner is not None and pending.asked:
            round_.holds_size = self._planner.holds_size(len(batch.decoding))
            round_.curve = None if round_.holds_size else self._planner.curve(len(batch.decoding))
            self._planner.plan_ahead()
        return round_

    def _plan_round(self, batch: ForwardBatch, limits: dict[int, int]) -> PlannedRound:
        """Choose the depths, and put the proposals that need no worker into the batch."""
        planned_depths = self._plan(batch, limits)
        lookup_drafts: dict[int, Proposal] = {}
        if self.backoff.state is not BackoffState.NO_LOOKUP:
            lookup_drafts = self._choose_lookup_drafts(batch, planned_depths)
        lookup_drafts |= _list_grammar_drafts(batch, self._max_step_depth)
        if lookup_drafts:
            self.backoff.record_lookup_draft()
            batch.decoding = [(sequence, lookup_drafts.get(sequence.slot)) for sequence, _ in batch.decoding]
        elif self._planner is not None and all(planned_depths.values()) and self._planner.leaves_depth_to_drafter():
            planned_depths = limits
        if self._drafts_in_round:
            batch.decoding = _add_pending_proposals(batch, planned_depths)
        return PlannedRound(batch, planned_depths, limits)

    def _choose_lookup_drafts(self, batch: ForwardBatch, planned: dict[int, int]) -> dict[int, Proposal]:
        """Return, by slot, the prompt lookup drafts that beat a worker's `planned` drafts, or beat not drafting."""
        offers: dict[int, LookupDrafts] = {}
        # An UNTIMED step occurs only where verification is cheap, and the cost is irrelevant if all ask a worker.
        is_expensive = (
            self.backoff.is_timed and not all(planned.values()) and self._is_verification_expensive(self.backoff.load)
        )
        for sequence, _ in batch.decoding:
            proposer = sequence.lookup
            if proposer is None or sequence.grammar_draft:
                continue
            # Only a long match is worth expensive verification, or beats a worker, which finds repetitions too.
            has_worker = planned[sequence.slot] > 0
            if (has_worker or is_expensive) and not proposer.may_have_long_match(has_worker):
                continue
            if offer := proposer.offer(min(sequence.depth_limit(), self._max_step_depth)):
                offers[sequence.slot] = offer
        if not offers or self._lookup_settings is None:
            return {}
        if self._planner is not None:
            depths = choice.choose_depths_by_gain(
                offers, self._planner.estimate_without_lookup(planned, len(batch.decoding))
            )
        else:
            min_survival = (
                self._lookup_settings.min_acceptance_probability
                if self._client is None and not self._drafts_in_round
                else choice.MIN_SURVIVAL_WITH_WORKER
            )
            depths = {slot: choice.choose_depth_by_survival(offer, min_survival) for slot, offer in offers.items()}
        return {slot: choice.make_proposal(offers[slot], depth) for slot, depth in depths.items() if depth}

    def _plan(self, batch: ForwardBatch, limits: dict[int, int]) -> dict[int, int]:
        """Return the depths by slot. They depend only on budgets, the link and earlier rounds."""
        if self._planner is None:
            return limits
        if self.backoff.is_paused:
            return dict.fromkeys(limits, 0)
        lanes_and_limits = {s.slot: (s.lane, 0 if self._is_too_late(s) else limits[s.slot]) for s, _ in batch.decoding}
        return self._planner.plan(lanes_and_limits, len(batch.decoding))

    def _is_verification_expensive(self, requests: int) -> bool:
        return self._planner is not None and self._planner.is_verification_expensive(requests)

    def _depth_limit(self, sequence: Sequence) -> int:
        """Return the most drafts that the drafter, the worker and the request's budgets allow."""
        if sequence.drafts_in_round:
            # Each draft needs a mask of the grammar, which would hold up all requests if that is slow.
            grammar = None if sequence.edits is None else sequence.edits.grammar
            if grammar is not None and grammar.costly:
                return 0
            return min(self.max_depth, self._max_step_depth, sequence.depth_limit())
        if sequence.lease is None or self._client is None:
            return 0
        worker_limit = self._client.depth_limit(sequence.lease)
        return max(0, min(self.max_depth, self._max_step_depth, worker_limit, sequence.depth_limit()))

    def _is_too_late(self, sequence: Sequence) -> bool:
        """Return whether a request that no worker has seen is too near its end to be worth the worker's prefill."""
        if self._client is None or sequence.lease is None or not self._client.is_held_back(sequence.lease):
            return False
        return sequence.depth_limit() < self.max_depth < sequence.counters.target_only_steps

    def _explain_no_drafts(self, sequence: Sequence, limit: int) -> str:
        """Return the metric label that says why a request gets neither lookup drafts nor a worker's drafts."""
        if limit:
            return "adaptive_depth"
        if sequence.drafts_in_round:
            return "budget"
        if sequence.lease is None or self._link is None:
            return "speculation_off" if sequence.lookup is None else "no_copy"
        return "budget" if self._link.up else "worker_down"


def _list_grammar_drafts(batch: ForwardBatch, max_depth: int) -> dict[int, Proposal]:
    """Return the grammar drafts by slot. Like lookup drafts they need no worker and no sampling, and count as such."""
    return {
        sequence.slot: Proposal(drafts, OneHotRows(drafts), from_lookup=True)
        for sequence, _ in batch.decoding
        if (drafts := sequence.grammar_draft[:max_depth])
    }


def _add_pending_proposals(batch: ForwardBatch, depths: dict[int, int]) -> list[tuple[Sequence, Proposal | None]]:
    """Return the decoding requests, of which those without a proposal get one of the planned depth to be drawn."""
    return [
        (sequence, Proposal([0] * depth, (), is_pending=True))
        if proposal is None and (depth := depths[sequence.slot])
        else (sequence, proposal)
        for sequence, proposal in batch.decoding
    ]
