"""Creates the *members* of a draft pool: each worker's address, with the handshake (HELLO) for its drafter checkpoint.

A worker may serve another checkpoint than the configured drafter, which allows a rolling swap. That checkpoint must
read the same taps, since those cannot change while the engine runs. No member is made for a checkpoint that does not
fit.
"""

import secrets
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

from msgspec import Struct

from dspark.drafters.kind import DrafterSpec
from dspark.drafters.register import kind_of
from dspark.errors import UserError
from dspark.models.segments import Target
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.startup.drafter_inputs import guess_tap_streams
from dspark.startup.speculative import ResolvedDrafter
from dspark.targets.checkpoint_line import in_line
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import TargetOutline
from dspark_proto import Compatibility, HelloParameters, spoken_versions
from dspark_proto.auth import Authentication
from dspark_proto.limits import IN_FLIGHT_MIN
from dspark_proto.transports import Security, TransportError
from dspark_proto.transports.base import ClientTransport
from dspark_proto.transports.inproc import IN_PROCESS
from dspark_proto.transports.opening import open_isolated_client
from dspark_proto.transports.security import check_fits
from dspark_spark.drafting.pool_members import PoolMember
from dspark_spark.drafting.workers_file import WorkerLine


class UnusableCheckpointError(UserError):
    """A line of the workers file names a checkpoint that is missing, or does not fit this verifier."""


@runtime_checkable
class InProcessDrafter(Protocol):
    """A `LocalDrafter` in this process, which runs a step whenever its transport is polled."""

    def connect(self) -> ClientTransport: ...

    def load(self, target: Target, cache: Any, locate_request: Callable[[int], tuple[int, int] | None]) -> None:
        """Load the drafter before the engine starts, or raise UserError.

        `locate_request` maps a session id to the request's slot and its number of committed KV entries.
        It returns None unless that request is decoding.
        """


class MemberMaker(Struct, frozen=True):
    """Creates pool members from shared settings. `slots` is the engine's count, and `deadline_ms` limits a round."""

    source: TargetOutline  # the target model
    tokenizer: ChatTokenizer | bytes  # the target's tokenizer, or its hash
    drafter: ResolvedDrafter
    security: Security
    slots: int
    deadline_ms: int
    allow_v1: bool
    """Whether a worker that refuses protocol version 2 is offered version 1."""
    own: InProcessDrafter | None = None
    """The drafter that runs inside this process, if any."""
    checkpoint_line: str | None = None
    """The name that stands for the target's weights in HELLO, if any."""

    def make(self, lines: Sequence[WorkerLine]) -> list[PoolMember]:
        """Return a member for each line. Raises UserError for an unusable secret, address or checkpoint."""
        return [self._member(line) for line in lines]

    def _member(self, line: WorkerLine) -> PoolMember:
        in_process_drafter = self.own if line.address == IN_PROCESS else None
        if not in_process_drafter:
            self._check_transport(line)
        config, compatibility = self._read_checkpoint(line)
        parameters = HelloParameters(
            compatibility,
            epoch=secrets.randbits(64),
            max_slots=self.slots,
            max_depth=min(self.drafter.depth, config.max_depth),
            max_support=self.drafter.max_support,
            max_in_flight=max(IN_FLIGHT_MIN, self.slots),
            step_deadline_ms=self.deadline_ms,
            dense_rows=self.drafter.dense,
            bare_tokens=True,
            versions=spoken_versions(compatibility, drafter=False, allow_v1=self.allow_v1),
            authentication=None if in_process_drafter else self._authentication(line.address),
        )
        connect: Callable[[], ClientTransport] = partial(open_isolated_client, line.address, self.security)
        if in_process_drafter:
            connect = in_process_drafter.connect
        location = config.location.as_posix()
        target_name = in_line(self.source, self.checkpoint_line).name
        return PoolMember(line.address, parameters, self.deadline_ms, connect, location, target_name)

    def _check_transport(self, line: WorkerLine) -> None:
        try:
            check_fits(line.address, self.security)
        except TransportError as error:
            raise line.error(str(error)) from None

    def _read_checkpoint(self, line: WorkerLine) -> tuple[DrafterSpec, Compatibility]:
        """Return the configuration of the checkpoint that this worker serves, and how HELLO describes it."""
        try:
            config = self.drafter.config if line.drafter is None else self._other_config(line.drafter)
            return config, config.compatibility(
                in_line(self.source, self.checkpoint_line), tokenizer_hash(self.tokenizer)
            )
        except UserError as error:
            if line.drafter is None:
                raise
            raise line.error(str(error), UnusableCheckpointError) from None

    def _other_config(self, directory: Path) -> DrafterSpec:
        """Read another checkpoint's config. Raises UserError unless it reads the same taps as `drafter`."""
        config = kind_of(str(directory)).read(str(directory), self.source.config)
        tapped_layers = self.drafter.config.target_layer_ids
        if config.target_layer_ids != tapped_layers:
            raise UserError(
                f"{directory}: it taps target layers {list(config.target_layer_ids)}, and this verifier keeps "
                f"{list(tapped_layers)}: start another verifier for it"
            )
        if self.drafter.tap_streams:
            trained_on = guess_tap_streams(config, self.source)
            if trained_on != guess_tap_streams(self.drafter.config, self.source):
                raise UserError(
                    f'{directory}: it reads "{trained_on}" taps, unlike this verifier\'s drafter: '
                    "start another verifier for it"
                )
        return config

    def _authentication(self, address: str) -> Authentication | None:
        try:
            return self.security.authentication(address)
        except TransportError as error:
            raise UserError(str(error), option="--secret-file") from None
