"""Decides about a request that the router offers because it has found no free slot for it.

The request has passed all checks by then. See `dspark_spark.requests.load_protocol`.

- **A new request** is handed back, and waits in the router's queue.
- **A request with a priority other than 0** stays, since only the engine can preempt and order by priority.
- **A conversation's later turn** waits here for a slot. It is handed back once it has waited as long as its prompt
  takes to compute, and another replica has a free slot. Nobody knows when a slot will be free, and by this rule the
  turn loses at most twice the time that the better choice would have cost. It lets those go first that were in the
  router's queue before it, and moved streams.
- **A resent request** waits here at the front, until the router must have noticed that the failed replica is down.
  Before that, the queue would send it right back to that replica, which seems to have only free slots.
- **A stream** waits outside the engine only while the relay keeps its connection alive, for which that first gets the
  stream's headers. Without the relay it stays, and a later turn is held only briefly.

A waiting request whose router has fallen silent enters the engine's queue, since that router may be stopping.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from dspark_spark.engine.api import GenerateRequest
from dspark_spark.http.disconnect import until_disconnect
from dspark_spark.http.generation import Generation
from dspark_spark.http.journal import find_journal
from dspark_spark.http.slot_ledger import ROUTER_SILENCE_S, Claim, SlotLedger
from dspark_spark.http.stream import stream_head
from dspark_spark.requests import load_protocol
from dspark_spark.requests.errors import ApiError, unavailable
from dspark_spark.requests.load_protocol import OfferKind, RouterState

RESEND_HOLD_S = 1.5
"""The router's health checks take a dead replica out within this time."""
SILENT_HOLD_S = 2.0
"""How long a stream may be held if no relay keeps its connection alive."""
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
    is_declined: bool = False
    """Whether this replica has had no room for it, so that it will come again."""

    def count_callers_waiting(self, running_here: int) -> int:
        """Return how many of the caller's requests would wait at this replica, if the router had no queue."""
        return max(0, min(self.router.share_of(self.caller_requests) - running_here, self.router.waiting))

    @property
    def requests_per_replica(self) -> int:
        """The number of requests that each replica would hold, if the router had no queue."""
        return self.router.share_of(self.router.in_slots + self.router.outside_slots)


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
    return Offer(kind, state, caller_requests, headers.get(load_protocol.HEAD_HEADER))


def find_offer(scope: Scope) -> Offer | None:
    routed: _RoutedRequest | None = scope.get(_SCOPE_KEY)
    return routed.offer if routed else None


def record_start(scope: Scope, generation: Generation) -> None:
    """Tell the ledger that a request has entered the engine."""
    routed: _RoutedRequest | None = scope.get(_SCOPE_KEY)
    if routed is not None:
        routed.ledger.start(routed.claim, generation)


async def settle_offer(
    request: Request, requests: Sequence[GenerateRequest], retry_after_s: int, stream_headers: dict[str, str] | None
) -> Response | None:
    """Return None when a request may enter the engine, or else the answer that names a stream's headers.

    `stream_headers` is None unless it is a stream. Raises ApiError to refuse it or hand it back, or ClientGoneError.
    """
    routed: _RoutedRequest | None = request.scope.get(_SCOPE_KEY)
    if routed is None or routed.offer is None:
        return None
    ledger = routed.ledger
    offer = routed.offer
    journal = find_journal(request.scope)
    is_moved = journal is not None and journal.is_resumed
    if not is_moved:  # a moved stream has had its place already
        waiting = offer.router.share_of(offer.router.waiting) + ledger.count_held()
        if ledger.count_running_slots() + waiting >= ledger.slots + ledger.queue_limit:
            offer.is_declined = True
            raise unavailable("the server is busy; try again later", "engine_busy", retry_after_s)
    if requests[0].priority != 0:
        return None
    max_hold_s = math.inf
    if stream_headers is not None and not is_moved:
        if offer.head == load_protocol.HEAD_WANTED:
            offer.is_declined = True
            return stream_head(load_protocol.HEAD_STATUS, stream_headers)
        if offer.head is None and offer.kind != OfferKind.LATER_TURN:
            return None
        max_hold_s = SILENT_HOLD_S if offer.head is None else load_protocol.MAX_WAIT_S
    if offer.kind != OfferKind.NEW:
        holding = wait_for_slot(ledger, routed.claim, offer, len(requests[0].prompt_ids), max_hold_s)
        if await until_disconnect(request.receive, holding):
            return None
    offer.is_declined = True
    raise ApiError(load_protocol.HAND_BACK_STATUS, "no slot is free; queue the request", code="no_free_slot")


async def wait_for_slot(
    ledger: SlotLedger, claim: Claim, offer: Offer, prompt_tokens: int, max_hold_s: float = math.inf
) -> bool:
    """Hold a later turn or a resent request. Return True if it should run here, and False to hand it back.

    After `max_hold_s`, it enters the engine's queue without a free slot.
    """
    must_enter_at_s = ledger.clock() + max_hold_s
    router = ledger.find_router(offer.router.id)
    is_resend = offer.kind == OfferKind.RESEND
    may_leave_at_s = ledger.clock() + (RESEND_HOLD_S if is_resend else ledger.estimate_prefill_s(prompt_tokens))
    its_turn_at_count = router.request_count + offer.router.share_of(offer.router.waiting)
    claim.is_held = True
    if is_resend:
        ledger.claims.remove(claim)
        ledger.claims.insert(0, claim)
    while True:
        state = router.state
        has_others_first = router.request_count < its_turn_at_count or state.moved > state.moved_running
        is_next = is_resend or not has_others_first or not state.waiting or state.free_slots > 0
        if is_next != claim.is_next:
            claim.is_next = is_next
            ledger.announce_change()

        now_s = ledger.clock()
        silence_s = now_s - router.heard_at_s
        if _has_free_slot(ledger, claim) or silence_s > ROUTER_SILENCE_S or now_s >= must_enter_at_s:
            claim.is_running = True
            return True
        has_slot_elsewhere = state.free_slots > 0 and silence_s < _FRESH_STATE_S
        if now_s >= may_leave_at_s and (is_resend or has_slot_elsewhere):
            return False
        remaining_s = may_leave_at_s - now_s
        await ledger.wait_for_change(remaining_s if 0 < remaining_s < _HOLD_POLL_S else _HOLD_POLL_S)


def _has_free_slot(ledger: SlotLedger, claim: Claim) -> bool:
    """Return whether a slot is free for a held request, after those that were held before it."""
    if not claim.is_next:
        return False
    free_slots = ledger.slots - ledger.count_running_slots()
    if free_slots <= 0:
        return False
    earlier = ledger.claims[: ledger.claims.index(claim)]
    held_before = sum(1 for other in earlier if other.is_next and not other.is_running)
    return held_before < free_slots
