"""Decides about a request that the router offers because it has found no free slot for it.

The request has passed all checks by then. See `dspark_spark.requests.load_protocol`.

- **A new request** is handed back, and waits in the router's queue.
- **A request with a priority other than 0** stays, since only the engine can preempt and order by priority. A later
  turn with a low priority may first move to a slot that is free elsewhere.
- **A conversation's later turn** waits here for a slot. It is handed back once it has waited as long as its prompt
  takes to compute, and another replica has a free slot. Nobody knows when a slot will be free, and by this rule the
  turn loses at most twice the time that the better choice would have cost. It lets those go first that were in the
  router's queue before it, and moved streams. While the router has a queue, no slot is ever free. The turn is then
  handed back if its line here stands still for that time, and younger requests keep getting slots elsewhere.
- **A request from the router's queue** that finds no slot after all joins the same line. It is handed back as soon as
  another replica has a free slot.
- **A resent request** waits here at the front, until the router must have noticed that the failed replica is down.
  Before that, the queue would send it right back to that replica, which seems to have only free slots.
- **A stream** waits outside the engine only while the relay keeps its connection alive, for which that first gets the
  stream's headers. Without the relay it stays, and a later turn is held only briefly.

A waiting request is handed back at once when its router withdraws this replica in favour of others. It enters the
engine's queue if its router has only fallen silent, or this replica's port has closed, since all may be stopping.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark_spark.engine.api import GenerateRequest
from dspark_spark.http.generation import Generation
from dspark_spark.http.journal import find_journal
from dspark_spark.http.slot_ledger import ROUTER_SILENCE_S, Claim, SlotLedger
from dspark_spark.http.stream import stream_head
from dspark_spark.requests import load_protocol
from dspark_spark.requests.errors import ApiError
from dspark_spark.requests.load_protocol import OfferKind, RouterState

RESEND_HOLD_S = 1.5
"""The router's health checks take a dead replica out within this time."""
SILENT_HOLD_S = 2.0
"""How long a stream may be held if no relay keeps its connection alive."""
DEQUEUED_HOLD_S = 50.0
"""How long a stream may be held after the router's queue. With `MAX_WAIT_S`, that stays below five minutes."""
_NEXT_STATE_S = 1.0
"""A router's state arrives at least once within this time."""
_FRESH_STATE_S = 0.1
"""How long a router's free slots may be counted on."""
_HOLD_POLL_S = 0.25
"""Nearly all that a held request waits for is announced. Many of them must not take the engine's time by polling."""
_SCOPE_KEY = "dspark.routed_request"


@dataclass(slots=True)
class Offer:
    """What the router says about a request that it offers."""

    kind: OfferKind
    router: RouterState
    caller_requests: int
    head: bytes | None = None
    """The value of `HEAD_HEADER`, which only the relay sends."""
    open_requests: int = 0
    """The value of `OPEN_HEADER`."""
    is_declined: bool = False
    """Whether this replica has had no room for it, so that it will come again."""

    def count_callers_waiting(self, running_here: int) -> int:
        """Return how many of the caller's requests would wait at this replica, if the router had no queue."""
        return max(0, min(self.router.share_of(self.caller_requests) - running_here, self.requests_without_slot))

    @property
    def requests_without_slot(self) -> int:
        """The earlier requests that the router has given no slot. In a burst, most have not reached its queue yet."""
        running_in_slots = self.router.in_slots - self.router.waiting
        return max(self.router.waiting, self.open_requests - running_in_slots)

    @property
    def requests_per_replica(self) -> int:
        """The number of requests that each replica would hold, if the router had no queue."""
        return self.router.share_of(self.open_requests)


@dataclass(frozen=True, slots=True)
class _RoutedRequest:
    ledger: SlotLedger
    claim: Claim
    offer: Offer | None


class LoadIntake:
    """Middleware that reads the router's headers, and keeps a claim in the `ledger` for each POST."""

    def __init__(self, app: ASGIApp, ledger: SlotLedger) -> None:
        self._app = app
        self._ledger = ledger

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers: dict[bytes, bytes] = dict(scope.get("headers", ()))
        offer = None
        if header := headers.get(load_protocol.ROUTER_HEADER):
            state = RouterState.parse(header)
            self._ledger.record_state(state)
            offer = _read_offer(headers, state)
        elif header := headers.get(load_protocol.DEQUEUED_HEADER):
            sender = RouterState(header[:32].decode("latin-1"))  # without numbers, since it has passed the limits
            offer = Offer(OfferKind.DEQUEUED, sender, 0, headers.get(load_protocol.HEAD_HEADER))
        elif header := headers.get(load_protocol.WITHDRAWN_HEADER):
            self._ledger.record_withdrawal(header[:32].decode("latin-1"))
        if scope.get("method") != "POST":
            await self._app(scope, receive, send)
            return
        router_id = headers.get(load_protocol.SLOT_HEADER, b"")[:32].decode("latin-1") or None
        with self._ledger.open_claim(router_id) as claim:
            scope[_SCOPE_KEY] = _RoutedRequest(self._ledger, claim, offer)
            await self._app(scope, receive, send)


def _read_offer(headers: dict[bytes, bytes], state: RouterState) -> Offer | None:
    try:
        kind = OfferKind(headers.get(load_protocol.OFFER_HEADER, b"").decode("latin-1"))
    except ValueError:
        return None
    caller_requests = load_protocol.parse_count(headers.get(load_protocol.CALLER_HEADER, b"").decode("latin-1"))
    open_requests = load_protocol.parse_count(headers.get(load_protocol.OPEN_HEADER, b"").decode("latin-1"))
    return Offer(kind, state, caller_requests, headers.get(load_protocol.HEAD_HEADER), open_requests)


def find_offer(scope: Scope) -> Offer | None:
    routed: _RoutedRequest | None = scope.get(_SCOPE_KEY)
    return routed.offer if routed else None


def record_start(scope: Scope, generation: Generation) -> None:
    """Tell the ledger that a request has entered the engine."""
    routed: _RoutedRequest | None = scope.get(_SCOPE_KEY)
    if routed is not None:
        routed.ledger.start(routed.claim, generation)


async def settle_offer(
    request: Request, requests: Sequence[GenerateRequest], stream_headers: dict[str, str] | None
) -> Response | None:
    """Return None when a request may enter the engine, or else the answer that names a stream's headers.

    `stream_headers` is None unless it is a stream. Raises ApiError to hand it back.
    """
    routed: _RoutedRequest | None = request.scope.get(_SCOPE_KEY)
    if routed is None or routed.offer is None:
        return None
    ledger = routed.ledger
    offer = routed.offer
    journal = find_journal(request.scope)
    is_moved = journal is not None and journal.is_resumed
    prompt_tokens = len(requests[0].prompt_ids)
    max_hold_s = math.inf
    if priority := requests[0].priority:
        if priority < 0 or offer.kind != OfferKind.LATER_TURN or not offer.router.free_slots:
            return None
        max_hold_s = ledger.estimate_prefill_s(prompt_tokens) + _NEXT_STATE_S
    if stream_headers is not None and not is_moved:
        if offer.head == load_protocol.HEAD_WANTED:
            offer.is_declined = True
            return stream_head(load_protocol.HEAD_STATUS, stream_headers)
        if offer.head is None and offer.kind != OfferKind.LATER_TURN:
            return None
        max_hold_s = min(max_hold_s, _limit_stream_hold_s(offer))
    if offer.kind != OfferKind.NEW and await wait_for_slot(ledger, routed.claim, offer, prompt_tokens, max_hold_s):
        return None
    offer.is_declined = True
    raise ApiError(load_protocol.HAND_BACK_STATUS, "no slot is free; queue the request", code="no_free_slot")


def _limit_stream_hold_s(offer: Offer) -> float:
    """Return how long a stream may wait in front of the engine, where it gets no heartbeat events."""
    if offer.head is None:
        return SILENT_HOLD_S
    return DEQUEUED_HOLD_S if offer.kind == OfferKind.DEQUEUED else load_protocol.MAX_WAIT_S


@dataclass(frozen=True, slots=True)
class _Standstill:
    """The moment at which a held turn has last come closer to a slot."""

    slots_ahead: int
    since_s: float
    served: int
    """The router's `served` then."""

    def is_overtaken(self, state: RouterState, now_s: float, patience_s: float) -> bool:
        """Return whether the router's queue has kept moving for longer than `patience_s` since.

        Even a full replica takes one request from the queue, so only more than that shows that slots become free.
        """
        return now_s - self.since_s >= patience_s and state.served - self.served > state.replicas


async def wait_for_slot(
    ledger: SlotLedger, claim: Claim, offer: Offer, prompt_tokens: int, max_hold_s: float = math.inf
) -> bool:
    """Hold a request that is not new. Return True if it should run here, and False to hand it back.

    After `max_hold_s`, it enters the engine's queue without a free slot.
    """
    router = ledger.find_router(offer.router.id)
    is_resend = offer.kind == OfferKind.RESEND
    is_turn = offer.kind == OfferKind.LATER_TURN
    patience_s = 0.0
    if is_resend:
        patience_s = RESEND_HOLD_S
    elif is_turn:
        patience_s = ledger.estimate_prefill_s(prompt_tokens)
    may_leave_at_s = ledger.clock() + patience_s
    must_enter_at_s = ledger.clock() + max_hold_s
    standstill = None
    claim.is_held = True
    claim.is_running = False
    while True:
        state = router.state
        now_s = ledger.clock()
        if not claim.is_next and not (is_turn and _has_others_first(offer, state)):
            ledger.reserve_slot(claim, is_urgent=is_resend)
        slots_ahead = ledger.count_slots_ahead(claim) if claim.is_next else ledger.slots
        has_slot = slots_ahead < ledger.slots
        # The notice also covers requests that are still being checked. It expires, since the replica may be used again.
        is_withdrawn = now_s - router.withdrawn_at_s < ROUTER_SILENCE_S
        if is_withdrawn and not has_slot and not is_resend:  # a resend leaves in its own time
            return False
        silence_s = now_s - router.heard_at_s
        is_cut_off = silence_s > ROUTER_SILENCE_S or (ledger.is_port_closed and not is_resend)
        if has_slot or is_cut_off or now_s >= must_enter_at_s:
            claim.is_running = True
            return True

        if is_turn and claim.is_next and (standstill is None or slots_ahead < standstill.slots_ahead):
            standstill = _Standstill(slots_ahead, now_s, state.served)
        can_take_back = silence_s < _FRESH_STATE_S and not state.released
        if now_s >= may_leave_at_s and (is_resend or (can_take_back and state.free_slots > 0)):
            router.state = replace(state, free_slots=max(0, state.free_slots - 1))  # no other may count on that slot
            return False
        if can_take_back and standstill is not None and standstill.is_overtaken(state, now_s, patience_s):
            return False
        remaining_s = may_leave_at_s - now_s
        await ledger.wait_for_change(remaining_s if 0 < remaining_s < _HOLD_POLL_S else _HOLD_POLL_S)


def _has_others_first(offer: Offer, state: RouterState) -> bool:
    """Return whether the router's queue has requests that a later turn must let go first."""
    if not state.waiting or state.free_slots > 0:
        return False
    return state.served < offer.router.entered or state.moved > state.moved_running
