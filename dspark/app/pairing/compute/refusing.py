"""Refuses guests that offer to compute if the server cannot split its target, and says why."""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager

from dspark.app.pairing.compute import control
from dspark.app.pairing.compute.roster import GuestRoster
from dspark.app.pairing.compute.steps import DismissStep
from dspark.app.pairing.network.host import PairingHost
from dspark_proto.join.messages import COMPUTE

POLL_INTERVAL_S = 0.5


@contextmanager
def refuse_offers(host: PairingHost, roster: GuestRoster, reason: str) -> Iterator[None]:
    """Give `reason` to each guest that offers to compute during the block, once for each of its links."""
    stop = threading.Event()

    def answer_offers() -> None:
        answered_links: set[tuple[bytes, str | None]] = set()
        while not stop.wait(POLL_INTERVAL_S):
            paired = host.guests
            roster.forget_absent(paired)
            offers = {(guest.key, guest.address): guest for guest in paired if COMPUTE in guest.services}
            for guest in (offers[link] for link in offers.keys() - answered_links):
                with closing(control.ControlChannel(host.open(guest.key, COMPUTE))) as channel:
                    channel.stop(reason)
                roster.report_dismissal(guest, DismissStep(guest.key, "declined", reason))
            answered_links = set(offers)

    thread = threading.Thread(target=answer_offers, name="compute", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
