"""Ties the classes of `settings` to the command line, to `--config` files and to the roles' own settings.

A field's annotation declares its option. Everything else follows by name, so no other place lists the options.
"""

from __future__ import annotations

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, TypeVar, get_args, get_type_hints

import typer

from dspark.app.options import aliases, command_line

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

    from dspark.app.options.config_file import Value

Settings = TypeVar("Settings", bound="DataclassInstance")


def command(
    run: Callable[..., None], *, defaults: Mapping[str, object] | None = None, without: Collection[str] = ()
) -> Callable[..., None]:
    """`run` as a typer command: a parameter whose type is a dataclass becomes one option per field, and `--config` is
    added. defaults: fields whose default is another one in this command. without: fields that it does not offer.
    """
    declared = inspect.signature(run, eval_str=True).parameters.values()
    groups = {item.name: item.annotation for item in declared if dataclasses.is_dataclass(item.annotation)}
    members = {name: list(_parameters(group, defaults or {}, without)) for name, group in groups.items()}
    parameters = [_keyword(item.name, item.annotation, item.default) for item in declared if item.name not in groups]
    parameters += [_keyword("config", _Config, None), *(item for group in members.values() for item in group)]

    @functools.wraps(run)
    def with_settings(config: Path | None, **values: Any) -> None:
        settings = {name: _gather(group, members[name], values) for name, group in groups.items()}
        run(**settings, **values)

    vars(with_settings)["__signature__"] = inspect.Signature(parameters)
    with_settings.__annotations__ = {item.name: item.annotation for item in parameters}
    return with_settings


def fill(kind: type[Settings], *groups: DataclassInstance, **others: object) -> Settings:
    """A role's settings: `others`, and every field that one of the groups has under the same name."""
    wanted = [field.name for field in dataclasses.fields(kind)]
    shared = {name: getattr(group, name) for group in groups for name in wanted if hasattr(group, name)}
    return kind(**(shared | others))


def arguments(*groups: DataclassInstance, without: Collection[str] = ()) -> list[str]:
    """The command line that gives a child process these settings."""
    words: list[str] = []
    for group in groups:
        for parameter in _parameters(type(group), {}, without):
            value = getattr(group, parameter.name)
            flag, opposite = _flags(parameter)
            if isinstance(value, bool):
                words += [] if value == parameter.default else [flag if value else opposite]
            elif value is not None:
                for item in value if isinstance(value, list) else [value]:
                    words += [flag, str(item)]
    return words


def file_defaults(context: typer.Context, section: Value) -> dict[str, object]:
    """The values that a section of a file gives the options of a command, each checked by the option's own parser.

    A key is any name of an option, with `-` or `_`. Raises UserError that names the line and the field.
    """
    options = {flag: one for flag, one in command_line.options_of(context.command).items() if not one.is_eager}
    values: dict[str, object] = {}
    lines: dict[str, int] = {}
    for key, value in section.fields().items():
        spelled = aliases.as_flag(key)
        if (flag := aliases.own_name(spelled, options)) is None:
            keys = ", ".join(dict.fromkeys(one.opts[0][2:] for one in options.values() if not one.hidden))
            remedy = command_line.hint(context, spelled) or f"use {keys}"
            raise value.error(f"`dspark {context.info_name}` has no such option: {remedy.replace('mean --', 'mean ')}")
        option = options[flag]
        name = str(option.name)
        if name in lines:
            raise value.error(f"line {lines[name]} sets the same option: keep one of them")
        lines[name] = value.line
        if value.is_empty:
            # Not the default: an empty `api-key-file:` would leave the endpoint open without a word.
            raise value.error("it has no value: give one, or delete the line")
        written = [item.text() for item in value.items()] if option.multiple else value.text()
        try:
            parsed = option.process_value(context, written)
        except typer.BadParameter as error:
            raise value.error(error.message) from None
        values[name] = parsed != (flag in option.secondary_opts) if isinstance(parsed, bool) else written
    return values


def _read_config(context: typer.Context, path: Path | None) -> Path | None:
    if path is not None:
        from dspark.app.options import config_file

        context.default_map = file_defaults(context, config_file.read(path, "--config"))
    return path


_Config = Annotated[
    Path | None,
    typer.Option(
        callback=_read_config,
        is_eager=True,
        help="A YAML or JSON file with options of this command, such as `max-context: 4096`. The command line "
        "overrides it.",
    ),
]


def _keyword(name: str, annotation: object, default: object) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)


def _parameters(group: Any, defaults: Mapping[str, object], without: Collection[str]) -> Iterator[inspect.Parameter]:
    """One parameter per field; `--help` shows them under the group's title."""
    hints = get_type_hints(group, include_extras=True)
    for field in dataclasses.fields(group):
        if field.name not in without:
            kind, shared = get_args(hints[field.name])
            option = copy.copy(shared)
            option.rich_help_panel = shared.rich_help_panel or group.TITLE
            yield _keyword(field.name, Annotated[kind, option], defaults.get(field.name, field.default))


def _gather(group: Any, members: list[inspect.Parameter], values: dict[str, Any]) -> Any:
    return group(**{member.name: values.pop(member.name) for member in members})


def _flags(parameter: inspect.Parameter) -> tuple[str, str]:
    """An option's flag, and the one that turns it off."""
    name = parameter.name.replace("_", "-")
    # Inside Annotated, typer keeps an option's first name in `default`.
    named = get_args(parameter.annotation)[1].default
    flag, _, opposite = (named if isinstance(named, str) else f"--{name}/--no-{name}").partition("/")
    return flag, opposite
