"""Runs a process as one rank of a split model, which starts its node's other ranks and joins the group.

Rank 0 is the *leader*, which serves the clients, and the other ranks are *followers*. When any rank fails, the whole
group ends. The *step deadline* is how long a rank may be late or silent before it counts as failed.
"""

import logging
import os
import secrets
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import replace
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn

from dspark import system
from dspark.app import console, interrupts
from dspark.app.options import binding
from dspark.app.serving import pinned_names
from dspark.app.serving.placement import RankPlacement
from dspark.errors import GroupBrokenError, UserError
from dspark.parallel import rendezvous
from dspark.parallel.group import RankGroup
from dspark.parallel.heartbeats import STOPPED
from dspark.process.hardware import device_health
from dspark.process.output import logs
from dspark_proto.transports import memlock

logger = logging.getLogger(__name__)

_FOLLOWER_GRACE_S = 1.0
"""The time that a rank gets to exit by itself after its group has ended."""
_LEADER_GRACE_S = 4.0
"""The same time for rank 0, which must also tell its clients."""
_FOLLOWER_STEP_DEADLINE_S = 1e6
"""The step deadline of a rank that rank 0 has started, which is in effect none.

Ctrl-Z suspends only rank 0, and its children must not treat that as a failure. Rank 0 enforces the real deadline.
"""


@dataclass(frozen=True, slots=True)
class RankProcess:
    """Everything that this process needs to join its rank group."""

    place: RankPlacement
    command: list[str]
    """The words after `dspark` that start another rank of this node, without the group's options."""
    device: str
    facts: dict[str, str]
    """The settings and digests on which all ranks must agree."""
    secret: bytes = field(repr=False)
    remedies: dict[str, str] = field(default_factory=dict)
    """The advice for a fact that differs, by its name."""
    private_network: bool = False
    """Whether the user has stated that nobody else can read the traffic between the nodes."""
    is_quiet: bool = False
    """Whether rank 0 and its children leave standard output alone, for a command that prints its result there."""

    @contextmanager
    def joined(
        self, is_stuck: Callable[[], bool] = lambda: True, before_exit: Callable[[str], None] = lambda reason: None
    ) -> Iterator[RankGroup]:
        """Join a new group for the duration of the block.

        If the block is still running shortly after the group has ended, and `is_stuck()` is true, the process exits.
        Nothing else can end a thread that hangs in a compute kernel. `before_exit` first gets the reason.
        """
        options = self.place.options
        is_child_of_rank_0 = options.local_rank > 0 and self.place.is_one_node
        has_left_block = threading.Event()

        def end_if_stuck(reason: str) -> None:
            if not has_left_block.wait(_FOLLOWER_GRACE_S if self.place.rank else _LEADER_GRACE_S) and is_stuck():
                before_exit(reason)
                _exit(reason)

        with ExitStack() as stack:
            group = RankGroup(
                self._rendezvous(stack),
                options.load_deadline_s,
                _FOLLOWER_STEP_DEADLINE_S if is_child_of_rank_0 else options.step_deadline_s,
                compact=options.rank_exchange == "compact",
            )
            stack.callback(group.close)
            stack.callback(has_left_block.set)
            group.heartbeats.on_end(
                lambda end_reason: threading.Thread(target=end_if_stuck, args=[end_reason], daemon=True).start()
            )
            if not self.is_quiet:
                group.on_start = lambda: _on_group_start(group)
            group.on_idle = device_health.DeviceWatch(self.device).poll
            with group.together(), device_health.probe_on_error(self.device):
                if self.device.startswith("cuda") and not self.place.is_one_node:
                    warn_of_memlock()
                backend = "tcp" if self.place.is_pipeline else options.distributed_backend.value
                group.connect(backend, self.device, private_network=self.private_network)
                yield group

    def _rendezvous(self, stack: ExitStack) -> rendezvous.Membership:
        """Start this node's other ranks if that is this rank's job, and wait until all ranks have connected."""
        place = self.place
        secret = self.secret
        port = self.place.port
        if place.options.local_rank:
            secret = bytes.fromhex(sys.stdin.readline())
            threading.Thread(target=_end_with_parent, daemon=True).start()
        elif place.owns_group:
            secret = secrets.token_bytes(32)
        listener = None
        if place.rank == 0:
            listener = stack.enter_context(
                rendezvous.listen(place.meeting_address, 0 if place.uses_torchrun_store else port)
            )
            port = listener.getsockname()[1]
        if place.uses_torchrun_store:
            from dspark.parallel.torch_backend import torchrun_port

            port = torchrun_port(place.address, place.port, port if listener else None, place.options.join_deadline_s)

        child_local_ranks = range(1, place.local_size) if place.starts_local_ranks else range(0)
        children = {
            local_rank: stack.enter_context(self._run_child_rank(local_rank, port, secret))
            for local_rank in child_local_ranks
        }

        def check_children() -> None:
            for local_rank, child in children.items():
                if (status := child.poll()) is not None:
                    error_type = UserError if status == 2 else GroupBrokenError
                    raise error_type(
                        f"rank {local_rank} ended with status {status} before it joined: see its lines above"
                    )

        if not place.owns_group and not place.options.local_rank:
            console.say(
                f"rank {place.rank} of {place.size} waits for the others at {place.meeting_address} port {port}"
            )
        encrypts = not (place.is_one_node or self.private_network)
        rank_info = rendezvous.RankInfo(
            place.rank, place.size, self.facts, place.options.join_deadline_s, secret, self.remedies, encrypts
        )
        if listener:
            return rendezvous.gather(listener, rank_info, check_children)
        return rendezvous.join(place.meeting_address, port, rank_info)

    @contextmanager
    def _run_child_rank(self, local_rank: int, port: int, secret: bytes) -> Iterator[subprocess.Popen[bytes]]:
        """Run another rank. It reads the secret from its standard input, and exits when that pipe closes."""
        options = replace(self.place.options, local_rank=local_rank, master_port=port)
        omitted_options = options.SPARK_ONLY if self.command[0] == "worker" else ()
        arguments = [*pinned_names.locate_models(self.command), *binding.arguments(options, without=omitted_options)]
        arguments += logs.child_arguments()
        arguments += ["--private-network"] if self.private_network else []
        command = [sys.executable, "-P", "-m", "dspark.cli", *arguments]
        stdout = subprocess.DEVNULL if self.is_quiet else None
        with system.Subprocess(command, stdin=subprocess.PIPE, stdout=stdout, bufsize=0) as child:
            try:
                assert child.stdin is not None
                child.stdin.write(f"{secret.hex()}\n".encode())
                yield child
            finally:
                with interrupts.ignored(), suppress(subprocess.TimeoutExpired):
                    child.wait(0.5)  # time to print why it failed
                child.kill()


def warn_of_memlock(cards: Path = Path("/sys/class/infiniband")) -> None:
    """Warn if the memlock limit is too low for RDMA.

    NCCL itself says only "unhandled system error", and the launcher's preflight cannot see into a pod or systemd unit.
    """
    limit = memlock.limit_bytes()
    if limit is not None and limit < 1 << 30 and any(cards.glob("*")):
        logger.warning("memlock is %d KiB, and NCCL needs more for RDMA: %s", limit >> 10, memlock.REMEDY)


def _on_group_start(group: RankGroup) -> None:
    def leave_when_idle(_number: int, _frame: object) -> None:
        if group.leaving:
            raise SystemExit(0)
        group.leaving = True

    if group.rank:  # supervisors signal all ranks at once, and rank 0 needs the others while it drains
        signal.signal(signal.SIGTERM, leave_when_idle)
        signal.signal(signal.SIGINT, leave_when_idle)
    console.say(f"rank {group.rank} of {group.size} ready (epoch {group.epoch}, {group.backend})")


def _end_with_parent() -> None:
    os.read(sys.stdin.fileno(), 1)
    _exit("the rank that started this one has died")


def _exit(reason: str) -> NoReturn:
    logs.exit_at_once(reason, 0 if reason == STOPPED else GroupBrokenError.EXIT_STATUS)
