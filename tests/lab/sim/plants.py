"""Bugs to plant in the production classes, so that simulator and model checker can show that they find them.

Each plant takes one rule away for as long as its context lasts. Where several rules guard one thing, a plant takes the
first one: the simulator must see that something passed which was to be refused, not wait for the damage.
"""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import replace
from dataclasses import dataclass
from typing import Any

import numpy as np

import dspark_proto.connection_state as state_module
import dspark_proto.frame as frame_module
import dspark_proto.replies as replies_module
import dspark_proto.slots as slots_module
from dspark.errors import GroupBrokenError
from dspark.models.rollback import RollbackTracker, StateAdvance
from dspark.models.segments import Segment
from dspark.parallel.connection import RankConnection
from dspark.parallel.group import RankGroup
from dspark.parallel.heartbeats import Heartbeats
from dspark.sampling.audit import AuditPlan
from dspark.sampling.philox import Keys
from dspark.sampling.row import MASS, ProposalRow
from dspark_proto import Key, Lease, SlotState, StepItem, body_checksum, crc32c
from dspark_proto.drafter import credit as drafter_credit
from dspark_proto.drafter import rounds as drafter_rounds
from dspark_proto.drafter import slot_table as drafter_slots
from dspark_proto.limits import PREFIX_BYTES
from dspark_proto.staging import LeaseState, Staging
from dspark_proto.verifier import rounds as verifier_rounds
from dspark_proto.verifier.leases import ReceiveLeases
from dspark_proto.verifier.slot_table import VerifierSlotTable
from dspark_spark.drafting.draft_link import DraftLink
from dspark_spark.drafting.draft_pool import DraftPool
from dspark_spark.drafting.proposals import Proposal
from dspark_spark.drafting.reply_reader import ReplyReader
from dspark_spark.drafting.tap_store import TapStore
from dspark_spark.drafting.token_contexts import TokenContexts
from dspark_spark.engine.api import Delta
from dspark_spark.engine.cache.index import CachedText
from dspark_spark.engine.cache.pool import KVPool
from dspark_spark.engine.cache.prefix_cache import PrefixCache
from dspark_spark.engine.cache.transfers import Location, TransferQueue
from dspark_spark.engine.commit import Committer
from dspark_spark.engine.draft_rounds import DraftRounds
from dspark_spark.engine.pacing.account import DraftAccount
from dspark_spark.engine.prompt_lookup import choice
from dspark_spark.engine.prompt_lookup.proposer import PredictionCursor
from dspark_spark.engine.request_lifecycle import RequestLifecycle
from dspark_spark.engine.sequence import Sequence
from dspark_spark.ranks.named_caches import NamedCaches
from dspark_spark.ranks.plans import CopyRows
from dspark_spark.ranks.rank import TensorParallelRank
from dspark_spark.stages import follower, messages, micro_batches
from dspark_spark.stages.relay import StageRelay

Change = tuple[Any, str, Any]
"""An owner, the name of one of its attributes or keys, and the value it has while the bug is planted."""


@dataclass(frozen=True, slots=True)
class Plant:
    """One bug. `changes` are made when it is planted and undone afterwards."""

    summary: str
    changes: Callable[[], list[Change]]


@contextmanager
def planted(name: str) -> Iterator[None]:
    """The bug is in the production classes while the context lasts. Raises KeyError for an unknown name."""
    with ExitStack() as undo:
        for owner, attribute, value in PLANTS[RENAMED.get(name, name)].changes():
            if isinstance(owner, dict):
                undo.callback(owner.__setitem__, attribute, owner[attribute])
                owner[attribute] = value
            else:
                undo.callback(setattr, owner, attribute, owner.__dict__[attribute])
                setattr(owner, attribute, value)
        yield


def _nothing(*_arguments: object) -> None:
    """Do nothing, in place of a check."""


# Replies


def _any_key(field: str) -> list[Change]:
    """The prefix's generation or round is whatever the slot has."""
    admit = verifier_rounds.VerifierRounds._admit

    def lax(self: verifier_rounds.VerifierRounds, prefix: Any) -> Any:
        if self._shared.negotiated is None or prefix.slot >= self._shared.negotiated.max_slots:
            return admit(self, prefix)
        slot = self._table[prefix.slot]
        return admit(self, replace(prefix, **{field: max(0, getattr(slot, field))}))

    return [(verifier_rounds.VerifierRounds, "_admit", lax)]


def _any_owner(field: str) -> list[Change]:
    """A reply's session or epoch is not looked at."""
    check = verifier_rounds.VerifierRounds._check_reply_owner

    def lax(self: verifier_rounds.VerifierRounds, slot: Any, session: int, epoch: int) -> None:
        if field == "epoch" and self._shared.negotiated is not None:
            epoch = self._shared.negotiated.peer_epoch
        check(self, slot, slot.session if field == "session" else session, epoch)

    return [(verifier_rounds.VerifierRounds, "_check_reply_owner", lax)]


def _any_digest() -> list[Change]:
    check = replies_module._check_completion

    def lax(slot: Any, completion: Any, layout: Any) -> None:
        item = slot.item
        same = replace(
            completion,
            anchor_position=item.anchor_position,
            context_version=item.context_version,
            prefix_digest=item.prefix_digest,
        )
        check(slot, same, layout)

    return [(replies_module, "_check_completion", lax)]


def _any_body() -> list[Change]:
    def lax(descriptor: Any, padded: memoryview) -> memoryview:
        return padded[: descriptor.body_bytes]

    return [(frame_module, "check_body", lax), (replies_module, "check_body", lax)]


def _any_reply_checksum() -> list[Change]:
    finish = replies_module.finish_reply

    def lax(slot: Any, completion: Any, terms: Any) -> Any:
        right = body_checksum(terms.checksum, slot.lease.block)
        return finish(slot, replace(completion, reply_checksum=right), terms)

    return [(verifier_rounds, "finish_reply", lax)]


def _any_control() -> list[Change]:
    decode = frame_module.decode_control

    def lax(prefix: Any, view: memoryview, absent_bytes: int) -> Any:
        right = crc32c(view[PREFIX_BYTES : PREFIX_BYTES + prefix.control_bytes])
        return decode(replace(prefix, control_crc=right), view, absent_bytes)

    return [(state_module, "decode_control", lax)]


# Keys


def _repeated_step() -> list[Change]:
    take_item = drafter_rounds.DrafterRounds._take_item

    def redraw(self: drafter_rounds.DrafterRounds, item: StepItem, *more: Any) -> Any:
        slot = self._table.get(item.slot)
        if slot.item is not None and item.round == slot.round and slot.state is not SlotState.DORMANT:
            slot.state = SlotState.READY
            slot.round = item.round - 1
            slot.context_end = item.tap_first
            slot.known_tokens = ()  # else the digest check, which has moved on, would refuse the STEP
        return take_item(self, item, *more)

    return [(drafter_rounds.DrafterRounds, "_take_item", redraw)]


def _same_round() -> list[Change]:
    ask = DraftRounds.ask

    def stay(self: DraftRounds, planned: Any, *more: Any) -> Any:
        for sequence, _ in planned.batch.decoding:
            if sequence.last_accepted is None:
                sequence.round -= 1
        return ask(self, planned, *more)

    return [(DraftRounds, "ask", stay)]


def _no_round_in_key() -> list[Change]:
    return [(Sequence, "keys", lambda self: Keys(self.seed, generation=0, round=0))]


# Staging and leases


def _early_reuse() -> list[Change]:
    def drop(self: ReceiveLeases, slot: Any) -> None:
        lease = slot.lease
        slot.lease = None
        if lease is not None and lease.state is LeaseState.LEASED:
            lease.abandon()

    return [(ReceiveLeases, "drop", drop)]


def _shared_block() -> list[Change]:
    take = Staging.take

    def share(self: Staging, key: Key, layout: Any) -> Lease:
        for lease in self.leases:
            if lease.state is LeaseState.FILLED and lease.key != key:
                lease._clear()
                lease.state = LeaseState.FREE
        return take(self, key, layout)

    return [(Staging, "take", share)]


def _late_generation() -> list[Change]:
    def kill(self: VerifierSlotTable, slot: Any) -> None:
        slot.move("fail", "slot")
        slot.begin(slot.generation, 0)
        self._leases.drop(slot)

    return [(VerifierSlotTable, "kill_generation", kill)]


def _leak_at_close() -> list[Change]:
    def keep(_self: Any, _slot: Any, _prefix: Any, _message: Any) -> list[Any]:
        return []

    return [(drafter_slots.DrafterSlotTable, "on_close", keep)]


def _unsent_close() -> list[Change]:
    def release(self: DraftLink, lease: Any) -> None:
        self._slots.leases.pop(lease.slot, None)
        self._rounds.forget(lease.slot)
        self._slots._vacate(lease)

    return [(DraftLink, "release", release)]


def _gap() -> list[Change]:
    def follow(slot: Any, first_position: int) -> None:
        slot.context_end = first_position

    check = slots_module.check_step

    def lax(slot: Any, item: Any, terms: Any) -> None:
        slot.context_end = item.tap_first
        check(slot, item, terms)

    return [
        (drafter_credit, "check_context", follow),
        (drafter_rounds, "check_step", lax),
        (drafter_rounds.DrafterRounds, "_check_digest", staticmethod(_nothing)),
    ]


# Auditing


def _no_audit() -> list[Change]:
    return [(AuditPlan, "wants_next", lambda self: False)]


def _no_quarantine() -> list[Change]:
    def shrug(self: DraftLink, lease: Any, reason: str, cause: str = "invalid_row") -> None:
        self.counts.discards[cause] += 1

    return [(DraftLink, "invalid", shrug)]


# The engine


def _rejected_taps() -> list[Change]:
    commit = Committer.commit_outcome

    def from_the_end(self: Committer, outcome: Any) -> None:
        if outcome.taps is not None:
            outcome.taps = outcome.taps[-1 - outcome.accepted :]
        commit(self, outcome)

    return [(Committer, "commit_outcome", from_the_end)]


def _waiting_stays() -> list[Change]:
    cancel = RequestLifecycle.cancel

    def running_only(self: RequestLifecycle, request_id: str, end: Delta) -> None:
        if request_id in self.scheduler.running:
            cancel(self, request_id, end)

    return [(RequestLifecycle, "cancel", running_only)]


# Adaptive depth


def _cut_front() -> list[Change]:
    def last(self: Proposal, depth: int) -> Proposal:
        first = len(self.tokens) - depth
        return Proposal(self.tokens[first:], self.rows[first:], self.confidences[first:])

    return [(Proposal, "cut", last)]


def _endless_pause() -> list[Change]:
    return [(DraftAccount, "count_paused_step", lambda self: False)]


def _hasty_choice() -> list[Change]:
    vacate = DraftPool._unassign_leases

    def at_once(self: DraftPool, now: int) -> None:
        for seat in self._assignments.values():
            if seat.worker is not None and self._find_move_cause(seat, seat.worker, now) == "chosen":
                seat.worker.link.release(seat.lease)
                seat.worker = None
                seat.cause = "chosen"
        vacate(self, now)

    return [(DraftPool, "_unassign_leases", at_once)]


# Sources without taps


def _kept_fillers() -> list[Change]:
    read = ReplyReader.read

    def whole(self: ReplyReader, *arguments: Any) -> Any:
        self._fillers = False
        return read(self, *arguments)

    return [(ReplyReader, "read", whole)]


def _one_scope() -> list[Change]:
    begin = TokenContexts.begin
    return [(TokenContexts, "begin", lambda self, lease, computed, _salt: begin(self, lease, computed, None))]


def _unsure_copy() -> list[Change]:
    def halves(token: int) -> ProposalRow:
        return ProposalRow(np.array(sorted((token, token ^ 1)), np.int32), np.array([MASS // 2] * 2))

    return [(choice, "OneHotRows", lambda tokens: list(map(halves, tokens)))]


def _foreign_prediction() -> list[Change]:
    make = PredictionCursor.__init__
    first = []

    def shared(self: PredictionCursor, predicted: Any, text: list[int], prompt_length: int) -> None:
        first.append(predicted)
        make(self, first[0], text, prompt_length)

    return [(PredictionCursor, "__init__", shared)]


def _free_copy() -> list[Change]:
    ask = DraftRounds.ask

    def stay(self: DraftRounds, planned: Any, *more: Any) -> Any:
        round_ = ask(self, planned, *more)
        for sequence, lookup_draft in planned.batch.decoding:
            if lookup_draft is not None and sequence.lease is not None:
                sequence.round -= 1
        return round_

    return [(DraftRounds, "ask", stay)]


# The prefix cache


def _long_hit() -> list[Change]:
    allocate = PrefixCache.allocate

    def one_more(self: PrefixCache, sequence: Sequence) -> None:
        allocate(self, sequence)
        if 0 < sequence.computed < len(sequence.tokens) - 1:
            sequence.computed += 1

    return [(PrefixCache, "allocate", one_more)]


def _any_salt() -> list[Change]:
    find = TapStore.find

    def any_taps(self: TapStore, key: Any) -> int | None:
        return next((find(self, other) for other in self._by_key if other[1] == key[1]), None)  # type: ignore[index]

    return [(CachedText, "_hash_salt", lambda self: b""), (TapStore, "find", any_taps)]


def _unrestored_rows() -> list[Change]:
    add = TransferQueue.add_kv

    def not_from_memory(self: TransferQueue, source: Location, *others: Any) -> None:
        if isinstance(source, int):
            add(self, source, *others)

    return [(TransferQueue, "add_kv", not_from_memory)]


def _unawaited_transfers() -> list[Change]:
    return [(TransferQueue, "is_blocked", lambda *_: False)]


def _overdrawn_pool() -> list[Change]:
    return [(KVPool, "can_grow", lambda *_: True), (KVPool, "shortfall", lambda *_: 0)]


def _unnoticed_loss() -> list[Change]:
    fail = TransferQueue._fail

    def silently(self: TransferQueue, *others: Any) -> set[Location]:
        return {place for place in fail(self, *others) if not isinstance(place, int)}

    return [(TransferQueue, "_fail", silently)]


def _unheld_taps() -> list[Change]:
    def count_only(self: TapStore, block: int) -> None:
        self._holders[block] += 1
        if block in self._evictable:
            self._evict()

    return [(TapStore, "hold", count_only)]


# A recurrent state


def _no_rollback() -> list[Change]:
    def take_all(self: RollbackTracker, segments: Any) -> list[StateAdvance]:
        return [StateAdvance(one.start, one.start + len(one.tokens)) for one in segments]

    return [(RollbackTracker, "plan", take_all), (RollbackTracker, "allows", lambda *_: True)]


def _stateless_hit() -> list[Change]:
    return [(TransferQueue, "add_state", lambda *_: None)]


# Ranks


def _uncopied_rows() -> list[Change]:
    change = NamedCaches.change_cache

    def on_rank_0(self: NamedCaches, plan: Any) -> None:
        if not (isinstance(self, TensorParallelRank) and self.group.rank and isinstance(plan, CopyRows)):
            change(self, plan)

    return [(NamedCaches, "change_cache", on_rank_0)]


def _any_step() -> list[Change]:
    write = RankConnection._write
    read = RankConnection._read_header
    return [
        (RankConnection, "_write", lambda self, kind, _step, body: write(self, kind, 0, body)),
        (RankConnection, "_read_header", lambda self, kind, _step: read(self, kind, 0)),
    ]


def _unheard_beats() -> list[Change]:
    read = Heartbeats._read

    def forgetful(self: Heartbeats, connection: RankConnection, line: bytearray) -> None:
        heard = dict(self._heard)
        read(self, connection, line)
        self._heard = heard

    return [(Heartbeats, "_read", forgetful)]


def _ignored_loss() -> list[Change]:
    def carry_on(self: RankGroup, _connection: RankConnection, transfer: Any, what: Any) -> Any:
        try:
            return transfer(what, self.step)
        except OSError:
            if self.rank:
                self._break(0, "is lost")
            if transfer.__name__ == "receive_array":
                what[:] = bytes(len(what))  # whatever lay there would differ from run to run
            return None

    return [(RankGroup, "_transfer", carry_on), (RankGroup, "check", _nothing)]


# Pipeline stages


def _late_rows() -> list[Change]:
    receive = StageRelay._receive
    last_replies: dict[object, tuple[StageRelay, messages.Rows]] = {}

    def prefer_leftover(self: StageRelay, stage: Any, reply: messages.Reply) -> None:
        if isinstance(reply, messages.Rows):
            key = (self.group.system, stage.rank, len(reply.residual), len(reply.taps))
            last_relay, last_rows = last_replies.get(key, (self, reply))
            last_replies[key] = (self, reply)
            if last_relay is not self:
                reply = last_rows
        receive(self, stage, reply)

    return [(StageRelay, "_receive", prefer_leftover)]


def _wrong_stage_blamed() -> list[Change]:
    find_late_stage = StageRelay._find_late_stage

    def blame_last(self: StageRelay, stalls: Any) -> tuple[int, float] | None:
        late = find_late_stage(self, stalls)
        if late is None:
            return None
        _, limit_s = late
        return self.group.size - 1, limit_s

    return [(StageRelay, "_find_late_stage", blame_last)]


def _lingering_stage() -> list[Change]:
    read = follower._Inbox.read

    def wait_for_ever(self: follower._Inbox) -> Iterator[messages.Request]:
        with suppress(GroupBrokenError):
            yield from read(self)
        self._group.system.flag().wait()

    return [(follower._Inbox, "read", wait_for_ever)]


def _lost_rollback_floor() -> list[Change]:
    split_pass = micro_batches.split_pass

    def forget_floors(*arguments: Any, **options: Any) -> list[list[Segment]]:
        batches = split_pass(*arguments, **options)
        return [[replace(segment, rollback_floor=None) for segment in batch] for batch in batches]

    return [(micro_batches, "split_pass", forget_floors)]


PLANTS: dict[str, Plant] = {
    "no-generation-check": Plant(
        "a reply of another generation is taken for the current one", lambda: _any_key("generation")
    ),
    "no-round-check": Plant("a reply of another round is taken for the awaited one", lambda: _any_key("round")),
    "no-epoch-check": Plant("a reply of another worker process is taken", lambda: _any_owner("epoch")),
    "no-session-check": Plant("a reply to another request is taken", lambda: _any_owner("session")),
    "no-digest-check": Plant("a COMPLETION for another prefix is taken", _any_digest),
    "no-body-checksum": Plant("bodies are not compared with their checksums", _any_body),
    "no-reply-checksum": Plant("a reply is not compared with the checksum of its COMPLETION", _any_reply_checksum),
    "no-control-checksum": Plant("control blocks are not compared with their checksums", _any_control),
    "redraw": Plant("a repeated STEP is drafted again instead of answered from the cache", _repeated_step),
    "same-round": Plant("a step without a proposal does not use up its round", _same_round),
    "no-round-in-key": Plant("random numbers of a request are keyed by position alone", _no_round_in_key),
    "early-reuse": Plant("a dead round's block is free while the transport may still write into it", _early_reuse),
    "shared-block": Plant("a block is leased again while its consumer has not released it", _shared_block),
    "late-generation": Plant("a dead round's block is let go and the generation stays", _late_generation),
    "leak-at-close": Plant("CLOSE leaves the worker's slot open", _leak_at_close),
    "unsent-close": Plant("a request ends and the worker is not told", _unsent_close),
    "context-gap": Plant("a worker goes on although context rows are missing", _gap),
    "no-audit": Plant("draws are not repeated, and a worker lies", _no_audit),
    "no-quarantine": Plant("a worker that was found out goes on", _no_quarantine),
    "rejected-taps": Plant("the engine keeps the taps of rejected drafts", _rejected_taps),
    "waiting-stays": Plant("the engine ignores the cancellation of a request that waits", _waiting_stays),
    "cut-front": Plant("an early stop keeps the last drafts of a proposal, not the first", _cut_front),
    "endless-rest": Plant("speculation that was paused never resumes", _endless_pause),
    "hasty-choice": Plant("a change of the drafter drops the rounds that have not been answered yet", _hasty_choice),
    "kept-fillers": Plant("the fillers after the end of a chain are verified as drafts", _kept_fillers),
    "one-scope": Plant("a worker without taps may share prefixes between cache salts", _one_scope),
    "unsure-copy": Plant("a lookup draft is verified as if it had been drawn from two tokens", _unsure_copy),
    "foreign-prediction": Plant("every request with a prediction drafts from the first one's", _foreign_prediction),
    "free-copy": Plant("a lookup draft that takes a worker's round does not use the round up", _free_copy),
    "long-hit": Plant("a hit in the prefix cache is one token longer than the shared prefix", _long_hit),
    "no-salt-check": Plant("requests of different cache salts share KV entries and taps", _any_salt),
    "unrestored-rows": Plant("a hit in the RAM tier leaves the slot's KV entries as they were", _unrestored_rows),
    "unawaited-moves": Plant("a request runs before the KV transfers of its slot are complete", _unawaited_transfers),
    "overdrawn-pool": Plant("slots never give their memory back to the pool", _overdrawn_pool),
    "unnoticed-loss": Plant("a request goes on from a hit that there was no memory to copy", _unnoticed_loss),
    "unheld-taps": Plant("cached taps are evicted although a request has just taken them", _unheld_taps),
    "no-rollback": Plant("a recurrent state keeps the drafts that were rejected", _no_rollback),
    "stateless-hit": Plant("a cache hit brings its KV entries, but not its recurrent state", _stateless_hit),
    "uncopied-rows": Plant("only rank 0 copies the KV entries of a cached prefix", _uncopied_rows),
    "no-step-check": Plant("a rank takes a plan whatever its step number is", _any_step),
    "unheard-beats": Plant("a heartbeat does not count as a sign of life", _unheard_beats),
    "ignored-loss": Plant("rank 0 goes on computing without a rank that it has lost", _ignored_loss),
    "late-rows": Plant("rank 0 takes rows of an earlier group for a pipeline stage's reply", _late_rows),
    "wrong-stage-blamed": Plant("rank 0 blames the stage before its own, whichever is late", _wrong_stage_blamed),
    "lingering-stage": Plant("a pipeline stage goes on waiting for requests after its group's end", _lingering_stage),
    "lost-rollback-floor": Plant("a micro-batch forgets its segments' rollback floors", _lost_rollback_floor),
}

RENAMED = {
    "abandoned-chunk": "long-hit",
    "half-commit": "uncopied-rows",
    "repeated-decision": "no-step-check",
    "stale-confirmation": "unheard-beats",
    "ignored-veto": "ignored-loss",
}
"""Released names of bugs in code that is gone, and the nearest bug of today's."""
