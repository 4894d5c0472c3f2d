"""Turns the dataclasses of `dspark.startup.settings` into options and `--config` keys, and back into command lines.

So each option is declared once, for all commands, files and child processes. Such a dataclass is a *group*, and each
field's annotation declares a typer option. A *bundle* is a dataclass of several groups and options. `AUTO` marks a
setting that the user leaves to dspark. typer reports None for it, so this module translates in both directions.
"""

import copy
import dataclasses
import functools
import inspect
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_args, get_type_hints

import typer

from dspark.app.options import aliases, command_line
from dspark.startup.request import AUTO, Auto
from dspark.startup.settings.common import PARSED_AUTO

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

    from dspark.app.options.config_file import ConfigValue

MODEL_SECTIONS = "dspark.model_sections"
"""A key in `context.meta`. Its value is the sections under `models` in the --config of `dspark serve`."""


class OptionBundle:
    """The base of a dataclass that stands for many parameters of a command. Each field is a group or one option."""

    __slots__ = ()


def command(
    run: Callable[..., None], *, defaults: Mapping[str, object] | None = None, without: Collection[str] = ()
) -> Callable[..., None]:
    """Wrap `run` as a typer command with `--config`, and with one option for each field of its dataclass parameters.

    `defaults` gives some fields another default in this command, and `without` names fields that it does not offer.
    """
    defaults = defaults or {}
    # Flatten the bundles and then the groups into the signature that typer sees. `with_settings` reverses that.
    run_parameters = inspect.signature(run, eval_str=True).parameters.values()
    bundles = {item.name: item.annotation for item in run_parameters if _is_bundle(item.annotation)}
    unbundled_parameters = [parameter for item in run_parameters for parameter in _unbundle(item)]
    groups = {item.name: item.annotation for item in unbundled_parameters if dataclasses.is_dataclass(item.annotation)}
    _check_field_names([*defaults, *without], groups.values())
    parameters_by_group = {name: list(_group_parameters(group, defaults, without)) for name, group in groups.items()}
    parameters = [
        _keyword_parameter(item.name, item.annotation, item.default)
        for item in unbundled_parameters
        if item.name not in groups
    ]
    parameters.append(_keyword_parameter("config", _Config, None))
    for group_parameters in parameters_by_group.values():
        parameters += group_parameters

    @functools.wraps(run)
    def with_settings(config: Path | None, **values: Any) -> None:
        settings = {name: _pop_group(group, parameters_by_group[name], values) for name, group in groups.items()}
        values |= settings
        for name, bundle in bundles.items():
            values[name] = bundle(**{field.name: values.pop(field.name) for field in dataclasses.fields(bundle)})
        run(**values)

    vars(with_settings)["__signature__"] = inspect.Signature(parameters)
    with_settings.__annotations__ = {item.name: item.annotation for item in parameters}
    return with_settings


def is_given(context: typer.Context, parameter: str) -> bool:
    """Return whether the command line or a `--config` file sets this parameter of the running command."""
    source = context.get_parameter_source(parameter)
    if source is None:
        raise TypeError(f"`{context.info_name}` has no parameter {parameter!r}")
    return source.name != "DEFAULT"


def arguments(*groups: DataclassInstance, without: Collection[str] = ()) -> list[str]:
    """Return the command line that gives a child process these settings, except the fields in `without`."""
    _check_field_names(without, groups)
    words: list[str] = []
    for group in groups:
        for parameter in _group_parameters(type(group), {}, without):
            value = getattr(group, parameter.name)
            flag, opposite = _flags(parameter)
            if isinstance(value, bool):
                if value != parameter.default:
                    words.append(flag if value else opposite)
            elif value == parameter.default and aliases.reason_to_ignore(flag, str(value)):
                continue  # the child would warn that it ignores an option which the user has never given
            elif value is not None and value is not AUTO:
                for item in value if isinstance(value, list) else [value]:
                    words += [flag, str(item)]
    return words


def _check_field_names(names: Iterable[str], groups: Iterable[Any]) -> None:
    """Raise TypeError for a name that is no field. mypy cannot check these strings after a field is renamed."""
    unknown = set(names) - {field.name for group in groups for field in dataclasses.fields(group)}
    if unknown:
        raise TypeError(f"these are not fields of the settings: {', '.join(sorted(unknown))}")


def file_defaults(context: typer.Context, section: ConfigValue, *, without: Collection[str] = ()) -> dict[str, object]:
    """Return the values that a section of a file gives a command's options, each checked by the option's parser.

    A key is any name of an option, with `-` or `_`. The keys in `without` are skipped. Raises UserError that names the
    line and the field.
    """
    options = {
        flag: candidate
        for flag, candidate in command_line.options_of(context.command).items()
        if not candidate.is_eager
    }
    values: dict[str, object] = {}
    line_by_option: dict[str, int] = {}
    for key, value in section.fields("target: MODEL").items():
        spelled_flag = aliases.as_flag(key)
        if key in without or command_line.ignore_harmless_key(context, spelled_flag, value):
            continue
        if (flag := aliases.canonical_flag(spelled_flag, options)) is None:
            visible_keys = [candidate.opts[0][2:] for candidate in options.values() if not candidate.hidden]
            keys = ", ".join(dict.fromkeys(visible_keys))
            remedy = command_line.hint(context, spelled_flag) or f"use {keys}"
            raise value.error(f"`dspark {context.info_name}` has no such option: {remedy.replace('mean --', 'mean ')}")
        option = options[flag]
        name = str(option.name)
        if name in line_by_option:
            raise value.error(f"line {line_by_option[name]} sets the same option: keep one of them")
        line_by_option[name] = value.line
        if value.is_empty:
            # Falling back to the default is unsafe: an empty `api-key-file:` would silently leave the endpoint open.
            raise value.error("it has no value: give one, or delete the line")
        written_text = [item.text() for item in value.items()] if option.multiple else value.text()
        try:
            parsed = option.process_value(context, written_text)
        except typer.BadParameter as error:
            raise value.error(error.message) from None
        is_negated = flag in option.secondary_opts  # as in `no-ui: true`
        values[name] = (parsed != is_negated) if isinstance(parsed, bool) else written_text
    return values


def _read_config(context: typer.Context, path: Path | None) -> Path | None:
    """Make the values in the --config the defaults of the running command. typer calls this before other options."""
    if path is None:
        return None
    from dspark.app.options import config_file

    file = config_file.read(command_line.expand_home(path), "--config")
    models = file.fields().get("models") if "--all-models" in command_line.options_of(context.command) else None
    defaults = file_defaults(context, file, without=["models"] if models else [])
    if models:
        if not models.fields("NAME: {target: MODEL}"):
            raise models.error("it has no value: indent the models' names below it, or delete the line")
        context.meta[MODEL_SECTIONS] = models.fields()
        if section := models.fields().get(context.params.get("gateway_model", "")):  # this process serves that model
            defaults |= file_defaults(context, section)
    context.default_map = defaults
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


def _is_bundle(annotation: object) -> bool:
    return isinstance(annotation, type) and issubclass(annotation, OptionBundle)


def _unbundle(parameter: inspect.Parameter) -> list[inspect.Parameter]:
    """Return one parameter for each field of a bundle, or else the parameter itself."""
    if not _is_bundle(parameter.annotation):
        return [parameter]
    hints = _read_hints(parameter.annotation)
    fields = dataclasses.fields(parameter.annotation)
    return [_keyword_parameter(field.name, hints[field.name], field.default) for field in fields]


@functools.cache
def _read_hints(group: type) -> Mapping[str, Any]:
    """Return the annotations of a dataclass. Evaluating them is slow, and several commands share each group."""
    return get_type_hints(group, include_extras=True)


def _keyword_parameter(name: str, annotation: object, default: object) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, annotation=annotation, default=default)


def _group_parameters(
    group: Any, defaults: Mapping[str, object], without: Collection[str]
) -> Iterator[inspect.Parameter]:
    """Yield one parameter per field. `--help` shows them under the group's title."""
    hints = _read_hints(group)
    for field in dataclasses.fields(group):
        if field.name not in without:
            value_type, shared_option = get_args(hints[field.name])
            option = copy.copy(shared_option)
            option.rich_help_panel = shared_option.rich_help_panel or group.TITLE
            default = defaults.get(field.name, field.default)
            if field.default is AUTO:
                (number_type,) = set(get_args(value_type)) - {Auto}
                value_type = number_type | None
            if default is AUTO:
                default = field.metadata.get(PARSED_AUTO)
            yield _keyword_parameter(field.name, Annotated[value_type, option], default)


def _pop_group(group: Any, members: list[inspect.Parameter], values: dict[str, Any]) -> Any:
    """Remove the group's options from the parsed `values`, and return them as an instance of the group."""
    parsed = {member.name: values.pop(member.name) for member in members}
    for field in dataclasses.fields(group):
        if field.default is AUTO and parsed.get(field.name) == field.metadata.get(PARSED_AUTO):
            parsed[field.name] = AUTO
    return group(**parsed)


def _flags(parameter: inspect.Parameter) -> tuple[str, str]:
    """Return an option's flag, and the flag that turns it off."""
    name = parameter.name.replace("_", "-")
    # Inside Annotated, typer keeps an option's first name in `default`.
    declared_name = get_args(parameter.annotation)[1].default
    flag, _, opposite = (declared_name if isinstance(declared_name, str) else f"--{name}/--no-{name}").partition("/")
    return flag, opposite
