"""`--help` as plain text under headings. typer's tables cut long option names short and give every flag a value."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from dspark.app import systems
from dspark.app.options import aliases, command_line

TOPICS = {
    "Serve": ("serve", "chat", "spark", "worker", "outline", "keys", "check", "doctor"),
    "Several machines": ("join", "pairings", "launch", "status", "logs", "stop", "restart", "plan"),
    "Train": ("train", "export"),
    "Measure": ("bench", "prove", "soak"),
    "Develop": ("conformance", "fuzz", "sim", "chaos"),
}
"""The headings of `dspark --help`, and their commands."""

_NAME_COLUMN = 24


class Command(TyperCommand):
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if not set(args) & set(ctx.help_option_names):
            systems.check_command(ctx)
        return super().parse_args(ctx, command_line.in_own_words(ctx, args))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        _write_page(self, ctx, formatter, {})


class Group(TyperGroup):
    def format_help(self, ctx: Any, formatter: Any) -> None:
        topics = TOPICS if ctx.parent is None else {"Commands": tuple(self.commands)}
        listed = {topic: [(name, self._summary(name)) for name in names] for topic, names in topics.items()}
        _write_page(self, ctx, formatter, listed)

    def _summary(self, name: str) -> str:
        return inspect.cleandoc(self.commands[name].help or "").partition("\n\n")[0]


def use_for_commands(*apps: typer.Typer) -> None:
    """Call it after every command is registered."""
    for app in apps:
        for command in app.registered_commands:
            command.cls = Command


def _write_page(command: Any, context: Any, formatter: Any, commands: Mapping[str, list[tuple[str, str]]]) -> None:
    command.format_usage(context, formatter)
    command.format_help_text(context, formatter)
    sections = dict(commands)
    for parameter in command.get_params(context):
        record = parameter.get_help_record(context)
        if record is not None:
            if others := aliases.other_names(parameter.opts[0], command_line.options_of(command)):
                record = record[0], f"{record[1]}  [also: {', '.join(others)}]"
            heading = getattr(parameter, "rich_help_panel", None) or f"{parameter.param_type_name.title()}s"
            sections.setdefault(heading, []).append(record)
    for heading, records in sections.items():
        with formatter.section(heading):
            formatter.write_dl(records, col_max=_NAME_COLUMN)
