"""Writes the manual's page of commands from their declarations, for `make reference`.

The page leaves out the commands that test dspark itself, which `dspark --help-all` lists.
"""

import inspect
import re
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import replace
from dataclasses import dataclass, field
from enum import Enum
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import typer

from dspark.app import cli
from dspark.app.options import aliases, command_line, conflicts, help_pages

_HEAD = """\
# Commands and options

`make reference` writes this page from the declarations in `dspark/app/`. `dspark COMMAND --help-all` has its text.

An option that several commands take is explained once, under [shared options](#shared-options). The names after "Also"
are mostly those of vLLM, SGLang and llama.cpp. They are listed once, and work in other commands and in files too.
In a `--config` file, a key is an option's name without the leading dashes."""
VARIABLES = {
    "DSPARK_API_KEY": "`dspark run`, `chat`, `status` and `stop` send this API key if no option names one.",
    "DSPARK_SHUTDOWN_TIMEOUT": "This is the default of `--shutdown-timeout`. The launcher sets it to `stop_s`.",
    "DSPARK_REPLICAS_ON_HOST": "A role divides the host's cores and RAM by this number, which the launcher sets.",
    "DSPARK_COMMON_KV_CACHE": "It tells a replica the context and the KV cache type of its endpoint's other replicas. "
    "The launcher and `--data-parallel-size` set it.",
    "DSPARK_CLUSTER_TARGET": "It is a replica's `target` in the cluster file. Under systemd and Kubernetes, the router "
    "compares the weights of replicas with the same value.",
    "DSPARK_RELAY_SECRET": "A router and its replicas need the same value, which encrypts their link. The launcher and "
    "`--data-parallel-size` set it.",
    "VLLM_API_KEY": "It is the server's API key if neither `--api-key-file` nor `--api-key` is given.",
    "DSPARK_VLLM_API_KEY_FILE": "It names the API keys of [dspark's guard for vLLM](vllm-plugin.md#api-keys).",
    "DSPARK_VLLM_PUBLIC_METRICS": "`1` makes that guard, and the plugin's `metrics_port`, serve `/metrics` to anybody.",
    "DSPARK_PROGRESS_DEADLINE_S": "This is the default of `--progress-deadline-s`. It also holds for `run`, `join` "
    "and `worker`.",
    "DSPARK_NATIVE": "`0` turns off all compiled code, so that Python and torch do its work.",
    "DSPARK_MAX_CPU_ISA": "It names the best instruction set that dspark's own kernels may use: `plain`, then `avx2`, "
    "`avx_vnni`, `avx512` and `avx512_vnni` on x86, or `neon_dotprod` and `neon_i8mm` on ARM. A set of the other "
    "architecture limits nothing.",
    "DSPARK_LLAMA_CPP": "`0` makes dspark behave as if llama.cpp were not installed.",
    "DSPARK_LLAMA_INDEX": "It names a mirror of the index of llama-cpp-python's wheels.",
    "DSPARK_ADDONS": "It names the folder of the packages that `dspark install` adds.",
    "TORCH_INDEX": "It names the index from which `dspark install torch` takes torch.",
    "LLAMA_CPP_LIB_PATH": "It names a folder with your own build of llama.cpp's shared libraries.",
    "DSPARK_PAIRINGS": "It names the folder of this machine's key and pairings, instead of "
    "`$XDG_CONFIG_HOME/dspark/pairings`.",
    "DSPARK_UCX_PROXY": "`0` runs a verifier's `ucx://` links in its own process, instead of in proxy processes.",
    "OMP_NUM_THREADS": "It sets the number of threads if `--threads` is not given.",
    "CUDA_VISIBLE_DEVICES": "It limits the GPUs that dspark sees and that the launcher shares out.",
    "HF_HOME, HF_HUB_CACHE": "They say where models from the Hugging Face hub are kept.",
    "HF_TOKEN, HF_TOKEN_PATH": "They give the token for private and gated models, or a file that holds it.",
    "HF_HUB_OFFLINE": "`1` uses the cached models and downloads nothing.",
    "HF_HUB_DISABLE_PROGRESS_BARS": "`1` hides the progress bar of a download.",
    "XDG_CACHE_HOME": "What dspark derives from models is kept in `dspark` under this folder, by default `~/.cache`.",
    "DSPARK_DERIVED_CACHE": "The folder for up to 128 MiB that make a start faster, by default `derived` in that.",
    "DSPARK_WEIGHT_CACHE_GIB": "The disk space, besides those, for "
    "[the packed weights](../internals/packed-weights.md#the-weight-cache) of `dspark run`: 8 by default, or `0`.",
    "XDG_CONFIG_HOME": "Pairings are kept under this folder, by default `~/.config`.",
    "XDG_DATA_HOME": "With uv and pipx, `dspark install` writes under this folder, by default `~/.local/share`.",
    "XDG_STATE_HOME": "Servers and clusters keep their state and logs in `dspark` under this folder, by default "
    "`~/.local/state`.",
    "RANK, WORLD_SIZE, MASTER_ADDR, MASTER_PORT, LOCAL_RANK, LOCAL_WORLD_SIZE": (
        "torchrun sets them. They take the place of the options for tensor parallelism."
    ),
    "GLOO_SOCKET_IFNAME": "It names the network interface of the gloo backend.",
    "UCX_TLS": "It chooses UCX's transports for `ucx://` links.",
}
_CONFLICTS_HEAD = "`dspark serve` and `dspark spark` refuse these combinations before they download anything."
_CONFLICT_COLUMNS = ("any of these", "does not work with", "remedy")
_OTHERS = "Other shared options"
_VALUES = {int: "N", float: "X", Path: "PATH"}
_CODE = re.compile(r"`[^`]*`|(?<!\w)'([^']+)'(?!\w)|(?<![\w-])(--[a-z][a-z0-9-]*)")


@dataclass(frozen=True, slots=True)
class Entry:
    """An option or an argument. Commands share it if all but its default and its heading are the same."""

    flag: str
    spelling: str
    meaning: str
    other_names: tuple[str, ...]
    bounds: str
    default: str = field(compare=False)
    heading: str = field(compare=False)


def page(root: Any) -> str:
    """Return the Markdown of the users' page. `root` is the `dspark` command as typer has built it."""
    parts = [_HEAD, *_describe_commands(root)]
    parts += ["## Options that exclude each other", _CONFLICTS_HEAD, _table(_CONFLICT_COLUMNS, _list_conflicts())]
    variables = [(", ".join(f"`{name}`" for name in names.split(", ")), text) for names, text in VARIABLES.items()]
    return "\n\n".join([*parts, "## Environment variables", _table(("variable", "meaning"), variables)]) + "\n"


def _describe_commands(root: Any) -> list[str]:
    """Return the paragraphs on the users' commands: their index, their sections and their shared options."""
    topics: dict[str, dict[str, Any]] = defaultdict(dict)
    for topic, names in help_pages.TOPICS.items():
        for name in names:
            for path, command in _leaves(root.commands[name], f"dspark {name}"):
                if not help_pages.is_for_developers(path.split()[1:]):
                    topics[topic][path] = command
    entries = {path: list(_entries(command)) for commands in topics.values() for path, command in commands.items()}
    shared = _shared(entries.values())
    index = [
        (topic, ", ".join(_link(path.removeprefix("dspark "), path) for path in commands))
        for topic, commands in topics.items()
    ]
    parts = [_table(("topic", "commands"), index)]
    listed_names = {(entry.flag, entry.other_names) for entry in shared}
    for topic, commands in topics.items():
        parts.append(f"## {topic}")
        for path, command in commands.items():
            own_entries = [entry for entry in entries[path] if entry not in shared]
            parts += _section(path, command, _without_listed_names(own_entries, listed_names))
            parts += _shared_options_of(entries[path], shared)
    parts.append("## Shared options")
    for heading, members in _by_heading(shared.values()).items():
        parts += [f"### {heading}", _options(members)]
    return parts


def _list_conflicts() -> list[tuple[str, str, str]]:
    def as_code(text: str) -> str:
        return f"`{text}`" if text.startswith("--") else text

    seconds: dict[tuple[str, str], list[str]] = defaultdict(list)
    for conflict in conflicts.CONFLICTS:
        seconds[as_code(conflict.first.name), _as_markdown(conflict.remedy)].append(as_code(conflict.second.name))
    firsts: dict[tuple[str, str], list[str]] = defaultdict(list)
    for (first, remedy), names in seconds.items():
        firsts[", ".join(names), remedy].append(first)
    return [(", ".join(names), second, remedy) for (second, remedy), names in firsts.items()]


def _leaves(command: Any, path: str) -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "commands"):
        yield path, command
    for name, child in getattr(command, "commands", {}).items():
        yield from _leaves(child, f"{path} {name}")


def _entries(command: Any) -> Iterator[Entry]:
    offered = command_line.options_of(command)
    declared = inspect.signature(command.callback, eval_str=True).parameters
    for one in command.params:
        if one.hidden:
            continue
        if one.param_type_name == "argument":
            yield Entry(one.name.upper(), f"`{one.name.upper()}`", _as_markdown(one.help), (), "", _default(one), "")
            continue
        flag, *own_names = one.opts
        kind, option = get_args(declared[one.name].annotation)
        meaning = _as_markdown(one.help)
        other_names = (*own_names, *aliases.other_names(flag, offered))
        if one.envvar and one.envvar not in VARIABLES:
            meaning += f" The variable `{one.envvar}` sets it too."
        value = "" if one.is_flag else f" {option.metavar or _value(kind)}"
        spelling = ", ".join(f"`{name}`" for name in (flag + value, *one.secondary_opts))
        bounds = _bounds(option.min, option.max)
        yield Entry(flag, spelling, meaning, other_names, bounds, _default(one), one.rich_help_panel or "")


def _value(kind: Any) -> str:
    if get_origin(kind) is Literal:
        return "|".join(get_args(kind))
    if inner := get_args(kind):  # an optional value, or a list
        return _value(inner[0])
    return "|".join(map(_plain, kind)) if issubclass(kind, Enum) else _VALUES.get(kind, "TEXT")


def _bounds(low: float | None, high: float | None) -> str:
    """Describe an option's range if it has an upper bound. A lower bound alone mostly says that a count is positive."""
    if high is None:
        return ""
    return f"at most {high:,g}" if low is None else f"{low:,g} to {high:,g}"


def _default(one: Any) -> str:
    if one.required:
        return "required"
    if isinstance(one.show_default, str):
        return _as_markdown(one.show_default)
    if isinstance(one.default, bool):
        return f"`{(one.opts if one.default else one.secondary_opts)[0]}`" if one.secondary_opts else ""
    return "" if one.default in (None, "") else f"`{_plain(one.default)}`"


def _plain(value: object) -> str:
    return str(value.value if isinstance(value, Enum) else value).removesuffix(".0")


def _as_markdown(text: str) -> str:
    """Return a help text with its flags and quoted values formatted as code."""
    return _CODE.sub(lambda found: f"`{found[1] or found[2]}`" if found[1] or found[2] else found[0], text)


def _shared(commands: Iterable[Sequence[Entry]]) -> dict[Entry, Entry]:
    """Return the options that several commands take, each with its most common default.

    If a flag has several meanings, only the most common one counts as shared.
    """
    uses: dict[Entry, list[Entry]] = defaultdict(list)
    for entries in commands:
        for entry in entries:
            uses[entry].append(entry)
    shared = {}
    for entry, alike in uses.items():
        usual = max((other for other in uses if other.flag == entry.flag), key=lambda other: len(uses[other]))
        if len(alike) > 1 and entry == usual and entry.flag.startswith("-"):
            default = Counter(one.default for one in alike).most_common(1)[0][0]
            shared[entry] = replace(entry, default=default, heading=entry.heading or _OTHERS)
    return shared


def _by_heading(entries: Iterable[Entry]) -> dict[str, list[Entry]]:
    found: dict[str, list[Entry]] = defaultdict(list)
    for entry in sorted(entries, key=lambda entry: entry.heading == _OTHERS):
        found[entry.heading].append(entry)
    return found


def _without_listed_names(entries: Iterable[Entry], listed_names: set[tuple[str, tuple[str, ...]]]) -> list[Entry]:
    """Return the entries without the other names that the page has elsewhere, and add theirs to `listed_names`."""
    shortened = []
    for entry in entries:
        names = (entry.flag, entry.other_names)
        shortened.append(replace(entry, other_names=()) if names in listed_names else entry)
        listed_names.add(names)
    return shortened


def _section(path: str, command: Any, own_entries: Sequence[Entry]) -> list[str]:
    """Return a command's heading, its help, and its arguments and unshared options."""
    parts = [f"### {path}", _as_markdown(inspect.cleandoc(command.help))]
    arguments_first = sorted(own_entries, key=lambda entry: entry.flag.startswith("-"))
    return [*parts, _options(arguments_first)] if own_entries else parts


def _shared_options_of(entries: Sequence[Entry], shared: Mapping[Entry, Entry]) -> list[str]:
    """Return the paragraph on a command's shared options. It names a whole group where that is shorter."""
    defaults = {entry: entry.default for entry in entries}
    groups = _by_heading(shared.values())
    whole_groups, single_options = [], []
    for heading, taken in _by_heading(shared[entry] for entry in entries if entry in shared).items():
        left_out = [f"`{entry.flag}`" for entry in groups[heading] if entry not in taken]
        if heading != _OTHERS and len(left_out) + 1 < len(taken):
            whole_groups.append(_link(heading, heading) + (f" (without {', '.join(left_out)})" if left_out else ""))
            taken = [entry for entry in taken if defaults[entry] != entry.default]
        single_options += [
            _link(f"`{entry.flag}`", heading) + _other_default(defaults[entry], entry.default) for entry in taken
        ]
    names = [*whole_groups, *single_options]
    return [f"Shared options: {', '.join(names)}."] if names else []


def _other_default(here: str, usual: str) -> str:
    if here == usual:
        return ""
    return " (required)" if here == "required" else f" (default {here or 'none'})"


def github_anchor(heading: str) -> str:
    """Return the anchor that GitHub gives a heading: lower case, without punctuation, and with hyphens for spaces."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _link(text: str, heading: str) -> str:
    return f"[{text}](#{github_anchor(heading)})"


def _options(entries: Iterable[Entry]) -> str:
    lines = []
    for entry in entries:
        default = entry.default if entry.default in ("", "required") else f"default {entry.default}"
        details = "; ".join(filter(None, (entry.bounds, default)))
        line = f"- {entry.spelling} ({details}): {entry.meaning}" if details else f"- {entry.spelling}: {entry.meaning}"
        if entry.other_names:
            line += f" Also {', '.join(f'`{name}`' for name in entry.other_names)}."
        lines.append(line)
    return "\n".join(lines)


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    first, *lines = ("| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in (head, *rows))
    return "\n".join([first, "|---" * len(head) + "|", *lines])


if __name__ == "__main__":
    docs_folder = Path(sys.argv[1])
    root_command = typer.main.get_command(cli.app)
    (docs_folder / "reference" / "commands.md").write_text(page(root_command), "utf-8")
