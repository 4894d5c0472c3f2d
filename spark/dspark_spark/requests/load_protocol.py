"""What a replica and its router say to each other about load, so that requests wait in the router's queue.

**The replica tells its capacity** in HAProxy's agent check. The router sends a *probe*, which is the first line of an
HTTP request and nothing more. The replica answers with one line, such as `8% maxconn:8`, when that has changed, and at
the latest after `PROBE_HOLD_S`. A server that knows nothing of probes waits for the rest of the request, so it logs
nothing and never gets a limit.

**The router tells its state** in `ROUTER_HEADER`, with each health check and each offer. See `RouterState`.

**A request that finds no free slot is first offered** to a replica, with `OFFER_HEADER`. That replica checks the key,
the limits and the request, so that every error comes at once. It then runs the request, or hands it back with
`HAND_BACK_STATUS`, and the router queues it. When it leaves that queue, it has `SLOT_HEADER`.

**The replica has the last word on its slots.** HAProxy has no limit of 0, and learns of a lower limit late. So a
request from the queue may find the replica full. It has `DEQUEUED_HEADER`, so the replica may hand it back again.

**A withdrawn replica gets no more health checks,** and cannot know whether its router has any other replica. So
whoever withdraws it sends it a *notice of withdrawal* if another one is up, and it then hands back the requests that
it holds. Without a notice it keeps them, which is the safe side: a router without replicas would fail them.

**A stream must not wait in silence,** or read timeouts would end it. So the relay sends `HEAD_HEADER`. In place of
handing the stream back or holding it, the replica first answers with `HEAD_STATUS` and the headers that the stream
would have. The relay sends the request again, and keeps the client's connection alive while it waits. A stream that
comes without that header has nobody to do this, and so waits in the replica's own queue.

Only `CHECKED_HEADER` needs a secret. The router removes these headers from its clients' requests, and a client that
reaches a replica directly can only make its own request wait or fail with the others, or distort the count of waiting
requests.
"""

import re
from dataclasses import dataclass, fields
from enum import StrEnum

from dspark_spark.requests.relay_protocol import HEADER_PREFIX

ROUTER_HEADER = HEADER_PREFIX + b"-router"
OFFER_HEADER = HEADER_PREFIX + b"-offer"
"""Has the `OfferKind`."""
CALLER_HEADER = HEADER_PREFIX + b"-caller-requests"
"""Counts the caller's earlier requests that were open when this one reached the router, whether they ran or waited.

The endpoint counts them, since only there does a request stay open from its arrival to its end. So each request of a
burst has its own number, in whatever order the replicas get them.
"""
OPEN_HEADER = HEADER_PREFIX + b"-open-requests"
"""Counts the earlier requests of all callers in the same way."""
CHECKED_HEADER = HEADER_PREFIX + b"-checked"
"""Has the relay's secret, if this request has passed its caller's limits in an offer."""
SLOT_HEADER = HEADER_PREFIX + b"-slot"
"""Has the id of the router that counts this request against the replica's `maxconn`."""
DEQUEUED_HEADER = HEADER_PREFIX + b"-dequeued"
"""Has the id of the router that sends this request after its offer, and that would queue it again."""
WITHDRAWN_HEADER = HEADER_PREFIX + b"-withdrawn"
"""Makes a request a notice of withdrawal. It has the id of the router, which strips it from clients' requests."""
HAND_BACK_STATUS = 425
"""Too Early, which HAProxy can retry, and which no other answer of a replica has."""
HEAD_HEADER = HEADER_PREFIX + b"-head"
HEAD_WANTED = b"wanted"
"""The value of `HEAD_HEADER` from a relay that does not know the stream's headers yet."""
HEAD_KNOWN = b"known"
"""Its value once a replica has checked the request, and has named them."""
HEAD_STATUS = 202
MAX_WAIT_S = 240
"""The time after which a waiting stream enters a replica's own queue. Only a replica can send heartbeat events, and the
idle timers of some clients, which commonly allow five minutes, ignore the relay's comments."""

PROBE_HOLD_S = 1.0
UNREPORTED_WEIGHT = 100
"""The weight of a replica that has answered no probe. A percentage of it is thus an absolute weight."""
_MAX_WEIGHT = 256
_PROBE = re.compile(rb"OPTIONS /dspark-load/(\w{1,32})/([0-9]{1,3}) HTTP/1\.1\r\n")


class OfferKind(StrEnum):
    """Why a request is offered to this replica."""

    NEW = "new"
    """Any replica would do."""
    LATER_TURN = "turn"
    """This replica has had the conversation's previous turn."""
    RESEND = "resend"
    """Another replica has failed the request, and the router may still take that one for idle."""
    DEQUEUED = "dequeued"
    """The request has passed its offer, and has waited. `DEQUEUED_HEADER` says so, in place of `OFFER_HEADER`."""


@dataclass(frozen=True, slots=True)
class RouterState:
    """A router's load. In `ROUTER_HEADER`, each field is a word NAME=VALUE."""

    id: str = ""
    """A random name of the router's process."""
    replicas: int = 0
    free_slots: int = 0
    waiting: int = 0
    """The length of its queue."""
    in_slots: int = 0
    """The requests that are in its queue, or have passed it and are still open."""
    moved: int = 0
    """The moved streams among `in_slots`."""
    moved_running: int = 0
    entered: int = 0
    """The number of requests that have ever asked for a slot, whether they had to wait or not."""
    released: int = 0
    """1 if it has lifted its limits because it is about to stop. It can then take no request back."""

    @property
    def served(self) -> int:
        """The number of those that wait no longer."""
        return self.entered - self.waiting

    @classmethod
    def parse(cls, header: bytes) -> RouterState:
        """Read a header. A number that HAProxy does not have is 0."""
        words = dict(re.findall(r"(\w+)=(\w{1,32})", header.decode("latin-1"), re.ASCII))
        numbers = {one.name: parse_count(words.get(one.name, "")) for one in fields(cls) if one.name != "id"}
        return cls(words.get("id", ""), **numbers)

    def share_of(self, request_count: int) -> int:
        """Return how many of these requests each replica would hold at least, if they were spread evenly."""
        return request_count // max(1, self.replicas)


def parse_count(text: str) -> int:
    """Return a number from a header, or 0 if it is none."""
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else 0


@dataclass(frozen=True, slots=True)
class Probe:
    """Who asks for a replica's capacity. A seat that the replica has left goes on asking, beside its present one."""

    router_id: str
    seat: int


def format_probe(probe: Probe) -> str:
    return f"OPTIONS /dspark-load/{probe.router_id}/{probe.seat} HTTP/1.1\r\n"


def parse_probe(data: bytes) -> Probe | None:
    """Return the probe that the first bytes of a connection are, if they are one."""
    match = _PROBE.fullmatch(data)
    return Probe(match[1].decode(), int(match[2])) if match else None


def format_withdrawal(router_id: str) -> bytes:
    """Return the whole request of a notice of withdrawal. Like a health check, it needs no key and no host name."""
    return b"GET /ready HTTP/1.0\r\n%s: %s\r\n\r\n" % (WITHDRAWN_HEADER, router_id.encode())


def format_capacity(weight: int, max_requests: int) -> bytes:
    """Return the answer to a probe. HAProxy takes a limit of 0 for none, so only a weight of 0 keeps all away."""
    weight = min(weight, _MAX_WEIGHT)
    if weight == UNREPORTED_WEIGHT:
        weight += 1
    return b"%d%% maxconn:%d\n" % (weight, max(1, max_requests))
