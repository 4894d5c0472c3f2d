"""Options of `dspark spark` and `dspark worker` as keys of a cluster file, checked by the commands' own parsers."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import typer

from dspark.app.config_file import Value
from dspark.app.launcher.cluster import KEY_FILES, SPARK, VLLM, is_copying
from dspark.app.launcher.file_section import written

SET_BY_LAUNCHER = {
    **dict.fromkeys(("tp", "tensor_parallel_size", "nnodes", "node_rank"), "`ranks` or `ranks_per_worker`"),
    **dict.fromkeys(("master_addr", "http_host"), "a host's `address`"),
    **dict.fromkeys(("join_deadline_s", "load_deadline_s", "step_deadline_s"), "`deadlines`"),
    **dict.fromkeys(("port", "http_port", "master_port"), "the same key of a group or a pool"),
    **dict.fromkeys(("worker", "workers_file"), "`workers`"),
    "listen": "`transport` and `port`",
}
_OF_VLLM = (
    "--target",
    "--host",
    "--device",
    "--speculative-config",
    "--served-model-name",
    "--digest-whole-files",
    *KEY_FILES,
)


class RoleOptions:
    """The options of one kind of service. `context` is that of any running command of `dspark`."""

    def __init__(self, context: typer.Context, kind: str) -> None:
        root: Any = context.find_root().command
        command = root.commands[SPARK if kind == VLLM else kind]
        self._kind = kind
        self._context = typer.Context(command)
        self.by_key = {
            flag.removeprefix("--").replace("-", "_"): (flag, option)
            for option in command.params
            for flag in (*option.opts, *option.secondary_opts)
            if flag.startswith("--") and not option.is_eager and (kind != VLLM or flag in _OF_VLLM)
        }

    def read(self, *layers: Mapping[str, Value]) -> dict[str, tuple[str, ...]]:
        """Values by flag. A later layer wins; keys of other kinds of service are passed over."""
        by_name = {}
        for key, value in (item for layer in layers for item in layer.items()):
            if key in SET_BY_LAUNCHER:
                raise value.error(f"the launcher sets this option: use {SET_BY_LAUNCHER[key]}")
            if key in self.by_key:
                by_name[self.by_key[key][1].name] = self._parsed(key, value)
        return {flag: values for found in by_name.values() for flag, values in found.items()}

    def _parsed(self, key: str, value: Value) -> dict[str, tuple[str, ...]]:
        flag, option = self.by_key[key]
        texts = [written(item) for item in (value.items() if option.multiple else [value])]
        try:
            parsed = option.process_value(self._context, texts if option.multiple else texts[0])
        except typer.BadParameter as error:
            raise value.error(error.message) from None
        if flag == "--speculative-config":
            _check_speculative(texts[0], value, self._kind)
        if isinstance(parsed, bool):
            flags = option.opts if parsed != (flag in option.secondary_opts) else option.secondary_opts
            return dict.fromkeys(flags[:1], ())
        return {option.opts[0]: tuple(texts)} if texts else {}


def _check_speculative(text: str, value: Value, kind: str) -> None:
    from dspark import speculative

    try:
        fields = {**json.loads(text)}
    except (ValueError, TypeError):
        raise value.error("give a mapping, such as {num_speculative_tokens: 5}") from None
    try:
        if kind == VLLM and is_copying(fields):
            return  # vLLM makes these itself, by its own rules
        if kind == VLLM:
            from dspark_vllm import METHOD, options

            if fields.get("method") == METHOD:
                del fields["method"]
            own = {name: fields[name] for name in ("draft_temperature", "draft_support") if name in fields}
            options.parse({"workers_file": "the launcher's", **own, **fields.pop("speculator_options", {})})
            fields.pop("draft_sample_method", None)
        speculative.parse(json.dumps(fields))
    except (ValueError, TypeError) as error:
        raise value.error(str(error).removeprefix("--speculative-config: ")) from None
