"""Looks at a command's words before its parser does, which would read `-ngl` as `-n -g -l` and know no other names."""

from __future__ import annotations

import re
from typing import Any

from dspark.app.options import aliases

ROLES = ("serve", "spark", "worker")
_FLAG = re.compile(r"--?[A-Za-z]")


def options_of(command: Any) -> dict[str, Any]:
    """By each of their flags."""
    options = [one for one in command.params if one.param_type_name == "option"]
    return {flag: option for option in options for flag in (*option.opts, *option.secondary_opts)}


def in_own_words(context: Any, words: list[str]) -> list[str]:
    """The words with our name for every option. An unknown option is wrong usage, and gets a hint."""
    options = options_of(context.command)
    rest = iter(words)
    offered = [*options, *context.help_option_names]
    result: list[str] = []
    for word in rest:
        if word == "--":
            return [*result, word, *rest]
        if not _FLAG.match(word):
            result.append(word)
            continue
        flag, equals, value = word.partition("=")
        if glued := re.fullmatch(r"(-[a-z]+)(\d+)", word):  # -c4096
            flag = glued[1]
            equals = "="
            value = glued[2]
        own = aliases.own_name(flag, offered)
        if own is None and flag[:2] not in options:  # else short options of our own are written together
            context.fail(f"No such option: {flag}: {hint(context, flag) or 'see --help'}")
        if own is None or own == flag:
            result.append(word)
        else:
            result.append(own + equals + value)
        if own in options and not equals and not options[own].is_flag:
            result += [value for _, value in zip(range(options[own].nargs), rest, strict=False)]
    return result


def hint(context: Any, flag: str) -> str | None:
    """For a flag that the command lacks: what it has instead, which role has it, or what may have been meant."""
    if context.command.name in ROLES and context.parent is not None and context.parent.parent is None:
        if sentence := aliases.instead(flag):
            return sentence
        roles = {name: options_of(context.parent.command.get_command(context, name)) for name in ROLES}
        if having := [f"`dspark {name}`" for name in roles if aliases.own_name(flag, roles[name])]:
            own = "; a worker's address is --listen" * (
                context.command.name == "worker" and flag[2:] in ("host", "port")
            )
            return f"it belongs to {' and '.join(having)}{own}"
    shown = [name for name, option in options_of(context.command).items() if not option.hidden]
    found = aliases.similar(flag, shown)
    return found and f"did you mean {found}?"
