"""Implements `dspark pull`: runs the steps of start-up as far as the download, so that `serve` needs no network."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from dspark.app.options import llama_options
from dspark.app.options.settings import ModelOptions
from dspark.app.serving import process_setup
from dspark.errors import UserError
from dspark.hub import hub
from dspark.images import mmproj
from dspark.models.config import ModelConfigError
from dspark.startup import steps
from dspark.startup.described_target import DescribedTarget
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets import source


def pull(name: str, *, updates: bool, checks: bool, with_drafter: bool, with_mmproj: bool) -> Path:
    """Download a model unless it is on this machine, and return its path. Raises UserError.

    With `checks`, a model that could not be served here is refused by its headers. Only then is a drafter chosen.
    """
    is_on_hub = bool(hub.NAME.fullmatch(name)) and not hub.on_disk(name)
    if is_on_hub and updates and hub.locate(name).is_whole:
        hub.update(name)
    if is_on_hub and not checks:
        located = hub.locate(name)
        if with_mmproj:
            _pull_mmproj(located)
        return located.download()
    try:
        target = _describe(name)
    except ModelConfigError as error:
        if not is_on_hub or isinstance(error, hub.UnavailableError):
            raise
        raise UserError(f"{error}. `dspark pull --no-check {name}` downloads it anyway") from None
    if is_on_hub and with_mmproj:
        _pull_mmproj(target.located.files)
    if with_drafter:
        steps.download(steps.choose(target, SpeculativeConfig(), _say, local_workers=1), _say)
    return target.located.download().path


def _pull_mmproj(model: hub.Located) -> None:
    """Download a GGUF's image encoder if its repository has one, also for a model that was downloaded without it."""
    if model.path.suffix != ".gguf":
        return
    file = mmproj.find_in_repository(model)
    if file is None and model.is_whole:
        with suppress(ModelConfigError):  # a complete model can be pulled without a network
            file = mmproj.find_on_hub(model.path)
    if file is not None:
        file.download()


def _describe(name: str) -> DescribedTarget:
    options = llama_options.apply_defaults(ModelOptions(name), device_is_given=False)
    target = steps.describe(source.locate(name), replace(process_setup.engine_options(options), role="verifier"))
    steps.admit(target)
    return target


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
