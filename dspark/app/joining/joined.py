"""The second machine's side: `dspark join` stays with its host, and does what that asks."""

from __future__ import annotations

import queue
from contextlib import closing, suppress

from dspark.app.console import say
from dspark.errors import UserError
from dspark.pairing.guest import Away, Event, Guest, Linked
from dspark.pairing.places import Place
from dspark.pairing.store import Pairing, Store
from dspark.process.signals import left_on_signals
from dspark_proto.join.pairing import Code


def run(store: Store, host: Pairing | Code, typed: Place | None) -> None:
    """Until a signal. Raises UserError if the pairing fails or ends."""
    events: queue.SimpleQueue[Event] = queue.SimpleQueue()
    with left_on_signals(), closing(Guest(store, {}, events.put)) as guest:
        guest.start(host, typed)
        while True:
            with suppress(queue.Empty):  # on Windows no signal ends a wait
                _tell(events.get(timeout=0.2))


def _tell(event: Event) -> None:
    if isinstance(event, UserError):
        raise event
    if isinstance(event, Linked):
        say(*[f"paired with {event.name}: from now on, `dspark join` needs no code"] * event.is_new)
        say(f"joined {event.name} at {event.place.host}")
    elif isinstance(event, Away):
        say(f"waiting for {event.name}: {event.reason}")
