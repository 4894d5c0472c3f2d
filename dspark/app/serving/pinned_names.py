"""Names a model for a child process, so that it opens the same files as its parent.

A drafter's process (*worker*) or a rank may restart days later, when `dspark pull --update` has given ORG/NAME other
weights. Its digests would then differ from its parent's, which would refuse it. So it gets the path of the downloaded
snapshot instead of the name. A local file may have been moved or replaced too. For that case `kept_files` *keeps* the
files open, and gives a path to the open files.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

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
    """Keep a drafter's files, if it is on this disk. A target and a draft model are kept when they are located."""
    from dspark.models.files import kept_files
    from dspark.models.files.weight_files import is_gguf

    _, model = _split_method(of_drafter(drafter))
    path = Path(model).expanduser()
    if is_gguf(path) or (path / "config.json").is_file():
        kept_files.keep(path)


def locate_models(arguments: Sequence[str]) -> list[str]:
    """Return the arguments of a child that starts now, so that it opens the kept files. Raises WeightsChangedError."""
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
