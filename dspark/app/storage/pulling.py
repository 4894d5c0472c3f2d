"""Implements `dspark pull`: runs the steps of start-up as far as the download, so that `serve` needs no network.

A model is *located* by its name, *described* from its headers, and given its default drafter, as `dspark.startup.steps`
explains.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import replace
from functools import partial
from pathlib import Path

from dspark.app.options import llama_options
from dspark.app.serving import process_setup
from dspark.app.storage import updating
from dspark.errors import UserError
from dspark.hub import hub, hub_cache, model_names
from dspark.images import mmproj
from dspark.models.config import EmbeddingModelError, ModelConfigError
from dspark.startup import steps
from dspark.startup.described_target import DescribedTarget
from dspark.startup.settings import ModelOptions
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets import source


def pull(name: str, *, updates: bool, checks: bool, with_drafter: bool, with_mmproj: bool) -> Path:
    """Download a model unless it is on this machine, and return its path. Raises UserError.

    With `updates`, a downloaded model is replaced by the hub's newest version.
    With `checks`, the headers are read first, and an unservable model is refused. Only then is a drafter chosen.
    """
    if model_names.resolve(name).store is not model_names.ModelStore.HUB:
        located = source.locate(name)
        return _download(located, _describe_if_servable(located), with_drafter)
    with hub_cache.mark_downloading(name.partition(":")[0]):
        if updates and hub.locate(name).is_whole:
            check = partial(_check_update, name) if checks else None
            updating.update(name, check, with_drafter=with_drafter, with_mmproj=with_mmproj)
        if not checks:
            files = hub.locate(name)
            if with_mmproj:
                _pull_mmproj(files)
            return files.download()
        with _add_remedy(f"`dspark pull --no-check {name}` downloads it anyway"):
            located = source.locate(name)
            target = _describe_if_servable(located)
        if with_mmproj and target:
            _pull_mmproj(located.files)
        return _download(located, target, with_drafter)


def _check_update(name: str, newest: hub.LocatedModel) -> None:
    """Raise UserError if this machine could not serve the newest version of a model."""
    with _add_remedy(f"The cached version stays in use; `dspark pull --update --no-check {name}` replaces it anyway"):
        if target := _describe_if_servable(source.LocatedTarget(name, newest, digest_whole_files=False)):
            target.outline.tokenizer()  # from a mirror without byte ranges, it has not been read yet


@contextmanager
def _add_remedy(remedy: str) -> Iterator[None]:
    """Add a remedy to the refusal of a model. A failed download already has a remedy."""
    try:
        yield
    except hub.UnavailableError:
        raise
    except ModelConfigError as error:
        raise UserError(f"{error.rename_option('--target')}. {remedy}") from None


def _download(located: source.LocatedTarget, target: DescribedTarget | None, with_drafter: bool) -> Path:
    if target is None:
        _say(f"{located.name} is an embedding model or a reranker, for /v1/embeddings or /v1/rerank of `dspark serve`")
    elif with_drafter:
        pair = steps.choose(target, SpeculativeConfig(), _say, local_workers=1)
        # A separate `dspark worker`, and a server with joined machines, skip a drafter's GGUF beside the model.
        # Download the drafter that they choose too, so that they can start offline.
        if pair.companion_method and not pair.in_process:
            steps.download(steps.choose(target, SpeculativeConfig(), lambda line: None), _say)
        steps.download(pair, _say)
    return located.download().path


def _pull_mmproj(model: hub.LocatedModel) -> None:
    """Download a GGUF's image encoder if its repository has one, also for a model that was downloaded without it."""
    if model.path.suffix != ".gguf":
        return
    file = mmproj.find_in_repository(model)
    if file is None and model.is_whole:
        with suppress(ModelConfigError):  # a complete model can be pulled without a network
            file = mmproj.find_on_hub(model.path)
    if file is not None:
        file.download()


def _describe_if_servable(located: source.LocatedTarget) -> DescribedTarget | None:
    """Describe a model, or raise UserError if it cannot be served. An embedding model has no such description."""
    options = llama_options.apply_defaults(ModelOptions(located.name), device_is_given=False)
    try:
        target = steps.describe(located, replace(process_setup.engine_options(options), role="verifier"))
    except EmbeddingModelError:
        return None
    steps.admit(target)
    return target


def _say(line: str) -> None:
    print(line, file=sys.stderr, flush=True)
