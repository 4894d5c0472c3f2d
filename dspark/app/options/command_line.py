"""Resolves the aliases on a command line before the parser sees it, and explains unknown options.

The parser knows no aliases, and would read llama.cpp's `-ngl` as `-n -g -l`.
"""

from __future__ import annotations

import os
import re
from itertools import islice
from pathlib import Path
from typing import Any

from dspark.app.options import aliases

ROLES = ("serve", "spark", "worker")
_FLAG = re.compile(r"--?[A-Za-z]")


def options_of(command: Any) -> dict[str, Any]:
    """Return a command's options, keyed by each of their flags."""
    options = [one for one in command.params if one.param_type_name == "option"]
    return {flag: option for option in options for flag in (*option.opts, *option.secondary_opts)}


def is_top_level(context: Any) -> bool:
    """Return whether the command directly follows `dspark`, as `serve` does and `bench spec` does not."""
    return context.parent is not None and context.parent.parent is None


def resolve_aliases(context: Any, words: list[str]) -> list[str]:
    """Return `words` with dspark's name for every option. An unknown option is a usage error with a hint."""
    options = options_of(context.command)
    remaining = iter(words)
    offered = [*options, *context.help_option_names]
    result: list[str] = []
    for word in remaining:
        if word == "--":
            return [*result, word, *remaining]
        if not _FLAG.match(word):
            result.append(word)
            continue
        flag, equals, value = word.partition("=")
        if glued := re.fullmatch(r"(-[a-z]+)(\d+)", word):  # -c4096
            flag = glued[1]
            equals = "="
            value = glued[2]
        canonical = aliases.canonical_flag(flag, offered)
        if canonical is None and flag[:2] not in options:  # else it combines short options, as in -fn5
            context.fail(f"No such option: {flag}: {hint(context, flag) or 'see --help-all'}")
        if canonical is None or canonical == flag:
            result.append(word)
        else:
            result.append(canonical + equals + value)
        if canonical in options and not equals and not options[canonical].is_flag:
            result += islice(remaining, options[canonical].nargs)  # a value may look like a flag
    return result


def expand_home(value: Any) -> Any:
    """Return a parsed value with `~` expanded in its paths.

    No shell does that in `--option=~/file`, on Windows, or for a keyword of the Python API.
    """
    if isinstance(value, list | tuple):
        return type(value)(map(expand_home, value))
    return Path(os.path.expanduser(value)) if isinstance(value, Path) else value


def hint(context: Any, flag: str) -> str | None:
    """Explain a flag that the command lacks: what replaces it, which role takes it, or what may have been meant."""
    if context.command.name in ROLES and is_top_level(context):
        if sentence := aliases.instead(flag):
            return sentence
        roles = {name: options_of(context.parent.command.get_command(context, name)) for name in ROLES}
        roles_with_flag = [f"`dspark {name}`" for name in roles if aliases.canonical_flag(flag, roles[name])]
        if roles_with_flag:
            sentence = f"it belongs to {' and '.join(roles_with_flag)}"
            if context.command.name == "worker" and flag[2:] in ("host", "port"):
                sentence += "; a worker's address is --listen"
            return sentence
    shown = [name for name, option in options_of(context.command).items() if not option.hidden]
    similar = aliases.similar(flag, shown)
    return f"did you mean {similar}?" if similar else None
