"""Checks a trainer's checkpoint, and gives its weights to a target that is already loaded.

New weights arrive in three steps, of which only the last changes the target:

1. `open_checkpoint` reads the files, and refuses a damaged checkpoint or one of another model.
2. `stage_weights` reads the weights into host memory, in the form in which the engine computes.
3. The *commit* makes the target use them. On a CPU it drops the old weights. A GPU has no room for both, so there it
   overwrites them, and captured CUDA graphs stay valid.

The target keeps its KV caches, whose entries are then stale. It also keeps its tokenizer and its suppressed tokens.
"""

from collections.abc import Callable
from dataclasses import fields
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
from gguf import GGMLQuantizationType as Kind
from msgspec import Struct

from dspark.errors import UserError, WeightsChangedError, describe_error
from dspark.models.config import DamagedFileError, DecoderConfig, ModelConfigError
from dspark.models.engines.engine import CUDA, LLAMA, ModelEngine
from dspark.models.files import file_cache, kept_files
from dspark.models.files.file_cache import FileVersion
from dspark.models.files.mapped_pages import read_once
from dspark.models.files.weight_files import INDEX, SINGLE, shards, weight_files
from dspark.models.segments import Target
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.process.memory import host_memory
from dspark.targets import token_table
from dspark.targets.source import DirectorySource

type Commit = Callable[[], None]

_INFINITY_BITS: dict[Kind, np.uint16 | np.uint32] = {
    Kind.BF16: np.uint16(0x7F80),
    Kind.F16: np.uint16(0x7C00),
    Kind.F32: np.uint32(0x7F800000),
}
"""The bits of infinity in each format of floats, which are those of the exponent. NaN has them all set too."""
_SCANNED_WEIGHTS = 1 << 17
"""The weights that are checked at a time, which fit into a core's cache."""


class CheckpointError(UserError):
    """A checkpoint cannot be loaded. The target still has its old weights."""


class Checkpoint(Struct, frozen=True):
    """A checkpoint that has passed all checks."""

    engine: ModelEngine
    """The engine that loads it, which has the options of the running one."""
    weights_digest: str
    file_versions: dict[Path, FileVersion]

    @property
    def folder(self) -> Path:
        return self.engine.source.path

    def check_unchanged(self) -> None:
        """Raise CheckpointError if the weight files have been written since the checks began. Raises OSError."""
        if _read_file_versions(self.folder) != self.file_versions:
            raise CheckpointError(f"{self.folder} has changed while it was read: ask again once it is written")


def find_obstacle(engine: ModelEngine) -> str | None:
    """Return why this engine's target cannot take new weights, with the remedy, or None if it can."""
    if engine.name == LLAMA or not isinstance(engine.source, DirectorySource):
        return "a GGUF cannot take new weights: serve the model's checkpoint in safetensors"
    if engine.source.config.ngrams:
        return "a model with an n-gram table cannot take new weights: restart the server for each checkpoint"
    return None


def open_checkpoint(running_engine: ModelEngine, folder: Path, weights_digest: str | None = None) -> Checkpoint:
    """Check the checkpoint in `folder`, which must have any given `weights_digest`. Raises CheckpointError.

    This reads every weight, unless the same files have been checked before.
    """
    running_source = running_engine.source
    try:
        _refuse_kept_folder(folder)
        _check_file_names(folder)
        source = DirectorySource(str(folder), folder, running_source.digest_whole_files)
        file_versions = _read_file_versions(folder)
        _compare_configs(source.config, running_source.config)
        engine = type(running_engine)(source, running_engine.options)
        engine.name = running_engine.name
        engine.check_tensors()
        if name := file_cache.cached("non-finite", list(file_versions), partial(_find_non_finite_tensor, source)):
            raise CheckpointError(f"{name} has NaN or infinite weights: load an earlier checkpoint")
        checkpoint = Checkpoint(engine, source.weights_digest(), file_versions)
        checkpoint.check_unchanged()
    except DamagedFileError as error:  # its own remedy is for a downloaded model
        raise CheckpointError(error.reason, remedy="save it again, and load it once that has ended") from None
    except (UserError, OSError) as error:
        raise CheckpointError(str(error)) from None
    if weights_digest not in (None, checkpoint.weights_digest):
        raise CheckpointError(f"{folder} has other weights than expected: give all machines the same, unchanged files")
    return checkpoint


def refuse_partial_overwrite(checkpoint: Checkpoint, loaded: Checkpoint) -> None:
    """Raise CheckpointError if only some shards of the `loaded` checkpoint have been replaced.

    Each shard is then whole, so no other check notices that the weights are of two steps.
    """
    old_files = [
        file
        for file, version in checkpoint.file_versions.items()
        if file in loaded.file_versions and version.modified_ns == loaded.file_versions[file].modified_ns
    ]
    if 0 < len(old_files) < len(checkpoint.file_versions):
        reason = f"{old_files[0]} is still that of the loaded checkpoint, while other shards are new"
        raise CheckpointError(reason, remedy="finish saving, or save to a new folder")


def compare_tokens(checkpoint: Checkpoint, running: ChatTokenizer) -> None:
    """Raise CheckpointError if the checkpoint has a tokenizer in which an id stands for another token.

    It may have further tokens, since transformers saves those too that only the model's tokenizer_config.json lists.
    """
    if not (checkpoint.folder / "tokenizer.json").is_file():
        return
    try:
        new = token_table.of_target(checkpoint.engine.source)
    except (UserError, OSError) as error:
        raise CheckpointError(str(error)) from None
    for token, (new_piece, running_piece) in enumerate(zip(new.pieces, running.pieces, strict=False)):
        new_bytes = new_piece or new.special_texts.get(token, "").encode()
        running_bytes = running_piece or running.special_texts.get(token, "").encode()
        if new_bytes and running_bytes and new_bytes != running_bytes:
            raise CheckpointError(
                f"it has another tokenizer, with {new_bytes!r} instead of {running_bytes!r} as token {token}: "
                "start another server for it"
            )


def stage_weights(checkpoint: Checkpoint, target: Target, load: Callable[[ModelEngine], Target]) -> Commit:
    """Read the weights for `target` into host memory, and return the commit. Raises CheckpointError.

    `load` makes an engine load what `target` is: the whole model, a rank's share, or a pipeline stage.
    """
    engine = checkpoint.engine
    loaded = cast(Any, target)
    try:
        _check_host_memory(engine)
        if engine.options.device == "cpu":
            commit: Commit = loaded.stage_weights_of(load(engine))
        else:
            from dspark.models.engines.on_torch.in_place import stage_copy

            commit = stage_copy(loaded.decoder.network if engine.name == CUDA else loaded.network, engine.source)
        checkpoint.check_unchanged()
    except Exception as error:  # whatever has failed, the old weights are whole, and must go on serving
        raise CheckpointError(describe_error(error)) from None
    return commit


def _read_file_versions(folder: Path) -> dict[Path, FileVersion]:
    return {file: FileVersion.of(file) for file in weight_files(folder)}


def _check_file_names(folder: Path) -> None:
    """Refuse a folder without a config, or with the weights of two saves."""
    if not (folder / "config.json").is_file():
        raise CheckpointError(f"{folder} has no config.json: save the whole model there, with any adapter merged")
    # When transformers saves shards, it leaves an earlier single file, which then takes precedence over them.
    shard_names = set(shards(folder)) - {SINGLE} if (folder / INDEX).is_file() else set()
    if (folder / SINGLE).is_file() and any((folder / name).is_file() for name in shard_names):
        raise CheckpointError(f"{folder} has both {SINGLE} and shards: delete the older, or save to a new folder")


def _refuse_kept_folder(folder: Path) -> None:
    """Refuse new files in the folder of the server's start, since reading that path gives the files of the start."""
    try:
        is_changed = kept_files.locate(folder) != folder
    except WeightsChangedError:
        is_changed = True
    if is_changed:
        raise CheckpointError(f"the server started from {folder}, and keeps those files: save to another folder")


def _compare_configs(new: DecoderConfig, running: DecoderConfig) -> None:
    # Trainers often rewrite generation_config.json, and the server keeps its own end-of-sequence ids.
    names = [field.name for field in fields(running) if field.name != "eos_ids"]
    differences = [
        f"{name} {getattr(new, name)} instead of {getattr(running, name)}"
        for name in names
        if getattr(new, name) != getattr(running, name)
    ]
    if differences:
        raise ModelConfigError(f"it is another model, with {', '.join(differences)}: start another server for it")


def _find_non_finite_tensor(source: DirectorySource) -> str:
    """Return the name of the first tensor of floats with a NaN or an infinity, as a diverged run saves it, or ""."""
    for name, tensor in source.stored_with_fp8():
        infinity = _INFINITY_BITS.get(cast(Kind, tensor.kind))
        if infinity is None:
            continue
        data = tensor.data
        bits = data.reshape(-1).view(infinity.dtype)
        with read_once(data):
            for start in range(0, len(bits), _SCANNED_WEIGHTS):
                if (bits[start : start + _SCANNED_WEIGHTS] & infinity).max() == infinity:
                    return name
    return ""


def _check_host_memory(engine: ModelEngine) -> None:
    needed_bytes = engine.weight_bytes() / engine.options.process_count
    free_bytes = host_memory.free_bytes()
    if needed_bytes > free_bytes:
        raise CheckpointError(
            f"new weights pass through {needed_bytes / 2**30:.1f} GiB of RAM, and {free_bytes / 2**30:.1f} are free: "
            "free some, or lower --prefix-cache-gib"
        )
