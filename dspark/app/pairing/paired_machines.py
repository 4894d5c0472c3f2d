"""Connects a server to its paired machines, which can draft, hold layers, or compute a part of the model.

A guest that holds layers in a llama.cpp RPC server *lends*. A guest that is a tensor-parallel rank or a pipeline stage
*computes*.

The commands `dspark serve` and `dspark spark` use this package only through `PairedMachines`, and import it only if a
machine may connect.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import Struct, field

from dspark.app.console import say
from dspark.app.pairing import borrowing, inviting
from dspark.app.pairing.first_wait import FirstWait
from dspark.app.pairing.offering import TaskPublisher
from dspark.app.serving import model_setup
from dspark.app.serving.endpoints import BoundEndpoint
from dspark.app.serving.model_setup import ResolvedModel
from dspark.app.serving.placement import RankPlacement
from dspark.app.serving.verifier_setup import VerifierRunner
from dspark.errors import UserError
from dspark.images.interface import NoImageEncoder
from dspark.startup.settings import ComputeMode, JoiningOptions, ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark_proto.join.messages import COMPUTE

if TYPE_CHECKING:
    from dspark.app.pairing.compute.negotiation import PairedGuests
    from dspark.app.pairing.compute.oversized import FixedSplit
    from dspark.app.pairing.drafting_guests import DraftingGuests
    from dspark.app.pairing.network.host import PairingHost
    from dspark.startup.described_target import DescribedTarget


class PairedMachines(Struct):
    """The listener to which paired machines connect, and the drafting task that it offers them."""

    host: PairingHost
    joining: JoiningOptions
    publisher: TaskPublisher
    fixed_split: FixedSplit | None = None
    """The first split of a target that is too large for this machine. `describe_target` sets it."""
    first_wait: FirstWait = field(default_factory=FirstWait)
    """Reports why the server cannot answer yet, while it waits for guests at start-up."""

    @property
    def allows_compute(self) -> bool:
        """Whether the options let a guest be a rank or a pipeline stage."""
        return self.joining.compute is not ComputeMode.OFF and not self.joining.lenders

    @property
    def forces_stages(self) -> bool:
        return self.allows_compute and self.joining.compute is ComputeMode.STAGES

    def invitation_lines(self) -> list[str]:
        return inviting.invitation_lines(self.host)

    def describe_target(self, options: ModelOptions, place: RankPlacement) -> tuple[ModelOptions, DescribedTarget]:
        """Read the target's config. If it does not fit, wait for guests that compute or lend. Raises UserError."""
        target = None
        is_forced = self.joining.compute is not ComputeMode.AUTO
        has_offered_compute = any(COMPUTE in guest.last_services for guest in self.host.guests)
        rank_may_come = is_forced or self.joining.invite or has_offered_compute
        if self.allows_compute and rank_may_come:
            from dspark.app.pairing.compute import oversized
            from dspark.startup import encoder_choice

            target = model_setup.describe(options, place)
            self.fixed_split = oversized.wait_for_guests(
                self._make_paired_guests(place),
                target.engine,
                options,
                self.joining,
                self.first_wait.report,
                has_image_encoder=encoder_choice.has_encoder(target, options),
            )
            if self.fixed_split:
                self.first_wait.report_arrival()
                return options, target
        options_and_target = borrowing.describe(options, place, self.host, self.joining, target, self.first_wait.report)
        self.first_wait.report_arrival()
        return options_and_target

    def serve(self, verifier: VerifierRunner, place: RankPlacement, endpoint: BoundEndpoint) -> None:
        """Load the target and serve it until a signal, split with the guests where that is worthwhile."""
        from dspark.app.pairing.compute.model_sizes import find_obstacles
        from dspark.app.pairing.compute.supervisor import ComputeSupervisor

        mode = self.joining.compute
        has_image_encoder = not isinstance(verifier.model.image_encoder, NoImageEncoder)
        obstacles = find_obstacles(verifier.model.pair.engine, mode, has_image_encoder=has_image_encoder)
        if self.fixed_split:  # its obstacles may also say that this machine is too small to be a pipeline stage
            obstacles = self.fixed_split.planner.obstacles
        refusal = obstacles.reason_against_any_split
        if not self.allows_compute:
            refusal = f"the server was started with {'--lenders' if self.joining.lenders else '--compute off'}"
        if refusal:
            loaded_verifier = verifier.load()
            self.first_wait.end()
            with self.refuse_compute(refusal, loaded_verifier.group_facts):
                verifier.serve(loaded_verifier, endpoint)
            return
        if has_image_encoder and mode.forces_ranks:
            say(f"warning: with --compute {mode}, images are refused while a machine computes: give --compute stages")
        is_forced = mode is not ComputeMode.AUTO
        guests = self._make_paired_guests(place)
        supervisor = ComputeSupervisor(guests, verifier, obstacles, self.fixed_split, is_forced=is_forced)
        supervisor.serve(endpoint, self.first_wait.end)

    def refuse_compute(self, reason: str, facts: dict[str, object] | None = None) -> AbstractContextManager[None]:
        """Return a context in which offers to compute are refused for `reason`. /ready shows them from `facts`."""
        from dspark.app.pairing.compute.refusing import refuse_offers
        from dspark.app.pairing.compute.roster import GuestRoster

        return refuse_offers(self.host, GuestRoster({} if facts is None else facts), reason)

    def _make_paired_guests(self, place: RankPlacement) -> PairedGuests:
        from dspark.app.pairing.compute.negotiation import PairedGuests

        return PairedGuests(self.host, self.publisher, place.options)

    @contextmanager
    def offer_drafting(self, model: ResolvedModel, options: VerifierOptions) -> Iterator[DraftingGuests]:
        """Ask the machines to draft for the model during the block, and yield a function that lists them."""
        from dspark.app.pairing.drafting_guests import DraftingGuests

        with self.publisher.publish(self.host, model, options.drafting, options.remembering):
            yield DraftingGuests(self.host, model.pair)


@contextmanager
def listen(joining: JoiningOptions) -> Iterator[PairedMachines | None]:
    """Listen for paired and invited machines during the block. Yield None if none can connect. Raises UserError."""
    publisher = TaskPublisher()
    with inviting.hosting(joining, publisher.services) as host:
        if host is None and joining.lenders:
            raise UserError(f"--lenders {joining.lenders}: no machine is paired: add --invite")
        if host is None:
            yield None
            return
        paired = PairedMachines(host, joining, publisher)
        try:
            yield paired
        finally:
            paired.first_wait.end()


@contextmanager
def listen_with_secret(joining: JoiningOptions, secret_file: Path | None) -> Iterator[PairedMachines]:
    """Listen for the lenders of `dspark spark`, which have its secret instead of a pairing. Raises UserError."""
    from dspark.app.pairing.network.addresses import parse_address
    from dspark.app.pairing.network.host import PairingHost
    from dspark.app.pairing.network.shared_secret import VERIFIER, SecretStore, lender_name

    if secret_file is None:
        raise UserError("--lenders: give the --secret-file that they have too, or invite them with `dspark serve`")
    store = SecretStore(secret_file, VERIFIER, "guest", [lender_name(number) for number in range(joining.lenders)])
    with closing(PairingHost(store, parse_address(joining.join_listen), {})) as host:
        yield PairedMachines(host, joining, TaskPublisher())
