"""Resolves the aliases on a command line before the parser sees it, drops harmless options, and explains unknown ones.

An *alias* is vLLM's, SGLang's or llama.cpp's name for an option. Their *harmless* options can be ignored.
The parser, typer, knows no aliases, and would read llama.cpp's `-ngl` as `-n -g -l`.
"""

import os
import re
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING, Any

from dspark.app.options import aliases, ignored_options

if TYPE_CHECKING:
    from dspark.app.options.config_file import ConfigValue

MODEL_COMMANDS = ("serve", "spark", "worker")
"""The commands that run a model. Only they accept the harmless options of other servers."""
_INPUT_FLAGS = frozenset({"--input-file", "--prompt", "--prompts", "--requests"})
"""The options that give a command its one input. Where they take a number instead, they are settings."""
_FLAG_PATTERN = re.compile(r"--?[A-Za-z]")
_IGNORE_REASONS_KEY = "dspark.ignored_options"
"""The key in a context's `meta` of the reasons why options were ignored, by their flags."""


def options_of(command: Any) -> dict[str, Any]:
    """Return a command's options, keyed by each of their flags."""
    options = [parameter for parameter in command.params if parameter.param_type_name == "option"]
    return {flag: option for option in options for flag in (*option.opts, *option.secondary_opts)}


def is_top_level(context: Any) -> bool:
    """Return whether the command directly follows `dspark`, as `serve` does and `bench spec` does not."""
    return context.parent is not None and context.parent.parent is None


def _runs_model(context: Any) -> bool:
    return context.command.name in MODEL_COMMANDS and is_top_level(context)


def resolve_aliases(context: Any, words: list[str]) -> list[str]:
    """Return `words` with dspark's name for every option, and without the harmless options of other servers.

    An unknown option is a usage error with a hint.
    """
    options = options_of(context.command)
    remaining = deque(words)
    known_flags = [*options, *context.help_option_names]
    resolved_words: list[str] = []
    while remaining:
        word = remaining.popleft()
        if word == "--":
            return [*resolved_words, word, *remaining]
        if not _FLAG_PATTERN.match(word):
            resolved_words.append(word)
            continue
        flag, value = _split_option(word)
        if _runs_model(context) and _ignore_harmless_flag(context, flag, value, remaining):
            continue
        canonical_flag = aliases.canonical_flag(flag, known_flags)
        combines_short_options = flag[:2] in options and not (
            _runs_model(context) and aliases.find_replacement_hint(flag)
        )  # as in -fn5
        if canonical_flag is None and not combines_short_options:
            context.fail(f"No such option: {flag}: {hint(context, flag) or 'see --help-all'}")
        if canonical_flag is None or canonical_flag == flag:
            resolved_words.append(word)
        else:
            resolved_words.append(canonical_flag if value is None else f"{canonical_flag}={value}")
        if canonical_flag in options and value is None and not options[canonical_flag].is_flag:
            value_count = min(options[canonical_flag].nargs, len(remaining))
            resolved_words += [remaining.popleft() for _ in range(value_count)]  # a value may look like a flag
    return resolved_words


def refuse_repeated_input(context: Any, words: list[str]) -> None:
    """Fail if an input is given twice. The parser would keep only the last value, which is right for a setting."""
    _, _, given_options = context.command.make_parser(context).parse_args(list(words))
    for option in given_options:
        is_input = _INPUT_FLAGS.intersection(option.opts) and not isinstance(option.default, int)
        if is_input and given_options.count(option) > 1:
            context.fail(f"Option '{option.opts[0]}' can be given only once: join the inputs into one.")


def _split_option(word: str) -> tuple[str, str | None]:
    """Return a word's flag, and its value if it has one, as `--port=80` and `-c4096` do."""
    if glued := re.fullmatch(r"(-[a-z]+|-O)(\d+)", word):
        return glued[1], glued[2]
    flag, equals, value = word.partition("=")
    return flag, value if equals else None


def _ignore_harmless_flag(context: Any, flag: str, value: str | None, remaining: deque[str]) -> bool:
    """Return whether the option is ignored. If so, also remove its value from the `remaining` words."""
    if value is not None:
        return _ignore_if_harmless(context, flag, value)
    if not ignored_options.takes_value(aliases.resolve_alias(flag)):
        return _ignore_if_harmless(context, flag, "true")
    # If the value is missing, the next option, which may be --api-key, must not be dropped in its place.
    if not remaining or _FLAG_PATTERN.match(remaining[0]):
        context.fail(f"Option '{flag}' requires an argument.")
    is_ignored = _ignore_if_harmless(context, flag, remaining[0])
    if is_ignored:
        remaining.popleft()
    return is_ignored


def ignore_harmless_key(context: Any, flag: str, value: ConfigValue) -> bool:
    """Return whether the key for `flag` in a `--config` file is ignored."""
    raw_value = value.node.value
    return _runs_model(context) and _ignore_if_harmless(context, flag, raw_value if isinstance(raw_value, str) else "")


def _ignore_if_harmless(context: Any, flag: str, value: str) -> bool:
    reason = aliases.reason_to_ignore(flag, value)
    if context.command.name == "worker" and aliases.resolve_alias(flag) == ignored_options.GPU_MEMORY_UTILIZATION:
        reason = ignored_options.NO_FIXED_SHARE
    if reason is not None:
        context.meta.setdefault(_IGNORE_REASONS_KEY, {})[flag.replace("_", "-")] = reason
    return reason is not None


def list_warnings(context: Any) -> list[str]:
    """Return a warning for each ignored option of the parsed command line and its `--config` file."""
    if context.params.get("background_folder") or context.params.get("replica_ram_bytes"):
        return []  # this is a child process, whose parent has shown the warnings
    reason_by_flag = context.meta.get(_IGNORE_REASONS_KEY, {})
    return [f"warning: {flag} is ignored: {reason}" for flag, reason in reason_by_flag.items()]


def expand_home(value: Any) -> Any:
    """Return a parsed value with `~` expanded in its paths.

    No shell does that in `--option=~/file`, on Windows, or for a keyword of the Python API.
    """
    if isinstance(value, list | tuple):
        return type(value)(map(expand_home, value))
    return Path(os.path.expanduser(value)) if isinstance(value, Path) else value


def hint(context: Any, flag: str) -> str | None:
    """Explain a flag that the command lacks: what replaces it, which command takes it, or what may have been meant."""
    if _runs_model(context):
        if sentence := aliases.find_replacement_hint(flag):
            return sentence
        options_by_role = {
            name: options_of(context.parent.command.get_command(context, name)) for name in MODEL_COMMANDS
        }
        roles_with_flag = [
            f"`dspark {name}`" for name in options_by_role if aliases.canonical_flag(flag, options_by_role[name])
        ]
        if roles_with_flag:
            sentence = f"it belongs to {' and '.join(roles_with_flag)}"
            if context.command.name == "worker" and flag[2:] in ("host", "port"):
                sentence += "; a worker's address is --listen"
            return sentence
    elif context.command.name == "run-batch":
        server_options = options_of(context.parent.command.get_command(context, "serve"))
        if server_flag := aliases.canonical_flag(flag, server_options):
            return f"it belongs to `dspark serve`: write `{server_flag[2:]}: VALUE` into a --config file"
    visible_flags = [name for name, option in options_of(context.command).items() if not option.hidden]
    similar_flag = aliases.find_similar_flag(flag, visible_flags)
    return f"did you mean {similar_flag}?" if similar_flag else None
