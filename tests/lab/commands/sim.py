"""`dspark sim`: run the production code in simulated worlds full of faults, and report violated invariants.

It runs a campaign, or one world of it, and prints the violations, the injected faults and the times to recover. A world
that fails is shrunk to the faults that matter, and printed with the command that reproduces it. An interrupt ends the
run after the current world, with a summary.
"""

import json
import logging
import secrets
import signal
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from dspark.startup.settings.common import Json

if TYPE_CHECKING:
    from tests.lab.sim.campaign import Tally

_PROGRESS_SECONDS, _LOG_SECONDS = 5.0, 60.0
"""The interval between progress lines on a terminal, and in a log file."""
_MAX_FAILURES_TO_SHRINK = 3
_SEED_BITS = 32


class Interrupt:
    """Set by SIGINT."""

    def __init__(self) -> None:
        self.asked = False

    def ask(self, *_: object) -> None:
        """Signal handler."""
        self.asked = True


@contextmanager
def _interruptible() -> Iterator[Interrupt]:
    interrupt = Interrupt()
    before = signal.signal(signal.SIGINT, interrupt.ask)
    try:
        yield interrupt
    finally:
        signal.signal(signal.SIGINT, before)


class Progress:
    """A line on stderr every few seconds; every minute where it is no terminal."""

    def __init__(self) -> None:
        self._shown = 0.0
        self._every = _PROGRESS_SECONDS if sys.stderr.isatty() else _LOG_SECONDS

    def __call__(self, tally: Tally, seconds: float) -> None:
        if seconds - self._shown < self._every:
            return
        self._shown = seconds
        faults = sum(tally.injected.values())
        hours = tally.virtual_ns / 3.6e12
        typer.echo(
            f"{tally.rounds:,} rounds, {tally.worlds} worlds, {faults:,} faults, {hours:.2f} virtual hours, "
            f"{tally.rounds / seconds:,.0f} rounds/s, {sum(tally.violations.values())} violations",
            err=True,
        )


def _table(result: dict[str, Any]) -> str:
    plain = {key: value for key, value in result.items() if not isinstance(value, dict | list)}
    lines = [
        f"{key:20} {value:>14,}" if isinstance(value, int) and key != "seed" else f"{key:20} {value}"
        for key, value in plain.items()
    ]
    lines += [f"{'fault':20} {'set':>8} {'injected':>9} {'verified':>9}"]
    lines += [f"{kind:20} {n['set']:>8} {n['injected']:>9} {n['verified']:>9}" for kind, n in result["by_kind"].items()]
    lines += [f"{'source of drafts':20} {'rounds':>8} {'verified':>9} {'accepted':>9}"]
    for source, n in result["by_source"].items():
        lines += [f"{source:20} {n['rounds']:>8} {n['verified']:>9} {n['accepted']:>9}"]
    return "\n".join(lines)


def _explain(result: dict[str, Any], plant: str | None, kinds: tuple[str, ...]) -> None:
    """Say how to see the failures again, and bring the first ones down to the faults that matter."""
    from tests.lab.sim.shrink import command, shrink

    for failure in result["failures"]:
        where = f"world {failure['world']} of {failure['rounds']} rounds"
        typer.echo(f"{failure['kind']} in {where}: {failure['detail']}", err=True)
    if result["failures"]:
        typer.echo("looking for the faults that matter; an interrupt ends the search", err=True)
    for failure in result["failures"][:_MAX_FAILURES_TO_SHRINK]:
        found = shrink(result["seed"], failure["world"], failure["rounds"], failure["kind"], plant, kinds)
        typer.echo(f"world {failure['world']}: {found.violation}", err=True)
        for fault in found.faults:
            typer.echo(f"  {fault}", err=True)
        typer.echo(f"  {command(found)}", err=True)


def sim(
    rounds: Annotated[int, typer.Option(min=1, help="The minimum number of rounds to complete.")] = 100_000,
    seed: Annotated[
        int | None, typer.Option(min=0, help="The same seed makes the same worlds; without one, a new one is drawn.")
    ] = None,
    as_json: Json = False,
    world: Annotated[int | None, typer.Option(min=0, help="Run this world of the seed alone.")] = None,
    faults: Annotated[str | None, typer.Option(help="Keep these faults of the world: 3,17,42, or none.")] = None,
    kinds: Annotated[str | None, typer.Option(help="Only these kinds of faults, many of them: drop,corrupt.")] = None,
    plant: Annotated[str | None, typer.Option(help="Plant this bug first, to see it caught; `list` names all.")] = None,
    trace: Annotated[Path | None, typer.Option(dir_okay=False, help="Write every event as a line of JSON.")] = None,
) -> None:
    """Run the engine, its ranks and the wire protocol in simulated worlds full of faults.

    The exit code is 1 if a world fails.
    """
    from tests.lab.sim import campaign, plants
    from tests.lab.sim.world import World

    if plant == "list":
        typer.echo("\n".join(f"{name:24} {one.summary}" for name, one in plants.PLANTS.items()))
        raise typer.Exit(0)
    if plant is not None and plant not in (*plants.PLANTS, *plants.RENAMED):
        raise typer.BadParameter(f"no bug is called {plant!r}; `--plant list` names all", param_hint="--plant")
    kept = _parse_fault_numbers(faults)
    chosen = _parse_kinds(kinds)
    if seed is None:
        seed = secrets.randbits(_SEED_BITS)
        typer.echo(f"seed {seed}", err=True)  # now, and not only with the result: a run that is killed has none
    started = time.monotonic()
    with (
        _interruptible() as interrupt,
        _without_memory_warnings(),
        trace.open("w") if trace else nullcontext() as lines,
        plants.planted(plant) if plant else nullcontext(),
    ):
        if world is None:
            tally = campaign.run(seed, rounds, Progress(), lambda: interrupt.asked, lines, chosen)
        else:
            tally = campaign.Tally()
            tally.add(World(seed, world, rounds, kept, lines, chosen).run(), rounds)
    result = campaign.report(tally, seed, time.monotonic() - started)
    typer.echo(json.dumps(result) if as_json else _table(result))
    if world is None or faults is None:
        _explain(result, plant, chosen)
    raise typer.Exit(0 if tally.clean else 1)


@contextmanager
def _without_memory_warnings() -> Iterator[None]:
    """Silence the warnings about low memory, which would be about a simulated host."""
    logger = logging.getLogger("dspark.process.hardware.device_health")
    logger.disabled = True
    try:
        yield
    finally:
        logger.disabled = False


def _parse_fault_numbers(faults: str | None) -> list[int] | None:
    if faults is None:
        return None
    try:
        return [int(one) for one in faults.split(",")] if faults not in ("", "none") else []
    except ValueError as error:
        raise typer.BadParameter("name faults by their numbers: 3,17,42", param_hint="--faults") from error


def _parse_kinds(kinds: str | None) -> tuple[str, ...]:
    from tests.lab.sim.faults import KINDS

    chosen = tuple(kinds.split(",")) if kinds else ()
    for kind in chosen:
        if kind not in KINDS:
            raise typer.BadParameter(f"no fault is called {kind!r}: {', '.join(KINDS)}", param_hint="--kinds")
    return chosen
