"""Runs the server's control sessions (*negotiations*) with all machines that offer to compute a part of the target.

It measures the machines, assigns their downloads, and forms the `RankGroup`. `LayoutPolicy` decides when. A guest is
identified by its public key. A *layout* splits the target across host and guests, as tensor-parallel ranks or as
pipeline stages.
"""

import logging
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from copy import replace
from functools import cached_property
from typing import Any

import msgspec

from dspark.app.pairing.compute import control, offers, shares
from dspark.app.pairing.compute.decisions import ComputeOffer, LayoutPolicy, list_guest_keys
from dspark.app.pairing.compute.layer_files import LayerFiles
from dspark.app.pairing.compute.layouts import Layout, MeasuredGuest, RankLayout
from dspark.app.pairing.compute.negotiation import GuestNegotiation, PairedGuests, TaskRefusedError
from dspark.app.pairing.compute.probes import LinkSpeed, MachineSpeed
from dspark.app.pairing.compute.roster import GuestRoster
from dspark.app.pairing.compute.status import LAYOUT_FIELDS
from dspark.app.pairing.compute.steps import DismissStep
from dspark.app.pairing.network.store import machine_name
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.engine import ModelEngine
from dspark.parallel.group import RankGroup
from dspark_proto.join.messages import COMPUTE
from dspark_proto.join.task import Task

logger = logging.getLogger(__name__)

STOPPED = "the server has stopped"

type HostProbe = Callable[[GuestNegotiation], tuple[LinkSpeed, MachineSpeed]]
"""A function that returns the speed of the link to a connected guest, and the speed of the host."""


class GuestFailedError(UserError):
    """The guest with this `key` has failed. The message completes "it does not compute, because"."""

    def __init__(self, key: bytes, reason: str) -> None:
        super().__init__(reason)
        self.key = key


class GuestNegotiations:
    """The open negotiations for `engine`'s target. It reports their outcomes to `policy`.

    It is not thread-safe, except for `stop`.
    """

    def __init__(
        self, guests: PairedGuests, engine: ModelEngine, policy: LayoutPolicy, *, stops_drafting: bool
    ) -> None:
        self.roster = GuestRoster(facts={})
        """The guests' statuses, which /ready and /version show."""
        self._guests = guests
        self._engine = engine
        self._policy = policy
        self._stops_drafting = stops_drafting
        self._negotiations: dict[bytes, GuestNegotiation] = {}
        self._layout_being_fetched: Layout | None = None
        self._tasks: dict[MeasuredGuest, Task] = {}
        """The download task of each guest of `_layout_being_fetched`."""
        self._serving_weights = ExitStack()

    def stop(self, reason: str = STOPPED) -> None:
        """End all negotiations, and wake any thread that waits for a guest. Any thread may call this."""
        for negotiation in list(self._negotiations.values()):
            negotiation.stop(reason)

    def close(self, reason: str = STOPPED) -> None:
        self._serving_weights.close()
        while self._negotiations:
            self._negotiations.popitem()[1].close(reason)

    def list_offers(self) -> dict[bytes, ComputeOffer]:
        paired_guests = self._guests.host.guests
        self.roster.forget_absent(paired_guests)
        offering_guests = [guest for guest in paired_guests if COMPUTE in guest.services]
        return {guest.key: ComputeOffer(guest.name, guest.address or "") for guest in offering_guests}

    def watch(self) -> None:
        """Tell the policy about each guest that is about to leave, or has ended its negotiation."""
        now_s = time.monotonic()
        for key in list(self._policy.machines):
            negotiation = self._negotiations[key]
            if negotiation.leaves_at_s is not None:
                self._policy.on_leaving(now_s, key, negotiation.leaves_at_s - now_s)
            try:
                negotiation.check()
            except UserError as error:
                if key in self._policy.machines:
                    self._policy.on_failed(now_s, key, str(error))

    def list_departure_times_s(self) -> list[float]:
        """Return the monotonic times by which the guests that have announced their departure will be gone."""
        times_s = [negotiation.leaves_at_s for negotiation in self._negotiations.values()]
        return [time_s for time_s in times_s if time_s is not None]

    def find_departing_guest(self, layout: Layout) -> MeasuredGuest | None:
        """Return a guest of the layout that has announced its departure, or None."""
        return next((guest for guest in layout.guests if self._negotiations[guest.key].leaves_at_s is not None), None)

    def dismiss(self, dismissal: DismissStep) -> None:
        """End the negotiation with a guest, and say why on both machines."""
        negotiation = self._negotiations.pop(dismissal.key, None)
        if negotiation:
            negotiation.close(dismissal.reason)
        paired_guest = next((guest for guest in self._guests.host.guests if guest.key == dismissal.key), None)
        # A withdrawn permission ends the stream just as a lost link does, so the reason has to be corrected.
        if paired_guest and COMPUTE in paired_guest.denied_services:
            remedy = f"`dspark pairings --allow-compute {paired_guest.name}` grants it again"
            dismissal = replace(dismissal, reason=f"its permission was withdrawn: {remedy}")
        guest = negotiation.guest if negotiation else paired_guest
        if guest:
            self.roster.report_dismissal(guest, dismissal)

    # Measuring.

    def measure(self, key: bytes, measure_link_and_host: HostProbe) -> None:
        """Open a negotiation with the guest that has `key`, and report its measured speeds (a `MeasureStep`)."""
        negotiation = None
        try:
            guest = next(guest for guest in self._guests.host.guests if guest.key == key)
            negotiation = GuestNegotiation(self._guests, guest, stops_drafting=self._stops_drafting)
            self._negotiations[key] = negotiation
            self.roster.report(guest, state="measuring", note=f"{guest.name} offers to compute, and is being measured")
            negotiation.connect()
            link, host_speed = measure_link_and_host(negotiation)
        except Exception as error:
            has_paused_server = negotiation is not None and negotiation.is_connected
            self._policy.on_failed(time.monotonic(), key, describe(error), has_paused_server=has_paused_server)
            return
        remembered_part = self._open_remembered_part(key)
        machine = offers.read_offer(guest.name, key, negotiation.offer, link, host_speed)
        machine = replace(machine, remembered_parts=remembered_part.read_share(), was_stage=remembered_part.was_stage())
        self._policy.on_measured(time.monotonic(), machine)
        self.report(
            machine,
            speed=round(machine.decode_speed, 2),
            round_trip_ms=round(1000 * link.round_trip_s, 3),
            mbit_per_s=round(link.mbit_per_s),
        )

    # Statuses.

    def report(self, machine: MeasuredGuest, **changes: Any) -> None:
        """Change some fields of a guest's status, unless it has been dismissed."""
        if negotiation := self._negotiations.get(machine.key):
            self.roster.report(negotiation.guest, **changes)

    def report_computing(self, layout: Layout, remark: str, **figures: Any) -> None:
        """Set each guest's status to the part that it computes. `remark` continues that sentence.

        `figures` are further fields of the status, such as speedups.
        """
        for index, machine in enumerate(layout.guests):
            if isinstance(layout, RankLayout):
                share = layout.guest_parts / control.SHARE_PARTS
                part = f"{share:.0%} of the model"
                layers = None
            else:
                share = len(layout.layers[index]) / layout.layers[-1].stop
                layers = (layout.layers[index][0], layout.layers[index][-1])
                part = f"layers {layers[0]} to {layers[1]} as one of {len(layout.layers)} pipeline stages"
            note = f"{machine.name} computes {part}{remark}"
            self.report(machine, state="computing", note=note, share=share, layers=layers, **figures)

    def report_waiting(self, machine: MeasuredGuest, remark: str) -> None:
        """Set a guest's status to standby. `remark` follows its name in the status note."""
        self.report(machine, state="standby", note=f"{machine.name} {remark}", **dict.fromkeys(LAYOUT_FIELDS))

    def remember(self, layout: Layout) -> None:
        """Store each guest's role in an accepted layout, so that later starts choose the same layout."""
        for machine in layout.guests:
            if isinstance(layout, RankLayout):
                self._open_remembered_part(machine.key).write_share(layout.guest_parts)
            else:
                self._open_remembered_part(machine.key).write_stage()

    # Forming a group.

    def fetch(self, layout: Layout) -> str | None:
        """Start or poll the guests' downloads for a `FetchStep`. Return a progress message while any is unfinished."""
        try:
            if layout is not self._layout_being_fetched:
                self._assign_downloads(layout)
            notes = [self._check_download(machine, task) for machine, task in self._tasks.items()]
        except GuestFailedError as error:
            self._layout_being_fetched = None
            is_refusal = isinstance(error.__cause__, TaskRefusedError)
            report_failure = self._policy.on_refused if is_refusal else self._policy.on_failed
            report_failure(time.monotonic(), error.key, str(error))
            return None
        if not any(notes):
            self._layout_being_fetched = None
            self._serving_weights.close()
            self._policy.on_fetched()
            for machine in layout.guests:
                if machine.key not in list_guest_keys(self._policy.layout):
                    self.report(machine, state="loading", note=f"{machine.name} waits for running requests to end")
        return next(filter(None, notes), None)

    def _assign_downloads(self, layout: Layout) -> None:
        files = self._layer_files
        all_layers = [None] if isinstance(layout, RankLayout) else layout.layers[:-1]
        self._tasks = {guest: files.build_task(layers) for guest, layers in zip(layout.guests, all_layers, strict=True)}
        # It may still serve an abandoned layout's downloads. That is harmless, since all layouts have these files.
        self._serving_weights.enter_context(self._guests.publisher.serve_weights(files.sources))
        for machine, task in self._tasks.items():
            logger.info("%s is getting its part of the model, over a link with %s", machine.name, machine.link)
            with self._blaming_guest(machine) as negotiation:
                negotiation.assign(task, is_in_group=machine.key in list_guest_keys(self._policy.layout))
        self._layout_being_fetched = layout

    def _check_download(self, machine: MeasuredGuest, task: Task) -> str | None:
        with self._blaming_guest(machine) as negotiation:
            if negotiation.has_fetched():
                return None
        amount = f"{min(negotiation.fetched_bytes, task.size) / 1e6:,.0f} of {task.size / 1e6:,.0f} MB"
        note = f"{machine.name} is fetching its part of the model: {amount}"
        self.report(machine, state="fetching", note=note)
        return note

    def start(self, layout: Layout) -> RankGroup:
        """Have the guests start their processes, and return the group. Raises GuestFailedError.

        They load nothing before the host does, so an earlier group can compute until then.
        """
        common_settings = self._list_common_settings(layout)
        if isinstance(layout, RankLayout):
            fields = common_settings | {"guest_parts": layout.guest_parts, "sampler": self._guests.ranks.tp_sampler}
            rank_settings = msgspec.convert(fields, control.RankSettings)
            with self._blaming_guest(layout.guests[0]) as negotiation:
                group = rank_settings.create_group(0, *negotiation.start(rank_settings))
        else:
            sockets = []
            with ExitStack() as on_failure:
                for rank, (machine, layers) in enumerate(zip(layout.guests, layout.layers, strict=False), 1):
                    fields = common_settings | {"rank": rank, "first_layer": layers.start, "end_layer": layers.stop}
                    fields["image_span_tokens"] = self._engine.options.image_span_tokens
                    settings = msgspec.convert(fields, control.StageSettings)
                    with self._blaming_guest(machine) as negotiation:
                        work, heartbeats = negotiation.start(settings)
                    sockets.append((on_failure.enter_context(work), on_failure.enter_context(heartbeats)))
                on_failure.pop_all()
            group = settings.create_group(0, sockets)

        for rank, machine in enumerate(layout.guests, 1):
            self._tie_to_group(self._negotiations[machine.key], group, rank)
            self.report(machine, state="loading", note=f"{machine.name} is loading its part of the model")
        return group

    @cached_property
    def _layer_files(self) -> LayerFiles:
        return LayerFiles(self._engine.source)

    @contextmanager
    def _blaming_guest(self, machine: MeasuredGuest) -> Iterator[GuestNegotiation]:
        """Yield a guest's negotiation, and blame the guest if the block fails."""
        try:
            yield self._negotiations[machine.key]
        except (UserError, OSError) as error:
            raise GuestFailedError(machine.key, str(error)) from error

    def _list_common_settings(self, layout: Layout) -> dict[str, object]:
        options = self._engine.options
        return {
            "epoch": secrets.token_hex(8),
            "hosts": (machine_name(), *(machine.name for machine in layout.guests)),
            "dtype": options.dtype,
            "quantization": options.quantization,
            "kv_cache_dtype": options.kv_cache_dtype,
            "load_deadline_s": self._guests.ranks.load_deadline_s,
            "step_deadline_s": self._guests.ranks.step_deadline_s,
        }

    def _open_remembered_part(self, guest_key: bytes) -> shares.RememberedPart:
        return shares.RememberedPart(guest_key, self._engine.source.name)

    @staticmethod
    def _tie_to_group(negotiation: GuestNegotiation, group: RankGroup, rank: int) -> None:
        # While the group loads, its heartbeats would take minutes to notice that the negotiation has ended.
        negotiation.call_on_stop(lambda reason: group.heartbeats.end(reason, rank))
        negotiation.allows_hand_over = True  # `watch` then handles the guest's departure


def describe(error: Exception) -> str:
    """Return an error's message, and log the traceback if the error is unexpected."""
    if not isinstance(error, UserError | GroupBrokenError | OSError):
        logger.error("computing with the paired machines has failed", exc_info=error)
    return str(error)
