"""What the engine needs of a link, or of a pool of them."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Protocol

from dspark.sampling.philox import Keys
from dspark_proto import ProposalReady
from dspark_spark.drafting.choice.drafter_choice import DrafterChoice
from dspark_spark.drafting.leases import DraftLease, DraftRequest, DraftRound, WorkerStatus
from dspark_spark.drafting.link.round_trip import RoundTripProbe


class DraftSource(Protocol):
    """The engine's source of drafts. Only `collect` may block, and no call raises for a worker's fault.

    The engine thread owns it. Three totals are cleared by their reader. `discards` counts requested proposals that
    never became ready, by cause. `failovers` counts failovers of a lease to another worker, by cause. `respeculations`
    holds, for each request whose worker was lost, the seconds until its next proposal. `proxy_restarts` counts lost
    UCX proxy processes, by cause.
    """

    discards: Counter[str]
    failovers: Counter[str]
    proxy_restarts: Counter[str]
    respeculations: list[float]

    @property
    def up(self) -> bool:
        """Whether some worker has accepted."""

    @property
    def reconnects(self) -> int:
        """How often a link was lost and came back, since start."""

    @property
    def generation_bumps(self) -> int:
        """Slot generations that went up, since start."""

    @property
    def sent_bytes(self) -> int:
        """The bytes of the frames sent for requests since the start."""

    @property
    def last_error(self) -> str | None:
        """What a person should know, None when all is well."""

    @property
    def workers(self) -> tuple[WorkerStatus, ...]:
        """All workers; may be read from any thread."""

    @property
    def choice(self) -> DrafterChoice | None:
        """The choice between the local drafter and remote ones, if the server makes one."""

    @property
    def round_trip_probes(self) -> Sequence[RoundTripProbe]:
        """The round-trip probes of the links."""

    @property
    def drops(self) -> Mapping[str, int]:
        """Frames dropped by cause since start."""

    def pump(self) -> None:
        """Take what has arrived, let timers run, reconnect when it is time. Never blocks."""

    def close(self) -> None:
        """Give every lease back and close the sockets."""

    def wait_up(self, timeout_s: float) -> bool:
        """Wait, from another thread than the engine's, until a worker has accepted."""

    def lease(self, lease: DraftLease) -> None:
        """Take a lease for a request; a worker opens it as soon as one can."""

    def release(self, lease: DraftLease) -> None:
        """The request is over."""

    def feed(self, lease: DraftLease) -> None:
        """Send context rows ahead of the first STEP, as far as credit goes."""

    def pace(self, rows: int | None) -> None:
        """Limit the context tokens sent to each worker until the next call. None, the default, means no limit."""

    def depth_limit(self, lease: DraftLease) -> int:
        """Deepest proposal that the lease's worker takes; 0 while it is not there."""

    def refusal(self, lease: DraftLease, asked: Sequence[DraftLease]) -> str:
        """Why no STEP may ask for this lease now, beside those `asked` already; empty when one may."""

    def step(self, requests: Sequence[DraftRequest]) -> DraftRound:
        """Ask for all requests' proposals; `refusal` must have been empty for each."""

    def collect(self, round_: DraftRound) -> dict[int, ProposalReady]:
        """Proposals by slot, once every awaited slot has answered or the round's deadline is over."""

    def proposal_keys(self, request: DraftRequest) -> Keys:
        """The key under which the worker draws what the request's last STEP asked for."""

    def invalid(self, lease: DraftLease, reason: str, cause: str = "invalid_row") -> None:
        """The lease's worker sent what passes every checksum and is wrong: quarantine this worker process."""

    def distrusts(self, lease: DraftLease) -> bool:
        """Whether the worker process that the lease's last STEP went to has been quarantined since."""
