"""Writes the pages of `--help` and `--help-all`.

`--help-all` lists every option of a command. `--help` does the same, unless the command has so many options that
`SHORT_PAGES` selects the everyday ones. Both take their texts from the options' declarations. In a list of commands,
only `--help-all` has the commands that test dspark itself.

The pages are plain text under headings, because typer's tables truncate long option names and give every flag a value.
"""

import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from dspark.app import console, laboratory, systems
from dspark.app.options import aliases, command_line
from dspark.process.output import logs

HELP_ALL = "--help-all"
HELP_FLAGS = ["--help", "-h", HELP_ALL]
"""The names of the parser's help option. `parse_args` notes which page was asked for."""
ARGUMENTS = "dspark.arguments"
"""A key in `context.meta`. Its value is the words that follow the command's name."""

_TESTING_TOOLS = ("soak", "conformance", *laboratory.COMMANDS)
_USER_BENCHMARKS = ("report", "spec")
TOPICS = {
    "Everyday commands": ("run", "serve", "chat", "install", "doctor", "status", "logs", "stop", "join", "pairings"),
    "Batches": ("run-batch",),
    "Models and disk space": ("pull", "ls", "rm", "hf"),
    "Remote workers": ("worker", "spark", "check", "keys", "outline", "plan"),
    "Clusters": ("launch", "apply", "restart"),
    "Training a drafter": ("train", "export"),
    "Benchmarks": ("bench",),
    "Tools that test dspark": _TESTING_TOOLS,
}
"""The headings of `dspark --help-all`, and their commands."""


def is_for_developers(path: Sequence[str]) -> bool:
    """Return whether a command only tests or measures dspark itself. `path` has the words after `dspark`."""
    match path:
        case ["bench", benchmark]:
            return benchmark not in _USER_BENCHMARKS
        case [name, *_]:
            return name in _TESTING_TOOLS
    return False


@dataclass(frozen=True, slots=True)
class ShortPage:
    """What `--help` shows of a command with many options. `examples` maps a purpose to its command line."""

    examples: Mapping[str, str]
    everyday_options: tuple[str, ...]


SHORT_PAGES = {
    "serve": ShortPage(
        examples={
            "Try dspark with a small default model": "dspark serve",
            "Serve a GGUF from the Hugging Face hub": "dspark serve Qwen/Qwen3-4B-GGUF:Q4_K_M --max-context 16K",
            "Choose the draft model yourself": "dspark serve Qwen/Qwen3-8B --drafter Qwen/Qwen3-0.6B",
            "Serve a local file to your network": "dspark serve model.gguf --host 0.0.0.0",
            "Let a second machine run the drafter": "dspark serve Qwen/Qwen3-8B --invite",
        },
        everyday_options=(
            "--target",
            "--max-context",
            "--slots",
            "--device",
            "--n-gpu-layers",
            "--quantization",
            "--drafter",
            "--num-speculative-tokens",
            "--host",
            "--port",
            "--api-key-file",
            "--all-models",
            "--invite",
            "--detach",
            "--config",
        ),
    ),
}
"""The short pages, by the name of their top-level command."""

_NAME_COLUMN_WIDTH = 24

_Entry = tuple[str, str]
"""The name of an option or a command, and its explanation."""
_Sections = dict[str, list[_Entry]]


class PlainHelpCommand(TyperCommand):
    """A command that accepts the aliases of its options, and has plain help pages."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        if ctx.resilient_parsing:  # the shell asks for completions, so a mistake on the line must not be reported
            return super().parse_args(ctx, args)
        if not set(args) & set(ctx.help_option_names):
            systems.check_command(ctx)
        args = command_line.resolve_aliases(ctx, args)
        command_line.refuse_repeated_input(ctx, args)
        ctx.meta[ARGUMENTS] = list(args)
        ctx.meta[HELP_ALL] = HELP_ALL in args
        remaining = super().parse_args(ctx, args)
        ctx.params = {name: command_line.expand_home(value) for name, value in ctx.params.items()}
        _warn_of_ignored_options(ctx)
        return remaining

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        short_page = SHORT_PAGES.get(ctx.command.name) if command_line.is_top_level(ctx) else None
        if short_page is None:
            _write_sections(formatter, _list_all_options(ctx))
            return
        _write_examples(formatter, short_page.examples)
        if ctx.meta.get(HELP_ALL):
            _write_sections(formatter, _list_all_options(ctx))
        else:
            _write_sections(formatter, _list_everyday_options(ctx, short_page))


class PlainHelpGroup(TyperGroup):
    """A group of commands with a plain help page. The root lists its commands by topic."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        ctx.meta[HELP_ALL] = HELP_ALL in args
        return super().parse_args(ctx, args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        command = super().get_command(ctx, cmd_name)
        path = [cmd_name] if ctx.parent is None else [ctx.info_name, cmd_name]
        if command is None and laboratory.has_command(path) and not ctx.resilient_parsing:
            raise laboratory.missing_error(f"`dspark {' '.join(path)}`")
        return command

    def format_help(self, ctx: Any, formatter: Any) -> None:
        self.format_usage(ctx, formatter)
        self.format_help_text(ctx, formatter)
        topics = TOPICS if ctx.parent is None else {"Commands": tuple(self.commands)}
        hidden_names = self._list_hidden_commands(ctx)
        sections: _Sections = {}
        for topic, names in topics.items():
            if visible_names := [name for name in names if name in self.commands and name not in hidden_names]:
                sections[topic] = [(name, self._summary(name)) for name in visible_names]
        if hidden_names:
            sections["More commands"] = [(HELP_ALL, "Also list the commands that test dspark itself.")]
        _write_sections(formatter, sections | _list_all_options(ctx))

    def _list_hidden_commands(self, ctx: Any) -> list[str]:
        path = [] if ctx.parent is None else [ctx.info_name]
        if ctx.meta.get(HELP_ALL) or is_for_developers(path):
            return []
        return [name for name in self.commands if is_for_developers([*path, name])]

    def _summary(self, name: str) -> str:
        return inspect.cleandoc(self.commands[name].help or "").partition("\n\n")[0]


def use_for_commands(*apps: typer.Typer) -> None:
    """Make every command of `apps` a `PlainHelpCommand`. Call this after all of them are registered."""
    for app in apps:
        for command in app.registered_commands:
            if command.cls is None or not issubclass(command.cls, PlainHelpCommand):
                command.cls = PlainHelpCommand


def _warn_of_ignored_options(context: Any) -> None:
    warnings = command_line.list_warnings(context)
    if warnings and context.params["log_format"] == "json":  # the command has not set up its log yet
        logs.configure(context.params["log_level"], "json", context.command.name)
    for warning in warnings:
        console.note(warning)


def _list_all_options(context: Any) -> _Sections:
    sections: _Sections = {}
    for parameter in context.command.params:
        if not parameter.hidden:
            heading = parameter.rich_help_panel or f"{parameter.param_type_name.title()}s"
            sections.setdefault(heading, []).append(_describe_parameter(context, parameter))
    options = sections.setdefault("Options", [])
    options.append(("-h, --help", "Show help and exit."))
    options.append((HELP_ALL, "Show help with every option and exit."))
    return sections


def _list_everyday_options(context: Any, page: ShortPage) -> _Sections:
    arguments = [parameter for parameter in context.command.params if parameter.param_type_name == "argument"]
    options = command_line.options_of(context.command)
    return {
        "Arguments": [_describe_parameter(context, argument) for argument in arguments],
        "Everyday options": [_describe_parameter(context, options[flag]) for flag in page.everyday_options],
        "More options": [(HELP_ALL, "Show every option of this command.")],
    }


def _describe_parameter(context: Any, parameter: Any) -> _Entry:
    name, explanation = parameter.get_help_record(context)
    other_names = aliases.other_names(parameter.opts[0], command_line.options_of(context.command))
    if other_names:
        explanation += f"  [also: {', '.join(other_names)}]"
    return name, explanation


def _write_examples(formatter: Any, examples: Mapping[str, str]) -> None:
    with formatter.section("Examples"):
        for purpose, command in examples.items():
            formatter.write_text(f"{purpose}:")
            formatter.write(f"    {command}\n")  # never wrapped, so that it can be pasted


def _write_sections(formatter: Any, sections: _Sections) -> None:
    for heading, entries in sections.items():
        with formatter.section(heading):
            formatter.write_dl(entries, col_max=_NAME_COLUMN_WIDTH)
