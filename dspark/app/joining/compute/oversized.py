"""Serves a target that fits only into the memory of this machine and a guest together.

Start-up waits for the guest, because the memory plan depends on it. The share is then fixed for the server's lifetime,
and the target is split over any link, since there is nothing to fall back to. While the guest is away, a placeholder
server answers 503.
"""

from __future__ import annotations

import logging
import time
from dataclasses import dataclass

from dspark import system
from dspark.app.console import say
from dspark.app.joining.compute import probes, sizing
from dspark.app.joining.compute.control import SHARE_PARTS
from dspark.app.joining.compute.partner import Guests, Partner, find_obstacle
from dspark.app.joining.compute.refusing import refuse_offers
from dspark.app.joining.compute.roster import Roster
from dspark.app.serving import groups
from dspark.app.serving.endpoints import Endpoint
from dspark.app.serving.verifier_setup import Verifier, free_unloaded_model
from dspark.errors import GroupBrokenError, UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.engine import ModelEngine
from dspark.pairing.host import GuestState
from dspark.pairing.ports import FIRST_CONNECT_TIMEOUT_S
from dspark.process import logs
from dspark.startup import memory, spread
from dspark.startup.memory_use import GIB, MARGIN_BYTES, Memory
from dspark.startup.request import MemoryRequest
from dspark_proto.join.messages import COMPUTE, MEMORY
from dspark_spark.http.placeholder import PlaceholderServer

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.2
RETRY_INTERVAL_S = 15.0
"""The pause after a failed attempt, which is expensive for both machines."""


@dataclass(frozen=True, slots=True)
class FixedSplit:
    """The guest that holds a share of an oversized target."""

    guest: GuestState
    guest_speed: float
    guest_parts: int
    memory: Memory
    """The memory of a single machine that could hold as much as these two can with their shares."""


def wait_for_guest(guests: Guests, engine: ModelEngine, request: MemoryRequest) -> FixedSplit | None:
    """Wait for a guest with which the target fits, if it needs one.

    Return None if the target fits this machine, if no guest can come to compute, or if a lender comes first.
    """
    host = guests.host
    if find_obstacle(engine):
        return None
    footprint = engine.footprint()
    needed_bytes = spread.needed_bytes(footprint, request)
    local_bytes = spread.local_capacity_bytes(footprint, memory.free_memory("cpu", total=True))
    if needed_bytes <= local_bytes:
        return None

    code = f" {host.code}" if host.code else ""
    say(
        f"the model needs {needed_bytes / GIB:.1f} GiB, and this machine can give it {local_bytes / GIB:.1f}: waiting "
        f"for a second machine. There, run:  dspark join{code} --compute (or --lend, for a GPU or a slow link)"
    )
    arrival_deadline_s = 0.0
    while True:
        willing = guests.list_willing()
        splits = []
        for guest in willing:
            try:
                splits.append(_measure_split(guests, guest, engine, needed_bytes))
            except (UserError, OSError) as error:
                logger.warning("%s does not compute, because %s", guest.name, str(error))
        if splits:
            best = max(splits, key=lambda split: split.guest_speed)
            share = best.guest_parts / SHARE_PARTS
            say(f"{best.guest.name} takes {share:.0%} of the model; as a rank, it can read and change the texts")
            return best
        if host.code:  # a machine that has just used the code appears among the guests a little later
            arrival_deadline_s = time.monotonic() + FIRST_CONNECT_TIMEOUT_S
        may_come = time.monotonic() < arrival_deadline_s or any(COMPUTE in one.allowed for one in host.guests)
        if not may_come or any(MEMORY in one.services for one in host.guests):
            return None
        time.sleep(RETRY_INTERVAL_S if willing else POLL_INTERVAL_S)


def _measure_split(guests: Guests, guest: GuestState, engine: ModelEngine, needed_bytes: float) -> FixedSplit:
    with Partner(guests, guest, engine, stops_drafting=False) as partner:
        partner.connect()
        partner.measure_link()
        guest_speed = partner.offer.weights_per_s / probes.measure_speed(engine.options.threads or 1)
        host_bytes = sizing.usable_bytes(memory.free_memory("cpu"))
        guest_parts = partner.choose_parts(guest_speed, needed_bytes, host_bytes)
        partner.stop("the server is still preparing the model")
    share = guest_parts / SHARE_PARTS
    say(f"{guest.name} has {guest_speed:.0%} of this machine's speed, with {partner.link}")
    pooled_bytes = min(host_bytes / (1 - share), sizing.usable_bytes(partner.offer.free_bytes) / share)
    margin_bytes = min(MARGIN_BYTES, pooled_bytes / 3)  # the plan takes it off again
    return FixedSplit(guest, guest_speed, guest_parts, Memory(int(pooled_bytes + margin_bytes)))


def serve(guests: Guests, split: FixedSplit, verifier: Verifier, endpoint: Endpoint) -> None:
    """Serve until a signal, and form the group again whenever the guest is back. Raises UserError if it is revoked."""
    name = split.guest.name
    origins = endpoint.http.allowed_origins or ()
    placeholder = PlaceholderServer(endpoint.sockets, restarts=True, origins=origins, what="the model")
    placeholder.start(f"waiting for {name}, which holds a share of it")
    while True:
        guest = _wait_until_back(guests, split.guest)
        try:
            with Partner(guests, guest, verifier.model.pair.engine, stops_drafting=verifier.drafts_locally) as partner:
                _serve_until_loss(guests, partner, split.guest_parts, verifier, endpoint, placeholder)
            return
        except (GroupBrokenError, UserError, OSError) as error:
            if not placeholder.is_serving or isinstance(error, ModelConfigError):
                raise
            placeholder.reason = f"{name}, which holds a share of it, does not compute, because {error}"
            pause_s = 1.0 if isinstance(error, GroupBrokenError) else RETRY_INTERVAL_S
            message = "%s does not compute, because %s; answering 503 until it is back"
            logger.error(message, name, str(error), extra=logs.event("compute_lost", guest=name))
        free_unloaded_model()
        system.trim_heap()  # a model that loads again would not fit into the holes of glibc's heap
        time.sleep(pause_s)


def _wait_until_back(guests: Guests, wanted: GuestState) -> GuestState:
    while guest := next((one for one in guests.host.guests if one.key == wanted.key), None):
        if COMPUTE in guest.services:
            return guest
        time.sleep(POLL_INTERVAL_S)
    raise UserError(f"the model does not fit without {wanted.name}, whose pairing has ended: start again with --invite")


def _serve_until_loss(
    guests: Guests,
    partner: Partner,
    guest_parts: int,
    verifier: Verifier,
    endpoint: Endpoint,
    placeholder: PlaceholderServer,
) -> None:
    """Form the group, load the target and serve it. Raises GroupBrokenError when the guest is lost."""

    def on_progress(amount: str) -> None:
        placeholder.reason = f"{partner.name} is fetching it: {amount}"

    partner.connect()
    partner.measure_link()
    group = partner.form_group(guest_parts, on_progress)
    spark = verifier.load(group)
    share = guest_parts / SHARE_PARTS
    roster = Roster(spark.group_facts)
    roster.report(
        partner.guest,
        state="computing",
        note=f"{partner.name} computes {share:.0%} of the model, which does not fit this machine alone",
        share=share,
        round_trip_ms=round(1000 * partner.link.round_trip_s, 3),
        mbit_per_s=round(partner.link.mbit_per_s),
    )
    reason = f"the model is split with only one machine, and its memory was planned for {partner.name}"
    with refuse_offers(guests.host, roster, reason, partner.guest.key):
        groups.serve_group(group, spark, verifier, endpoint, placeholder)
