"""What `dspark serve` starts when nothing is named.

The other commands keep `embedded` as their default: a verifier and a worker of different releases must agree on it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from dspark.app import console
from dspark.app.options import binding
from dspark.app.options.settings import Http, ModelOptions
from dspark.app.serving import cores
from dspark.errors import UserError
from dspark.models.engines.engine import LLAMA, Options

TARGET = "HuggingFaceTB/SmolLM2-360M-Instruct"
EARLIER_NAME = "smollm2-135m-instruct"
"""Clients that were written for a bare `dspark serve` of an earlier release ask for this."""


def choose(
    machine: ModelOptions, http: Http, speculative: str, is_given: Callable[[str], bool]
) -> tuple[ModelOptions, Http]:
    """is_given: whether the command line or a file names a parameter."""
    from dspark.drafters.blocks import drafter_config, dspark_checkpoint
    from dspark.drafters.register import kind_of
    from dspark.hub import hub
    from dspark.native import step_library
    from dspark.startup.speculative import DEFAULT_DRAFTER, parse

    if is_given("target") or is_given("model"):
        return machine, http
    config = parse(speculative)
    embedded = replace(machine, target="embedded")
    if machine.engine == LLAMA or binding.fill(Options, machine).needs_llama:  # it reads only GGUFs
        return embedded, http
    if config.enabled and config.model is not None and kind_of(config.model, config.method) is dspark_checkpoint:
        named = drafter_config.read(hub.locate_drafter(config.model, drafter_config.from_json).download())
        if named.tap_size != drafter_config.read(DEFAULT_DRAFTER).tap_size:  # trained without --target too
            return embedded, http
    try:
        hub.locate(TARGET).download()
    except UserError as error:
        console.say(f"warning: serving the smaller --target embedded instead of {error}")
        return embedded, http
    packed = cores.choose_dtype(machine.dtype, machine.device).startswith("packed") and step_library.library()
    if packed and machine.engine in ("auto", "packed") and not is_given("quantization"):
        machine = replace(machine, quantization="int8")
    if not is_given("generation_config"):
        http = replace(http, generation_config=str(DEFAULT_DRAFTER))  # the hub's file leaves the temperature at 1
    return machine, replace(http, served_model_name=http.served_model_name or [TARGET, EARLIER_NAME])
