"""Waits at start-up for enough paired machines to hold a target that is too large for this machine.

The server cannot start before that, because the size of its KV cache depends on their memory. A *layout* splits the
target across host and guests, as tensor-parallel ranks or as pipeline stages. A *lender* offers a llama.cpp RPC server
instead (see `borrowing`).
"""

import math
import time
from collections.abc import Callable, Collection
from contextlib import closing, suppress

from dspark.app.console import say
from dspark.app.pairing.compute import steps
from dspark.app.pairing.compute.decisions import LayoutPolicy
from dspark.app.pairing.compute.layouts import Layout, LayoutPlanner, MeasuredGuest
from dspark.app.pairing.compute.negotiation import PairedGuests
from dspark.app.pairing.compute.negotiations import GuestNegotiations
from dspark.app.pairing.compute.probes import MachineSpeed
from dspark.app.pairing.network.host import PairingHost
from dspark.app.pairing.network.ports import FIRST_CONNECT_TIMEOUT_S, PortError
from dspark.models.engines.engine import ModelEngine
from dspark_proto.join.messages import COMPUTE, MEMORY

POLL_INTERVAL_S = 0.2


class StartupGuestSearch:
    """Waits for enough guests to hold the target.

    With `invites`, a new pairing code is printed whenever the target still does not fit after a guest has joined.
    `report_wait` gets the reason why the server cannot answer yet.
    """

    def __init__(
        self, guests: PairedGuests, planner: LayoutPlanner, report_wait: Callable[[str], None], *, invites: bool
    ) -> None:
        self._guests = guests
        self._host = guests.host
        self._planner = planner
        self._report_wait = report_wait
        self._invites = invites
        self._announced_keys: set[bytes] = set()
        self._has_new_guests = False
        self._last_shortage: str | None = None
        self._arrival_deadline_s = 0.0

    def find_layout(self, engine: ModelEngine, host_speed: MachineSpeed, patience_s: float = math.inf) -> Layout | None:
        """Return the first layout that holds the target, or None if no guest can come, or a lender comes first.

        It also gives up once no pairing code has been open for `patience_s`.
        """
        give_up_at_s = time.monotonic() + patience_s
        policy = LayoutPolicy(lambda: self._planner, is_forced=self._planner.is_forced, fits_alone=False)
        negotiations = GuestNegotiations(self._guests, engine, policy, stops_drafting=False)
        with closing(negotiations):
            while True:
                negotiations.watch()
                absent_guests = [guest for guest in self._host.guests if guest.address is None]
                is_guest_expected = any(COMPUTE in guest.last_services for guest in absent_guests)
                match step := policy.decide(
                    time.monotonic(), negotiations.list_offers(), expects_guest=is_guest_expected
                ):
                    case steps.FetchStep(layout):  # the running server negotiates again, and starts the downloads
                        negotiations.close("the server is still preparing the model")
                        return layout
                    case steps.MeasureStep(key):
                        negotiations.measure(key, lambda negotiation: (negotiation.measure_link(), host_speed))
                        self._announce_new_guests(policy.machines.values())
                    case steps.DismissStep():
                        negotiations.dismiss(step)
                    case steps.WaitStep(shortage):
                        if self._host.code:
                            give_up_at_s = time.monotonic() + patience_s
                        if shortage is not None:
                            if not self._may_guest_come() or time.monotonic() >= give_up_at_s:
                                return None
                            self._report_shortage(shortage, has_guests=bool(policy.machines))
                        time.sleep(POLL_INTERVAL_S)

    def _may_guest_come(self) -> bool:
        """Return whether a machine may still come to compute, and no lender has come instead."""
        guests = self._host.guests
        if self._host.code:  # a machine that has just used the code appears among the guests a little later
            self._arrival_deadline_s = time.monotonic() + FIRST_CONNECT_TIMEOUT_S
        may_come = time.monotonic() < self._arrival_deadline_s or any(COMPUTE in guest.allowed for guest in guests)
        return may_come and not any(MEMORY in guest.services for guest in guests)

    def _announce_new_guests(self, machines: Collection[MeasuredGuest]) -> None:
        """Print the speed and link of each guest that is new."""
        for machine in machines:
            if machine.key not in self._announced_keys:
                self._announced_keys.add(machine.key)
                self._has_new_guests = True
                say(f"{machine.name} has {machine.decode_speed:.0%} of this machine's speed, with {machine.link}")

    def _report_shortage(self, shortage: str, *, has_guests: bool) -> None:
        """Tell clients why the target does not fit yet. Print that too, if it has changed or a guest is new."""
        self._report_wait(shortage)
        if has_guests and (self._has_new_guests or shortage != self._last_shortage):
            say(f"the model does not fit yet: {shortage}{self._suggest_further_guest()}")
        self._has_new_guests = False
        self._last_shortage = shortage

    def _suggest_further_guest(self) -> str:
        if self._planner.obstacles.stages:
            return f". It can take only one machine, because {self._planner.obstacles.stages}"
        if self._invites and self._has_new_guests and not self._host.code:
            with suppress(PortError):
                self._host.invite()
        remedy = "" if self._host.code else ", with a code from `dspark pairings --invite` if it is not paired"
        return f". On a further machine, run:  {format_join_command(self._host)}{remedy}"


def format_join_command(host: PairingHost) -> str:
    """Return the command that a guest has to run, with the pairing code if an invitation is open."""
    return f"dspark join {host.code} --compute" if host.code else "dspark join --compute"
