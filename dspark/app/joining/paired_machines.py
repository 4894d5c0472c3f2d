"""Gives a server everything that its paired machines can do for it: draft, and hold layers of the target.

`serve` and `spark` use this package only through `PairedMachines`, and import it only if a machine may connect.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from dspark.app.joining import borrowing, inviting
from dspark.app.joining.offering import TaskPublisher
from dspark.app.options.settings import Joining, ModelOptions
from dspark.app.serving.model_setup import ResolvedModel
from dspark.app.serving.placement import RankPlacement
from dspark.app.serving.verifier_setup import VerifierOptions
from dspark.errors import UserError

if TYPE_CHECKING:
    from dspark.app.joining.drafting_guests import DraftingGuests
    from dspark.pairing.host import Host
    from dspark.startup.pair import DescribedTarget


@dataclass(frozen=True, slots=True)
class PairedMachines:
    """The listener to which paired machines connect, and the drafting task that it offers them."""

    host: Host
    joining: Joining
    publisher: TaskPublisher

    def invitation_lines(self) -> list[str]:
        return inviting.invitation_lines(self.host)

    def describe_target(self, options: ModelOptions, place: RankPlacement) -> tuple[ModelOptions, DescribedTarget]:
        """Describe the target, with layers on lenders if it needs them. Raises UserError."""
        return borrowing.describe(options, place, self.host, self.joining)

    @contextmanager
    def offer_drafting(self, model: ResolvedModel, options: VerifierOptions) -> Iterator[DraftingGuests]:
        """Ask the machines to draft for the model during the block, and yield a function that lists them."""
        from dspark.app.joining.drafting_guests import DraftingGuests

        with self.publisher.publish(self.host, model, options.drafting, options.remembering):
            yield DraftingGuests(self.host)


@contextmanager
def listen(joining: Joining) -> Iterator[PairedMachines | None]:
    """Listen for paired and invited machines during the block. Yield None if none can connect. Raises UserError."""
    publisher = TaskPublisher()
    with inviting.hosting(joining, publisher.services) as host:
        if host is None and joining.lenders:
            raise UserError(f"--lenders {joining.lenders}: no machine is paired: add --invite")
        yield PairedMachines(host, joining, publisher) if host else None


@contextmanager
def listen_with_secret(joining: Joining, secret_file: Path | None) -> Iterator[PairedMachines]:
    """Listen for the lenders of `dspark spark`, which have its secret instead of a pairing. Raises UserError."""
    from dspark.pairing.addresses import parse_address
    from dspark.pairing.host import Host
    from dspark.pairing.shared_secret import VERIFIER, SecretStore, lender_name

    if secret_file is None:
        raise UserError("--lenders: give the --secret-file that they have too, or invite them with `dspark serve`")
    store = SecretStore(secret_file, VERIFIER, "guest", [lender_name(number) for number in range(joining.lenders)])
    host = Host(store, parse_address(joining.join_listen), {})
    try:
        yield PairedMachines(host, joining, TaskPublisher())
    finally:
        host.close()
