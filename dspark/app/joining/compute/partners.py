"""The guests with which a server is negotiating: it measures them, makes a group of some, and dismisses the others."""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cached_property
from typing import Any, TypeAlias

import msgspec

from dspark.app.joining.compute import control, planning, shares
from dspark.app.joining.compute.layer_files import LayerFiles
from dspark.app.joining.compute.layouts import Layout, LayoutPlanner, Machine, RankLayout
from dspark.app.joining.compute.partner import Guests, Partner, TaskRefusedError
from dspark.app.joining.compute.probes import LinkSpeed, MachineSpeed
from dspark.app.joining.compute.roster import Roster, StandbyError
from dspark.app.joining.compute.status import FIGURES_OF_A_SPLIT
from dspark.errors import GroupBrokenError, UserError
from dspark.models.engines.engine import ModelEngine
from dspark.pairing.host import GuestState
from dspark.pairing.store import machine_name
from dspark.parallel.group import RankGroup

logger = logging.getLogger(__name__)

STOPPED = "the server has stopped"
_POLL_INTERVAL_S = 0.05

HostProbe: TypeAlias = Callable[[Partner], tuple[LinkSpeed, MachineSpeed]]
"""A function that measures the link to a guest that has connected, and returns its speed with this machine's."""


class PartnerLostError(UserError):
    """A guest of the layout has failed, and has been dismissed. The others may form another layout."""

    def __init__(self, message: str, *, cause: str = "") -> None:
        super().__init__(message)
        self.cause = cause or message
        """What went wrong, for a sentence that already says that the guest does not compute."""


class LayoutRefusedError(UserError):
    """A guest that computes now cannot fetch its part of a new layout. The current one goes on."""


class Partners:
    """The open negotiations for `engine`'s target. One thread at a time may use it, except for `stop`.

    With `retries_at_once`, a guest that has failed is tried again as soon as it has a new link. Otherwise a machine
    that keeps coming and going must wait, since each attempt pauses the server.
    """

    def __init__(
        self, guests: Guests, engine: ModelEngine, roster: Roster, *, stops_drafting: bool, retries_at_once: bool
    ) -> None:
        self.machines: dict[bytes, Machine] = {}
        """The measured guests by their keys."""
        self.roster = roster
        self._guests = guests
        self._engine = engine
        self._stops_drafting = stops_drafting
        self._retries_at_once = retries_at_once
        self._partners: dict[bytes, Partner] = {}
        self._is_stopped = False

    def stop(self, reason: str = STOPPED) -> None:
        """End all negotiations, and wake the thread that waits for one. Any thread may call this."""
        self._is_stopped = True
        for partner in list(self._partners.values()):
            partner.stop(reason)

    def close(self, reason: str = STOPPED) -> None:
        self._is_stopped = True
        self.machines.clear()
        while self._partners:
            self._partners.popitem()[1].close(reason)

    # Measuring.

    def list_due(self, *, is_split: bool) -> list[GuestState]:
        """Return the guests that may be measured now."""
        due = self.roster.list_due(self._guests.host.guests, is_split=is_split)
        return [guest for guest in due if guest.key not in self._partners]

    def list_on_standby(self) -> list[GuestState]:
        on_standby = self.roster.list_on_standby(self._guests.host.guests)
        return [guest for guest in on_standby if guest.key not in self._partners]

    def measure_all(self, guests: Iterable[GuestState], measure_here: HostProbe) -> bool:
        """Add each guest to `machines` or dismiss it, and return whether any was added."""
        is_added = [self._measure(guest, measure_here) for guest in guests]
        return any(is_added)

    def _measure(self, guest: GuestState, measure_here: HostProbe) -> bool:
        try:
            partner = self._partners[guest.key] = Partner(self._guests, guest, stops_drafting=self._stops_drafting)
            self.roster.report(guest, state="measuring", note=f"{guest.name} offers to compute, and is being measured")
            partner.connect()
            link, host_speed = measure_here(partner)
        except Exception as error:
            self.dismiss(guest, error)
            return False
        machine = self.machines[guest.key] = Machine(
            name=guest.name,
            key=guest.key,
            decode_speed=partner.offer.weights_per_s / host_speed.weights_per_s,
            prefill_speed=partner.offer.products_per_s / host_speed.products_per_s,
            **planning.read_offer(partner.offer),
            link=link,
            remembered_parts=self._recall(guest.key).read_share(),
            was_stage=self._recall(guest.key).was_stage(),
        )
        self.report(
            machine,
            speed=round(machine.decode_speed, 2),
            round_trip_ms=round(1000 * link.round_trip_s, 3),
            mbit_per_s=round(link.mbit_per_s),
        )
        return True

    def report(self, machine: Machine, **changes: Any) -> None:
        """Change some fields of a guest's status, unless it has been dismissed."""
        if partner := self._partners.get(machine.key):
            self.roster.report(partner.guest, **changes)

    def report_computing(self, layout: Layout, remark: str, **figures: Any) -> None:
        """Say what each guest of the layout computes. `remark` follows that in the same sentence."""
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

    # Forming a group. Both steps raise PartnerLostError, and UserError or OSError for a fault of the host's files.

    def fetch(self, layout: Layout, on_progress: Callable[[str], object], current: Layout | None = None) -> None:
        """Wait until each guest of the layout has its files. `on_progress` is called often, with a sentence on that.

        Raises LayoutRefusedError if a guest of the `current` layout cannot fetch them.
        """
        computing_keys = [machine.key for machine in current.guests] if current else []
        files = self._layer_files
        all_layers = [None] if isinstance(layout, RankLayout) else layout.layers[:-1]
        waiting = {guest: files.build_task(layers) for guest, layers in zip(layout.guests, all_layers, strict=True)}
        with self._guests.publisher.serve_weights(files.sources):
            for machine, task in waiting.items():
                with self._dealing_with(machine) as partner:
                    partner.assign(task)
            while waiting:
                for machine, task in list(waiting.items()):
                    with self._dealing_with(machine, is_computing=machine.key in computing_keys) as partner:
                        if partner.has_fetched():
                            del waiting[machine]
                            continue
                    amount = f"{min(partner.fetched_bytes, task.size) / 1e6:,.0f} of {task.size / 1e6:,.0f} MB"
                    note = f"{machine.name} is fetching its part of the model: {amount}"
                    self.report(machine, state="fetching", note=note)
                    on_progress(note)
                time.sleep(_POLL_INTERVAL_S)

    def start(self, layout: Layout) -> RankGroup:
        """Have the guests start their processes, and return the group. They load nothing before the host does."""
        common = self._list_common_settings(layout)
        if isinstance(layout, RankLayout):
            fields = common | {"guest_parts": layout.guest_parts, "sampler": self._guests.ranks.tp_sampler}
            rank_settings = msgspec.convert(fields, control.RankSettings)
            with self._dealing_with(layout.guests[0]) as partner:
                group = rank_settings.create_group(0, *partner.start(rank_settings))
        else:
            sockets = []
            with ExitStack() as on_failure:
                for rank, (machine, layers) in enumerate(zip(layout.guests, layout.layers, strict=False), 1):
                    fields = common | {"rank": rank, "first_layer": layers.start, "end_layer": layers.stop}
                    fields["image_span_tokens"] = self._engine.options.image_span_tokens
                    settings = msgspec.convert(fields, control.StageSettings)
                    with self._dealing_with(machine) as partner:
                        work, heartbeats = partner.start(settings)
                    sockets.append((on_failure.enter_context(work), on_failure.enter_context(heartbeats)))
                on_failure.pop_all()
            group = settings.create_group(0, sockets)

        for rank, machine in enumerate(layout.guests, 1):
            self._end_with_partner(group, rank, self._partners[machine.key])
            self.report(machine, state="loading", note=f"{machine.name} is loading its part of the model")
        return group

    # Dismissing.

    def dismiss(self, guest: GuestState | Machine, error: Exception) -> None:
        """End the negotiation with a guest, and say why on both machines."""
        self.machines.pop(guest.key, None)
        partner = self._partners.pop(guest.key, None)
        if partner:
            partner.close(str(error))
        state = partner.guest if partner else guest
        if self._is_stopped or not isinstance(state, GuestState):
            return
        if not isinstance(error, UserError | GroupBrokenError | OSError):
            logger.error("computing with %s has failed", guest.name, exc_info=error)
        has_paused_server = partner is not None and partner.is_connected
        self.roster.dismiss(state, error, retries_new_link=self._retries_at_once or not has_paused_server)

    def dismiss_at_fault(
        self, layout: Layout, group: RankGroup | None, error: Exception, suspects: Sequence[Machine] = ()
    ) -> None:
        """Dismiss the guest that has ended the layout's group. If none has, dismiss the `suspects`, or else all."""
        rank = group.heartbeats.rank_at_fault if group else None
        for machine in (suspects or layout.guests) if rank is None else [layout.guests[rank - 1]]:
            self.dismiss(machine, error)
        for machine in layout.guests:
            note = f"{machine.name} waits until the model is split again"
            self.report(machine, state="standby", note=note, **dict.fromkeys(FIGURES_OF_A_SPLIT))

    def dismiss_departed(self, machines: Iterable[Machine]) -> None:
        """Dismiss those of the machines whose negotiation has ended."""
        for machine in list(machines):
            try:
                self._partners[machine.key].check()
            except UserError as error:
                self.dismiss(machine, error)

    def put_on_standby(self, machine: Machine, layout: Layout, planner: LayoutPlanner) -> None:
        reason = "this one would add too little"
        if isinstance(layout, RankLayout) and planner.obstacles.stages:
            reason = f"it takes no further machine, because {planner.obstacles.stages}"
        elif len(layout.guests) == control.MAX_GUESTS:
            reason = "that is the most"
        elif not planner.obstacles.stages and planner.plan_stages([*layout.guests, machine]) is None:
            reason = "no layer is left that fits this one's free memory"
        self.dismiss(machine, StandbyError(f"the model is split into {layout}, and {reason}"))

    def remember(self, layout: Layout) -> None:
        """Store what the guests do in a layout that has proved itself, so that later starts choose the same."""
        for machine in layout.guests:
            if isinstance(layout, RankLayout):
                self._recall(machine.key).write_share(layout.guest_parts)
            else:
                self._recall(machine.key).write_stage()

    def reset_backoffs(self, layout: Layout) -> None:
        for machine in layout.guests:
            self.roster.reset_backoff(machine.key)

    @cached_property
    def _layer_files(self) -> LayerFiles:
        return LayerFiles(self._engine.source)

    @contextmanager
    def _dealing_with(self, machine: Machine, *, is_computing: bool = False) -> Iterator[Partner]:
        """Yield a guest's negotiation, and dismiss the guest if the block fails."""
        if machine.key not in self.machines:
            raise PartnerLostError(f"{machine.name} has left")
        try:
            yield self._partners[machine.key]
        except (UserError, OSError) as error:
            if is_computing and isinstance(error, TaskRefusedError):
                raise LayoutRefusedError(f"{machine.name} cannot fetch another part of the model: {error}") from None
            self.dismiss(machine, error)
            raise PartnerLostError(f"{machine.name} does not compute, because {error}", cause=str(error)) from None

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

    def _recall(self, guest_key: bytes) -> shares.RememberedPart:
        return shares.RememberedPart(guest_key, self._engine.source.name)

    @staticmethod
    def _end_with_partner(group: RankGroup, rank: int, partner: Partner) -> None:
        """End the group when a negotiation ends. While the group loads, its heartbeats would wait for minutes."""
        partner.call_on_stop(lambda reason: group.heartbeats.end(reason, rank))
