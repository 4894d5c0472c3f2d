"""Registers the commands that test dspark. Each imports its implementation only when it runs."""

import typer

from tests.lab.commands import chaos, fuzz, prove, sim


def register(app: typer.Typer) -> None:
    """Add the commands that `dspark.app.laboratory.COMMANDS` names."""
    for command in (prove.prove, fuzz.fuzz, sim.sim, chaos.chaos):
        app.command()(command)
