"""The steps that `Decisions` asks for. Each one's docstring names the methods by which its outcome is reported."""

from dataclasses import dataclass
from typing import Literal

from dspark.app.joining.compute.layouts import Layout


@dataclass(frozen=True, slots=True)
class Wait:
    """Do nothing for a moment. `shortage` says why the target is down, if the guests cannot hold it."""

    shortage: str | None = None


@dataclass(frozen=True, slots=True)
class Measure:
    """Open a negotiation with a guest, and measure it. Report `on_measured` or `on_failed`."""

    key: bytes


@dataclass(frozen=True, slots=True)
class Dismiss:
    """End the negotiation with a guest, and say why on both machines. Nothing is reported."""

    key: bytes
    state: Literal["standby", "declined", "lost"]
    reason: str
    is_news: bool = True
    """Whether the user should hear of it. A departure is their own doing, and a second refusal only repeats one."""


@dataclass(frozen=True, slots=True)
class Fetch:
    """Have the guests download their parts, while any current layout computes. It is asked for again and again.

    Report `on_fetched` once all have them, or else `on_refused`, `on_failed` or `on_host_failed`.
    """

    layout: Layout


@dataclass(frozen=True, slots=True)
class Load:
    """Hand the cached prefixes over, end the current group, and load the target in `layout`.

    Without a layout, the host loads a target that fits it whole, and leaves any other one down. Report `on_loaded` or
    `on_load_failed`. If the current target is still there, report `on_failed`, `on_leaving` or `on_host_failed`.
    """

    layout: Layout | None


@dataclass(frozen=True, slots=True)
class MeasureRealSpeeds:
    """Find the guests' speeds over the host's in real passes. Report `on_real_speeds` or `on_lost`."""

    layout: Layout


@dataclass(frozen=True, slots=True)
class TimePasses:
    """Time the passes of the split target. Report `on_timed` or `on_lost`."""

    layout: Layout


@dataclass(frozen=True, slots=True)
class Announce:
    """Say that the guests compute in this layout, which has passed its trials. Nothing is reported."""

    layout: Layout


Step = Wait | Measure | Dismiss | Fetch | Load | MeasureRealSpeeds | TimePasses | Announce
