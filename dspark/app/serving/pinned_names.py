"""Chooses the model names that a child process gets, so that it opens the same files as its parent.

A worker or a rank may restart days later, after `dspark pull --update` has changed the weights of ORG/NAME. Its digests
would then differ from the parent's, and the parent would refuse it. So the child gets the path of the downloaded
snapshot. A local file may be moved or replaced too, so `kept_files` keeps it open, and gives a path to the open file.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from dspark.process.files.user_folders import expand_home

if TYPE_CHECKING:
    from dspark.startup.speculative import ResolvedDrafter
    from dspark.targets.source import LocatedTarget


def of_target(located: LocatedTarget) -> str:
    """Return the path of a model that was downloaded from the hub, and the name of any other model."""
    from dspark.targets.source import DirectorySource

    if not located.files.is_whole or "snapshots" not in located.files.path.parts:
        return located.name
    if isinstance(located.source, DirectorySource) and located.source.lacks_tower:
        return located.name  # by name, a worker also skips the vision shards, which were not downloaded
    return located.on_disk


def of_drafter(drafter: ResolvedDrafter) -> str:
    """Return the value of a worker's --drafter. An MTP head in a model's own files keeps that model's name."""
    from dspark.drafters.draft_model import ModelSpec
    from dspark.drafters.mtp.kind import MtpSpec
    from dspark.drafters.on_llama_cpp.kind import GraphSpec

    if isinstance(drafter.config, ModelSpec):
        return of_target(drafter.config.located)
    if isinstance(drafter.config, MtpSpec | GraphSpec):
        return drafter.config.pinned_location.as_posix()
    return drafter.directory.as_posix()


def keep_drafter(drafter: ResolvedDrafter) -> None:
    """Keep a local drafter's files open. Locating a target or a draft model already does that for its files."""
    from dspark.models.files import kept_files
    from dspark.models.files.weight_files import is_gguf

    _, model = _split_method(of_drafter(drafter))
    path = expand_home(model)
    if is_gguf(path) or (path / "config.json").is_file():
        kept_files.keep(path)


def locate_models(arguments: Sequence[str]) -> list[str]:
    """Return `arguments` with --target and --drafter pointing at the kept files. Raises WeightsChangedError."""
    from dspark.models.files import kept_files

    located_arguments = list(arguments)
    for index, option in enumerate(arguments[:-1]):
        if option in ("--target", "--drafter"):
            prefix, model = _split_method(arguments[index + 1])
            located_arguments[index + 1] = prefix + kept_files.locate_name(model)
    return located_arguments


def _split_method(name: str) -> tuple[str, str]:
    """Split a drafter's name such as `mtp:MODEL` into its prefix and the model. Any other name has an empty prefix."""
    from dspark.drafters.on_llama_cpp.finding import names_bundled

    if not names_bundled(name):
        return "", name
    method, _, model = name.partition(":")
    return f"{method}:", model
