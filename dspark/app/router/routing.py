"""Writes the rules that choose a request's replica, or let it wait for one.

**By load.** Each replica reports its slots in an agent check, as `dspark_spark.requests.load_protocol` describes. A
request takes a free slot: that of its conversation's replica, or else where the smallest share of the slots is in use.
Without one, it passes the private frontend several more times, since a retry is HAProxy's only way to try one
thing after another:

1. `offer`: a replica checks it. That replica refuses it, runs it, or hands it back.
2. `queue`: it waits in the backend `slots`, for the first free slot of any replica. Moved streams go first, and then
   other resent requests.
3. `overflow`: if that has failed, it goes to a replica with a free slot, or else to the least loaded one.

A replica that is full after all holds the request, and may hand it back again. The last two passes then alternate, and
the request keeps its place in the queue. After `QUEUE_TIMEOUT_S`, it stays with the replica that it reaches next.

A stream's first offer ends at the relay, which gets its headers and sends it again. It then skips the offer, unless it
should wait for one certain replica.

A request that does not fit into the router's buffer cannot be retried. It waits at a replica, unless it is a moved
stream, which needs no check. So does any request if the router lacks the open files for further passes.

**By open requests.** While any replica does not report its slots, as vLLM does not, the router has no
queue. A new conversation then goes to the replica with the fewest open requests. It leaves a replica that has at least
two more than 125 % of the average. By load, that rule holds only for a conversation with several requests at once,
such as a popular few-shot prompt, which would otherwise fill one replica while the others are idle.

**A resend** names the replicas that have failed it in `AVOID_HEADER`. It takes the least loaded of the others, and one
of those named only if no other is up, or after it has waited in the queue.

HAProxy before 2.9 cannot look a server up by a variable, so many of these rules exist once for each seat.
"""

from collections.abc import Iterator, Sequence

from dspark.app.router import errors, limits
from dspark.app.router.conversations import conversation_rules
from dspark.app.router.rules import PLAIN_PATH, only_if, set_variable
from dspark.app.router.seats import BACKEND, SEATS, SLOTS_BACKEND, seat_name, slot_name
from dspark_spark.requests import load_protocol, relay_protocol
from dspark_spark.requests.load_protocol import OfferKind

RELAY_HEADER = relay_protocol.HEADER_PREFIX.decode()
"""Marks the relay's requests. No header that begins like this passes the endpoint, in either direction."""
JOURNAL_HEADER = relay_protocol.JOURNAL_BYTES_HEADER.decode()
SEAT_HEADER = f"{RELAY_HEADER}-seat"
"""Names the replica that gave an answer of the private frontend, by its `seat_name`."""
AVOID_HEADER = f"{RELAY_HEADER}-avoid"
"""Lists the seats that have failed or refused a request which is sent again."""
ATTEMPT_HEADER = f"{RELAY_HEADER}-attempt"
"""A random id that is the same in a request's first attempt and in its resend. It reaches no replica."""
ROUTER_HEADER = load_protocol.ROUTER_HEADER.decode()
_OFFER_HEADER = load_protocol.OFFER_HEADER.decode()
_DEQUEUED_HEADER = load_protocol.DEQUEUED_HEADER.decode()
_WAITING_SINCE_HEADER = f"{RELAY_HEADER}-waiting-since-ms"
"""The router's time when it found no slot for the request. It is the same in all further passes."""
_HEAD_HEADER = load_protocol.HEAD_HEADER.decode()
_CALLER_HEADER = load_protocol.CALLER_HEADER.decode()
_OPEN_HEADER = load_protocol.OPEN_HEADER.decode()
_CHECKED_HEADER = load_protocol.CHECKED_HEADER.decode()
_QUEUED_MS_HEADER = relay_protocol.QUEUED_MS_HEADER.decode()

WAITING_BACKEND = "waiting"
WAITING_STEPS = ("offer", "queue", "overflow")
"""The names of that backend's servers, and of the private frontend's sockets that they lead to."""
QUEUE_TIMEOUT_S = load_protocol.MAX_WAIT_S
"""The longest wait in the queue. It must stay below 524 s, since HAProxy keeps the order of its queue no longer."""
MAX_HAND_BACKS = 10_000
"""Far more than a request can get within `QUEUE_TIMEOUT_S`, since each takes news of a free slot."""
OVERLOAD_PERCENT = 125
OVERLOAD_MARGIN_REQUESTS = 2
"""A replica is overloaded above `OVERLOAD_PERCENT` of the average number of open requests, plus this margin."""

_ID_RANGE = SEATS + 1
_NO_RANK = 1 << 40
_SHARED_ACLS = (
    f"acl is_resumed req.fhdr({JOURNAL_HEADER}) -m found",
    "acl is_by_load var(txn.is_by_load) -m bool",
    "acl has_target var(txn.target_id) -m found",
    "acl avoids var(txn.avoids) -m bool",
)


def describe_router(router_id: str) -> str:
    """Return the format of `ROUTER_HEADER`, which has the fields of `RouterState`."""
    numbers = {
        "replicas": f"nbsrv({BACKEND})",
        "free_slots": f"be_conn_free({SLOTS_BACKEND})",
        "waiting": f"queue({SLOTS_BACKEND})",
        "in_slots": f"be_conn({SLOTS_BACKEND})",
        "moved": "str(moved),table_conn_cur(stages)",
        "moved_running": "str(moved_running),table_conn_cur(stages)",
        "entered": "var(proc.entered)",
        "released": f"be_conn_free({SLOTS_BACKEND}),neg",  # without limits, HAProxy gives -1
    }
    return f'"id={router_id} ' + " ".join(f"{name}=%[{fetch}]" for name, fetch in numbers.items()) + '"'


def private_rules(router_id: str, buffer_bytes: int, max_queued: int) -> Iterator[str]:
    """Yield the rules by which the private frontend routes by load. Any other request goes to `BACKEND` untouched."""
    yield from _SHARED_ACLS
    yield set_variable("is_by_load", "bool(true)", "METH_POST")
    for seat in range(SEATS):
        is_unreported = f"{{ srv_uweight({_slot(seat)}) eq {load_protocol.UNREPORTED_WEIGHT} }}"
        yield set_variable("is_by_load", "bool(false)", f"{{ srv_is_up({_seat(seat)}) }} {is_unreported}")
    yield from only_if("is_by_load", conversation_rules(JOURNAL_HEADER))
    # A moved stream needs this counter in `slots_rules`.
    is_counted = "is_by_load is_first_pass !is_resumed has_conversation"
    yield f"http-request track-sc2 var(txn.conversation) table open_conversations if {is_counted}"
    yield from only_if("is_by_load", _target_rules())

    yield set_variable("held_bytes", "req.body_len")
    yield "acl is_too_large req.hdr_val(content-length),sub(txn.held_bytes) gt 0"
    yield "acl is_chunked req.hdr(transfer-encoding) -m found"
    yield f"acl may_fill_buffer req.body_len gt {buffer_bytes // 2}"
    yield "acl is_partial var(txn.is_partial) -m bool"
    yield set_variable("is_partial", "bool(true)", "is_too_large || is_chunked may_fill_buffer")

    yield from only_if("is_by_load is_offer_pass", _offer_rules(router_id))
    yield from only_if("is_by_load !is_first_pass", _later_pass_rules(router_id))
    # After a replica's refusal, the relay looks for another one by itself.
    has_failed = "is_queue_pass { status 503 }"
    is_relayed = "{ var(txn.is_relayed) -m bool }"
    is_last_try = f"{has_failed} !{is_relayed} || {has_failed} !{{ res.fhdr({SEAT_HEADER}) -m found }}"
    yield f"http-after-response set-status {load_protocol.HAND_BACK_STATUS} if {is_last_try}"
    # With all weights at 0, HAProxy would refuse a request instead of queueing it.
    yield f"acl can_queue nbsrv({SLOTS_BACKEND}) gt 0"
    yield f"use_backend {BACKEND} if !is_by_load || is_offer_pass || is_overflow_pass"
    yield f"use_backend {SLOTS_BACKEND} if has_slot || can_queue is_queue_pass || can_queue is_partial is_resumed"
    yield f"acl has_files be_conn({WAITING_BACKEND}) lt {max_queued}"
    # A router that stops has closed the sockets of the further passes.
    yield f"use_backend {WAITING_BACKEND} if is_first_pass !is_partial has_files !{{ stopping }}"


def waiting_rules() -> Iterator[str]:
    """Yield the rules that choose the first server of `WAITING_BACKEND`."""
    yield from _SHARED_ACLS
    yield f"acl is_checked req.fhdr({_HEAD_HEADER}) -m str {load_protocol.HEAD_KNOWN.decode()}"
    yield f"http-request set-header {_WAITING_SINCE_HEADER} %[date(0,ms)]"
    yield "use-server queue if is_checked !avoids !is_resumed !{ var(txn.stays) -m bool }"
    yield "use-server offer if TRUE"


def arrival_rules(backends: Sequence[str]) -> Iterator[str]:
    """Yield the endpoint's rules that count the earlier open requests in its `backends`, and those of the same caller.

    A caller is a key at an address. A replica's caller is only one of the two, so this count is never too high.
    """
    yield set_variable("caller", "int(0)")
    for header in ("authorization", "x-api-key", "x-forwarded-for"):
        yield set_variable("caller", f"req.fhdr({header}),crc32,xor(txn.caller),crc32")
    yield "http-request track-sc2 var(txn.caller) table callers"
    yield f"http-request set-header {_CALLER_HEADER} %[sc2_conn_cur,add(-1)]"
    yield from limits.count_received_rules(backends)
    yield f"http-request set-header {_OPEN_HEADER} %[var(txn.received)]"


def _target_rules() -> Iterator[str]:
    """Yield the rules that set `txn.target_id` if one replica is preferred, and define the ACL `has_slot`."""
    yield f"acl has_any_slot be_conn_free({SLOTS_BACKEND}) gt 0"
    yield "acl has_slot var(txn.has_slot) -m bool"
    yield from _home_rules()
    yield set_variable("avoids", "bool(true)", f"{{ req.fhdr({AVOID_HEADER}) -m found }}")
    yield "acl stays var(txn.stays) -m bool"
    yield set_variable("stays", "bool(true)", "has_home !avoids !is_resumed !is_overflow_pass")
    yield set_variable("stays", "bool(false)", "is_overloaded { sc2_conn_cur gt 1 }")
    for seat in range(SEATS):
        is_home = f"stays {{ var(txn.home_id) -m int {seat + 1} }}"
        yield set_variable("has_slot", "bool(true)", f"{is_home} {_has_free_slot(seat)}")
    yield set_variable("stays", "bool(false)", "is_queue_pass !has_slot")  # its replica has handed it back
    yield set_variable("target_id", "var(txn.home_id)", "stays")

    yield set_variable("ranks", "bool(true)", "avoids || !stays !has_any_slot || is_overflow_pass")
    yield from _ranking_rules()
    yield "acl seeks_slot var(txn.seeks_slot) -m bool"
    yield set_variable("seeks_slot", "bool(true)", "avoids || is_overflow_pass")
    for seat in range(SEATS):
        is_candidate = f"seeks_slot {_has_free_slot(seat)} {_is_not_avoided(seat)}"
        yield _lower_rank("best_free_rank", f"srv_conn({_slot(seat)})", seat, is_candidate)
    has_free_candidate = f"{{ var(txn.best_free_rank) -m int lt {_NO_RANK} }}"
    yield set_variable("target_id", f"var(txn.best_free_rank),mod({_ID_RANGE})", has_free_candidate)
    yield set_variable("has_slot", "bool(true)", has_free_candidate)
    yield set_variable("has_slot", "bool(true)", "has_any_slot !has_target")
    # A slot that has just been given to a waiting request still looks free.
    yield set_variable("has_slot", "bool(false)", f"is_first_pass {{ queue({SLOTS_BACKEND}) gt 0 }}")


def _offer_rules(router_id: str) -> Iterator[str]:
    yield f"http-request set-header {ROUTER_HEADER} {describe_router(router_id)}"
    yield f"http-request set-header {_OFFER_HEADER} {OfferKind.NEW}"
    yield f"http-request set-header {_OFFER_HEADER} {OfferKind.LATER_TURN} if stays"
    yield f"http-request set-header {_OFFER_HEADER} {OfferKind.RESEND} if avoids || is_resumed"


def _later_pass_rules(router_id: str) -> Iterator[str]:
    """Yield the rules that keep a request's place in the queue, and that let its replica hand it back once more."""
    yield set_variable("since_ms", f"req.fhdr({_WAITING_SINCE_HEADER})")
    yield set_variable("waited_ms", "date(0,ms),sub(txn.since_ms)")
    yield "http-request set-priority-offset var(txn.waited_ms),neg"
    yield f"acl may_wait var(txn.waited_ms) -m int lt {QUEUE_TIMEOUT_S * 1000}"
    yield f"http-request set-header {_DEQUEUED_HEADER} {router_id} if !is_offer_pass may_wait !avoids !is_resumed"
    secret = f"env({relay_protocol.SECRET_VARIABLE})"
    yield f"http-request set-header {_CHECKED_HEADER} %[{secret}] if !is_offer_pass {{ {secret} -m found }}"


def slots_rules(router_id: str) -> Iterator[str]:
    """Yield the rules of `SLOTS_BACKEND`, whose requests have passed `private_rules`."""
    yield from _SHARED_ACLS
    yield f"http-request set-header {load_protocol.SLOT_HEADER.decode()} {router_id}"
    yield "http-request set-var(proc.entered) int(1),add(proc.entered) if { var(proc.entered) -m found }"
    yield "http-request set-var(proc.entered) int(1) if !{ var(proc.entered) -m found }"
    yield f"http-request del-header {_CALLER_HEADER}"
    yield f"http-request del-header {_OPEN_HEADER}"
    yield f"http-request del-header {AVOID_HEADER}"
    yield f"http-response set-header {_QUEUED_MS_HEADER} %Tw if is_relayed"
    yield "http-request set-priority-class int(-1) if avoids"
    yield "http-request set-priority-class int(-2) if is_resumed"
    yield set_variable("is_moved", "bool(true)", "is_resumed")
    yield "http-request track-sc1 str(moved) table stages if is_resumed"
    yield "http-response track-sc2 str(moved_running) table stages if { var(txn.is_moved) -m bool }"
    # A resend waits for one replica only while a replica that it avoids has a free slot, and so would get it.
    yield "acl has_slot var(txn.has_slot) -m bool"
    yield "use-server slot%[var(txn.target_id)] if has_target has_slot || has_target avoids { be_conn_free gt 0 }"
    yield f"stick store-request var(txn.conversation) table {BACKEND} if {{ var(txn.conversation) -m int gt 0 }}"


def replicas_rules() -> Iterator[str]:
    """Yield the rules of `BACKEND`."""
    yield from _SHARED_ACLS
    yield from only_if("!is_by_load", _open_requests_rules())
    yield f"http-request del-header {AVOID_HEADER}"
    for header in (_CALLER_HEADER, _OPEN_HEADER):
        yield f"http-request del-header {header} if !{{ req.fhdr({_OFFER_HEADER}) -m found }}"
    yield from _metrics_rules()
    yield f"acl is_handed_back status {load_protocol.HAND_BACK_STATUS} {load_protocol.HEAD_STATUS}"
    yield "http-response sc-set-gpt0(0) 0 if is_handed_back"  # a repeated attempt has no reason to avoid this replica
    yield "use-server seat%[var(txn.target_id)] if has_target"
    yield "stick store-response var(txn.conversation) if has_conversation !is_handed_back"


def _open_requests_rules() -> Iterator[str]:
    yield from conversation_rules(JOURNAL_HEADER)
    yield from _home_rules()
    yield set_variable("avoids", "bool(true)", f"{{ req.fhdr({AVOID_HEADER}) -m found }}")
    # A stream is resumed because its conversation's replica has failed.
    yield set_variable("target_id", "var(txn.home_id)", "has_home !is_overloaded !is_resumed")
    yield set_variable("ranks", "bool(true)", "avoids")
    # HAProxy's own balancing does not see the requests of the other backend.
    yield set_variable("ranks", "bool(true)", f"METH_POST !has_target {{ be_conn({SLOTS_BACKEND}) gt 0 }}")
    yield from _ranking_rules()


def _home_rules() -> Iterator[str]:
    """Yield the rules that find a later turn's replica, and define the ACLs `has_home` and `is_overloaded`."""
    yield set_variable("home_id", f"var(txn.conversation),table_server_id({BACKEND})", "is_later_turn has_conversation")
    for seat in range(SEATS):
        is_home = f"{{ var(txn.home_id) -m int {seat + 1} }} {{ srv_is_up({_seat(seat)}) }}"
        yield set_variable("slots_load", f"srv_conn({_slot(seat)})", is_home)
        yield set_variable("load", f"srv_conn({_seat(seat)}),add(txn.slots_load)", is_home)
    yield "acl has_home var(txn.load) -m found"
    yield set_variable("replicas", f"nbsrv({BACKEND})")
    yield set_variable("slots_load", f"be_conn({SLOTS_BACKEND})")
    share = f"be_conn({BACKEND}),add(txn.slots_load),mul({OVERLOAD_PERCENT}),div(txn.replicas),div(100)"
    yield set_variable("max_load", f"{share},add({OVERLOAD_MARGIN_REQUESTS})")
    yield "acl is_overloaded var(txn.load),sub(txn.max_load) -m int ge 0"


def _ranking_rules() -> Iterator[str]:
    """Yield the rules that target the least loaded replica outside `AVOID_HEADER`, if `txn.ranks` is set.

    HAProxy's balancing can leave no server out. So each seat gets a rank, with its load in the high digits and its
    server id in the low ones, and the lowest rank wins.
    """
    yield "acl ranks var(txn.ranks) -m bool"
    yield set_variable("best_rank", f"int({_NO_RANK})")
    yield set_variable("best_free_rank", f"int({_NO_RANK})")
    for seat in range(SEATS):
        is_up = f"ranks {{ srv_is_up({_seat(seat)}) }}"
        yield set_variable("slots_load", f"srv_conn({_slot(seat)})", is_up)
        load = f"srv_conn({_seat(seat)}),add(txn.slots_load)"
        yield _lower_rank("best_rank", load, seat, f"{is_up} {_is_not_avoided(seat)}")
    has_candidate = f"{{ var(txn.best_rank) -m int lt {_NO_RANK} }}"
    yield set_variable("target_id", f"var(txn.best_rank),mod({_ID_RANGE})", has_candidate)


def _lower_rank(variable: str, load: str, seat: int, is_candidate: str) -> str:
    rank = f"{load},mul({_ID_RANGE}),add({seat + 1})"
    return set_variable(variable, rank, f"{is_candidate} {{ {rank},sub(txn.{variable}) -m int lt 0 }}")


def _metrics_rules() -> Iterator[str]:
    """Yield the rules of `/metrics?replica=SEAT`. Counters from another replica at each scrape would be nonsense."""
    yield set_variable("is_metrics", "bool(true)", f"{{ {PLAIN_PATH} -m str /metrics }}")
    yield "acl is_metrics var(txn.is_metrics) -m bool"
    for seat in range(SEATS):
        is_meant = f"is_metrics {{ url_param(replica) -m str {seat} }} {{ srv_is_up({seat_name(seat)}) }}"
        yield set_variable("scraped", f"str({seat_name(seat)})", is_meant)
    yield f"http-request return {errors.UNKNOWN_REPLICA.as_reply()} if is_metrics !{{ var(txn.scraped) -m found }}"
    yield "http-request disable-l7-retry if is_metrics"
    yield "use-server %[var(txn.scraped)] if is_metrics"


def _seat(seat: int) -> str:
    return f"{BACKEND}/{seat_name(seat)}"


def _slot(seat: int) -> str:
    return f"{SLOTS_BACKEND}/{slot_name(seat)}"


def _has_free_slot(seat: int) -> str:
    server = _slot(seat)
    return f"{{ srv_is_up({server}) }} {{ srv_uweight({server}) gt 0 }} {{ srv_conn_free({server}) gt 0 }}"


def _is_not_avoided(seat: int) -> str:
    return f"!{{ req.hdr({AVOID_HEADER}) -m str {seat_name(seat)} }}"
