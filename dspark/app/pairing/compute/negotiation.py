"""The server's control session (*negotiation*) with one paired machine that may compute a part of the target.

The host measures the guest, assigns it a *task* (the files to download), and has it start the process that joins the
*group* of ranks or pipeline stages. The session lasts until the guest is dismissed. `control` has a diagram of the
messages.
"""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing

from msgspec import Struct

from dspark.app.pairing.compute import control, probes, tls
from dspark.app.pairing.network.host import GuestState, PairingHost
from dspark.app.pairing.offering import TaskPublisher
from dspark.errors import UserError
from dspark.startup.settings import ParallelismOptions
from dspark_proto.join.fields import sanitize_text
from dspark_proto.join.messages import COMPUTE, encode
from dspark_proto.join.task import Task
from dspark_proto.transports.tls_identity import TlsIdentity

NO_DRAFTING = "the plan is to compute with this one"
"""The reason that a guest is told when it is excluded from drafting."""


class PairedGuests(Struct, frozen=True):
    """A server's paired machines, and the options with which they become its ranks."""

    host: PairingHost
    publisher: TaskPublisher
    ranks: ParallelismOptions


class TaskRefusedError(UserError):
    """The guest cannot download its part. The negotiation stays open."""


class GuestNegotiation:
    """The control session with a guest that may compute a part of the target. Call `connect` and `measure_link` first.

    The methods raise UserError or OSError. With `stops_drafting`, the guest does not draft between `connect` and
    `close`. Its drafter would disturb the measurements, and the host can draft, as it is idle between two passes.
    """

    offer: control.Offer

    def __init__(self, guests: PairedGuests, guest: GuestState, *, stops_drafting: bool) -> None:
        self.guest = guest
        self.is_connected = False
        self.fetched_bytes = 0
        """The bytes of the latest task that the guest has downloaded."""
        self.leaves_at_s: float | None = None
        """The monotonic deadline by which the guest leaves, once it has announced its departure."""
        self.allows_hand_over = False
        """Whether a departing guest keeps computing until `close`, or until `leaves_at_s`.

        Otherwise nobody would copy the guest's KV cache, so its announcement ends the negotiation at once.
        """
        self._guests = guests
        self._stops_drafting = stops_drafting
        self._task_number: int | None = None
        self._fetched_task_number: int | None = None
        self._refusal: control.Refused | None = None
        self._last_progress_at_s = 0.0
        self._has_started_process = False
        self._is_in_group = False
        """Whether the guest computed in the current group when it was last assigned a task."""
        self._stop_reason: str | None = None
        self._on_stop: Callable[[str], None] = lambda reason: None
        self._stack = ExitStack()
        self._channel = self._stack.enter_context(closing(control.ControlChannel(guests.host.open(guest.key, COMPUTE))))
        self._set_awaiting_reply(True)

    def close(self, reason: str) -> None:
        """Tell the guest why it does not compute, release everything, and let it draft again."""
        with self._stack:
            self.stop(reason)

    def stop(self, reason: str) -> None:
        """End the negotiation, and any group with this guest. Any thread may call this. The first reason is kept."""
        self._channel.stop(reason)

    def check(self) -> None:
        """Raise StoppedError if the negotiation has ended."""
        if not self._channel.has_reader:
            self._channel.check()
        elif self._stop_reason is not None:
            raise control.StoppedError(self._stop_reason)

    def call_on_stop(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with the reason when the negotiation ends. It replaces any earlier listener."""
        self._on_stop = listener
        if self._stop_reason is not None:
            listener(self._stop_reason)

    def connect(self) -> None:
        """Receive the guest's `offer`, and accept a TLS connection on the group's port for the link probe."""
        self._channel.compare_releases()
        if self._stops_drafting:
            host = self._guests.host
            host.exclude_from_drafting(self.guest.key, NO_DRAFTING)
            self._stack.callback(host.exclude_from_drafting, self.guest.key, None)
        identity = TlsIdentity.generate()
        with self._listen() as listener:
            self._port = listener.port
            self._channel.send(control.Invite(identity.certificate, listener.port))
            self.offer = self._channel.receive(control.Offer)
            self._tls_context = tls.create_context(identity, self.offer.certificate, is_host=True)
            self._probe_connection = self._stack.enter_context(listener.accept(self._tls_context, self.check))
        self.is_connected = True

        self._channel.has_reader = True
        reader = threading.Thread(target=self._read_messages, name="partner", daemon=True)
        reader.start()
        self._stack.callback(reader.join)

    def measure_link(self) -> probes.LinkSpeed:
        """Measure the link over the connection that `connect` has accepted, and close that connection."""
        with self._probe_connection:
            return probes.measure_link(self._probe_connection)

    def assign(self, task: Task, *, is_in_group: bool = False) -> None:
        """Ask the guest to download a task, and return at once.

        With `is_in_group`, the guest holds cached prefixes meanwhile, so its link must still survive an outage.
        """
        self._is_in_group = is_in_group
        if task.number != self._task_number:
            self._task_number = task.number
            self._fetched_task_number = None
            self._refusal = None
            self.fetched_bytes = 0
            self._set_awaiting_reply(not is_in_group)  # before sending, which may block
            self._channel.send(control.Assign(encode(task)))
        self._set_awaiting_reply(not is_in_group and self._fetched_task_number != task.number)
        self._last_progress_at_s = time.monotonic()

    def has_fetched(self) -> bool:
        """Return whether the guest has the latest task. Raises TaskRefusedError or StoppedError."""
        self.check()
        if self._refusal is not None and self._refusal.task_number == self._task_number:
            self._task_number = None
            raise TaskRefusedError(sanitize_text(self._refusal.reason))
        if self._fetched_task_number == self._task_number:
            return True
        deadline_s = self._guests.ranks.load_deadline_s
        if time.monotonic() - self._last_progress_at_s > deadline_s:
            raise control.StoppedError(f"its download has made no progress for {deadline_s:g} s")
        return False

    def start(self, settings: control.RankSettings | control.StageSettings) -> tuple[socket.socket, socket.socket]:
        """Ask the guest to start a process on the latest task, and return its work and heartbeat connections."""
        self._set_awaiting_reply(True)
        with self._listen(self._port) as listener, ExitStack() as on_failure:
            self._channel.send(control.Start(settings))
            work = on_failure.enter_context(listener.accept(self._tls_context, self.check))
            heartbeats = listener.accept(self._tls_context, self.check)
            on_failure.pop_all()
        self._has_started_process = True
        self._set_awaiting_reply(False)
        return work, heartbeats

    def _set_awaiting_reply(self, is_waiting: bool) -> None:
        """Choose the link's timeout: it outlasts a network outage only if the guest computes and owes no reply."""
        self._guests.host.set_computing(self.guest.key, self._has_started_process and not is_waiting)

    def _listen(self, port: int | None = None) -> closing[tls.RankListener]:
        """Open the group's port. It is closed between its uses, since other guests need it too."""
        assert self.guest.address is not None
        return closing(tls.RankListener(self._guests.host.address, self.guest.address, port))

    def _read_messages(self) -> None:
        try:
            while True:
                self._channel.wait(None)
                message = self._channel.receive(control.Progress, control.Fetched, control.Refused, control.Leaving)
                if isinstance(message, control.Fetched):
                    self._set_awaiting_reply(not self._is_in_group and message.task_number != self._task_number)
                    self._fetched_task_number = message.task_number
                elif isinstance(message, control.Refused):
                    self._set_awaiting_reply(not self._is_in_group and message.task_number != self._task_number)
                    self._refusal = message
                elif isinstance(message, control.Leaving) and self.leaves_at_s is None:
                    ends_now = not self.allows_hand_over
                    self.leaves_at_s = time.monotonic() + message.within_s
                    if ends_now:
                        self.stop(control.GUEST_LEAVES)
                elif isinstance(message, control.Progress) and message.done_bytes != self.fetched_bytes:
                    self.fetched_bytes = message.done_bytes
                    self._last_progress_at_s = time.monotonic()
        except control.StoppedError as error:
            self._stop_reason = str(error)
            self._on_stop(self._stop_reason)
