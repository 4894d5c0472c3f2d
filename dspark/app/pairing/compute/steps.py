"""The actions (*steps*) with which a server splits its target across paired machines.

`LayoutPolicy.decide` returns a step, and the `supervisor` executes it. Each docstring names the policy's methods to
which the outcome must be reported. A guest's `key` is its public key. A *negotiation* is the control session with a
guest. A *layout* splits the target across host and guests, as tensor-parallel ranks or as pipeline stages.
"""

from typing import Literal

from msgspec import Struct

from dspark.app.pairing.compute.layouts import Layout


class WaitStep(Struct, frozen=True):
    """Do nothing for a moment. `shortage` says why no target is loaded, if the machines cannot hold it."""

    shortage: str | None = None


class MeasureStep(Struct, frozen=True):
    """Open a negotiation with a guest, and measure it. Report `on_measured` or `on_failed`."""

    key: bytes


class DismissStep(Struct, frozen=True):
    """End the negotiation with a guest, and say why on both machines. Nothing is reported."""

    key: bytes
    state: Literal["standby", "declined", "lost"]
    reason: str
    is_news: bool = True
    """Whether to warn the user. An announced departure and a repeated refusal are not news."""


class FetchStep(Struct, frozen=True):
    """Have the guests download their parts, while any current layout computes. This step repeats until they finish.

    Report `on_fetched` once all have them, or else `on_refused`, `on_failed` or `on_host_failed`.
    """

    layout: Layout


class LoadStep(Struct, frozen=True):
    """Copy the guests' cached prefixes to the host, end the current rank group, and load the target in `layout`.

    Without a layout, the host loads the target unsplit if it fits, and otherwise unloads it. Report `on_loaded` or
    `on_load_failed`. If the step fails before unloading, report `on_failed`, `on_leaving` or `on_host_failed`.
    """

    layout: Layout | None


class MeasureRealSpeedsStep(Struct, frozen=True):
    """Find the guests' speeds relative to the host in real passes. Report `on_real_speeds` or `on_lost`."""

    layout: Layout


class TimePassesStep(Struct, frozen=True):
    """Time the passes of the split target. Report `on_timed` or `on_lost`."""

    layout: Layout


class AnnounceStep(Struct, frozen=True):
    """Say that the guests compute in this layout, which has passed its timing or needs none. Nothing is reported."""

    layout: Layout


LayoutStep = (
    WaitStep | MeasureStep | DismissStep | FetchStep | LoadStep | MeasureRealSpeedsStep | TimePassesStep | AnnounceStep
)
