"""Reads the options of a cluster's processes (*roles*) from the keys of a cluster file.

The keys are the options of `dspark spark`, which runs a model server, and of `dspark worker`, which runs a drafter. The
commands' parsers check the values, so the file accepts what the command line accepts.
"""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import typer

from dspark.app.launcher.cluster import KEY_FILES, LENDER, PLUGIN_FIELDS, SPARK, VLLM, WORKER, is_prompt_lookup
from dspark.app.launcher.file_section import checked_listen_host, read_raw_text
from dspark.app.options import aliases, command_line
from dspark.app.options.config_file import ConfigValue
from dspark.app.options.file_options import FIXED_FILE_OPTIONS, JSON_OPTIONS
from dspark.errors import UserError
from dspark_proto.transports import settings_files

SET_BY_LAUNCHER = {
    **dict.fromkeys(("tp", "tensor_parallel_size", "nnodes", "node_rank"), "`ranks` or `ranks_per_worker`"),
    **dict.fromkeys(("master_addr", "http_host"), "a host's `address`"),
    **dict.fromkeys(("join_deadline_s", "load_deadline_s", "step_deadline_s"), "`deadlines`"),
    **dict.fromkeys(("port", "http_port", "master_port"), "the same key of a group or a pool"),
    **dict.fromkeys(("worker", "workers_file"), "`workers`"),
    "lenders": "the same key of a group, with their hosts",
    "join_listen": "a group's `master_port`",
    "shutdown_timeout": "`deadlines: {stop_s: SECONDS}`",
    "listen": "`transport` and `port`",
}
"""The options that a file must not give, each with what to use instead."""
_VLLM_FLAGS = (
    "--target",
    "--host",
    "--device",
    "--speculative-config",
    "--served-model-name",
    "--digest-whole-files",
    "--checkpoint-line",
    "--private-network",
    "--no-api-key",
    "--public-metrics",
    *(flag for flag in KEY_FILES if flag != "--weights-key-file"),
)
_LENDER_FLAGS = ("--secret-file", "--threads", "--lend-cache-gib", "--log-level", "--log-format")
OptionValues = dict[str, tuple[str, ...]]
_SHORTHANDS = {"--drafter": "model", "--spec-method": "method", "--num-speculative-tokens": "num_speculative_tokens"}
"""The flags that stand for a field of --speculative-config, with the name of that field."""


def hint(key: str) -> str | None:
    """Return the remedy for a key that people expect but no section takes, or None."""
    if key in SET_BY_LAUNCHER:
        return f"the launcher sets this option: use {SET_BY_LAUNCHER[key]}"
    if key == "api_key":
        remedy = "put it into a file, and give `secrets: {api_key_file: PATH}`"
        return f"a key would show in commands and manifests: {remedy}"
    sentence = aliases.find_replacement_hint(aliases.as_flag(key))
    return sentence and f"no such key: {sentence}"


class RoleOptions:
    """The options that a kind of service takes. `context` is the context of any running `dspark` command.

    `by_key` maps each key of the cluster file to its flag and the parser's option.
    """

    def __init__(self, context: typer.Context, kind: str) -> None:
        root: Any = context.find_root().command
        command = root.get_command(context, SPARK if kind == VLLM else kind)
        self._kind = kind
        self._context = typer.Context(command)
        self.by_key = {
            key: (flag, option)
            for flag, option in command_line.options_of(command).items()
            if (key := aliases.as_key(flag)) not in (*SET_BY_LAUNCHER, "api_key")
            and not (option.is_eager or option.hidden)
            and (kind != VLLM or flag in (*_VLLM_FLAGS, *_SHORTHANDS))
            and (kind != LENDER or flag in _LENDER_FLAGS)
        }

    def hint(self, key: str) -> str | None:
        """Return the remedy for a key that this kind of service does not take, or None."""
        if self._kind == VLLM and key != "api_key" and key not in SET_BY_LAUNCHER:
            known_keys = ", ".join(("engine", "ranks", "workers", "replicas", "port", "master_port", "env", "pod"))
            return f"no such key: options of `vllm serve` go into `args`, beside {known_keys}, {', '.join(self.by_key)}"
        return hint(key)

    def read(
        self, shared: Mapping[str, ConfigValue], specific: Mapping[str, ConfigValue]
    ) -> tuple[OptionValues, dict[str, ConfigValue]]:
        """Return the values of each flag, and its place in the file.

        The service's `specific` keys override the `shared` keys. Keys for other kinds of service are skipped.
        """
        if self._kind != WORKER:  # a top-level drafter belongs to the pools, from which groups take it
            shared = {key: value for key, value in shared.items() if key != "drafter"}
        parsed_by_option = {}  # by the parser's name, so that a later key replaces any other spelling of its option
        for key, value in (*shared.items(), *specific.items()):
            if key in self.by_key:
                _, option = self.by_key[key]
                parsed_by_option[option.name] = self._parse_value(key, value), value
        options: OptionValues = {}
        source_by_flag: dict[str, ConfigValue] = {}
        for parsed_options, value in parsed_by_option.values():
            options |= parsed_options
            source_by_flag |= dict.fromkeys(parsed_options, value)
        for flag in _SHORTHANDS:  # in this order, since a method may need its model
            if flag in options and self._kind != WORKER:
                self._fold_shorthand(flag, options, source_by_flag)
        return options, source_by_flag

    def _fold_shorthand(self, flag: str, options: OptionValues, source_by_flag: dict[str, ConfigValue]) -> None:
        """Move a shorthand flag into --speculative-config, which the launcher reads."""
        (text,) = options.pop(flag)
        name = _SHORTHANDS[flag]
        fields = json.loads(options.get("--speculative-config", ("{}",))[0])
        flag_value = int(text) if name == "num_speculative_tokens" else text
        if fields.setdefault(name, flag_value) != flag_value:
            raise source_by_flag[flag].error(f"speculative_config has {name} {fields[name]}: keep one of them")
        _check_speculative(json.dumps(fields), source_by_flag[flag], self._kind)
        options["--speculative-config"] = (json.dumps(fields),)
        source_by_flag.setdefault("--speculative-config", source_by_flag[flag])

    def _parse_value(self, key: str, value: ConfigValue) -> OptionValues:
        """Check a key's value with the command's own parser, and return it as a flag with its values."""
        flag, option = self.by_key[key]
        texts = [read_raw_text(item) for item in (value.items() if option.multiple else [value])]
        if flag == "--host":
            checked_listen_host(value)
        if flag in (*JSON_OPTIONS, *FIXED_FILE_OPTIONS) and settings_files.is_transient(Path(texts[0])):
            raise value.error("roles read it at every start, so it cannot be a pipe: give a regular file")
        try:
            parsed = option.process_value(self._context, texts if option.multiple else texts[0])
        except typer.BadParameter as error:
            raise value.error(error.message) from None
        if flag == "--speculative-config":
            _check_speculative(texts[0], value, self._kind)
        if isinstance(parsed, bool):
            is_negative_flag = flag in option.secondary_opts  # such as --no-x
            flags = option.opts if parsed != is_negative_flag else option.secondary_opts
            return dict.fromkeys(flags[:1], ())
        if flag in ("--max-context", "--dtype"):  # normalise the spelling
            texts = [str(parsed)] if parsed else []
        elif type(parsed) is int or flag in ("--n-gpu-layers", "--n-gpu-layers-draft"):  # as the checks read them
            texts = [str(parsed)]
        return {option.opts[0]: tuple(texts)} if texts else {}


def _check_speculative(text: str, value: ConfigValue, kind: str) -> None:
    from dspark.hub import short_names
    from dspark.startup import speculative

    try:
        fields = {**json.loads(text)}
    except ValueError, TypeError:
        raise value.error("give a mapping, such as {num_speculative_tokens: 5}") from None
    try:
        if kind == VLLM and is_prompt_lookup(fields):
            return  # vLLM does prompt lookup itself, and checks these fields
        if kind == VLLM:
            from dspark_vllm import METHOD, options

            if fields.get("method") == METHOD:
                del fields["method"]
            plugin_fields = {name: fields[name] for name in PLUGIN_FIELDS if name in fields}
            options.parse({"workers_file": "the launcher's", **plugin_fields, **fields.pop("speculator_options", {})})
            fields.pop("draft_sample_method", None)
        if isinstance(model := fields.get("model"), str) and short_names.is_short(model):
            fields["model"] = f"./{model}"  # on its host it may be a folder, so this machine's models must not count
        speculative.parse(json.dumps(fields))
    except UserError as error:
        raise value.error(error.rename_option("--speculative-config")) from None
    except (ValueError, TypeError) as error:
        raise value.error(str(error)) from None
