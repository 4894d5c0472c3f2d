"""Checks the keywords of `LLM`, before the engine's process reads them as options of `dspark serve`."""

import warnings
from collections.abc import Mapping
from typing import Any

from dspark.app.options import aliases, ignored_options

_SERVER_OPTIONS = (
    "host",
    "port",
    "api_key",
    "api_key_file",
    "no_api_key",
    "allowed_host",
    "allowed_origins",
    "detach",
    "weights_key_file",
)
_PAIRING_OPTIONS = ("invite", "join_listen", "lenders", "compute")


def to_engine_options(keywords: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options for `dspark serve`. Raises ValueError for one that only an HTTP server has.

    Keywords without effect cause one Python warning here, since the engine's log may be hidden.
    """
    given = {name: value for name, value in keywords.items() if value is not None}
    if "dtype" in given:
        given["dtype"] = str(given["dtype"]).removeprefix("torch.")  # vLLM also takes `torch.bfloat16`
    options: dict[str, Any] = {"log_level": "warning"}
    ignored = []
    for name, value in given.items():
        if name in _SERVER_OPTIONS:
            raise ValueError(f"{name}: an LLM serves no HTTP: leave it out, or run `dspark serve`")
        if reason := _reason_to_ignore(name, given):
            ignored.append(f"{name} is ignored: {reason}")
        else:
            options[name] = value
    if ignored:
        warnings.warn("\n".join(ignored), stacklevel=3)
    if not any(options.get(name) for name in _PAIRING_OPTIONS):
        options["join_listen"] = "off"  # else a script would take a server's port for `dspark join`, and its machines
    return options


def _reason_to_ignore(name: str, given: Mapping[str, Any]) -> str | None:
    value = str(given[name])
    if name == "tokenizer" and value == str(given.get("model")):
        return "the model's own is always used"
    if name == "gpu_memory_utilization" and not str(given.get("device")).startswith("cuda"):
        return ignored_options.NO_FIXED_SHARE
    if name == "requests_per_minute":
        return "an LLM has no other callers to protect"
    return aliases.reason_to_ignore(aliases.as_flag(name), value)
