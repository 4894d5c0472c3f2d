"""Finds the files that hold the weights of a model directory or of a split GGUF, as transformers would choose them.

The shards of a vision tower count as optional, because a machine that only serves text does not download them.
"""

import re
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path, PurePath
from typing import Any

from dspark.models.config import ModelConfigError, read_json

SINGLE = "model.safetensors"
INDEX = "model.safetensors.index.json"
MASK_EMBEDDING = "mask_embedding.pt"
"""Some DFlash checkpoints keep the mask token's embedding in this file, and draft badly without it."""
PHRASES = "phrases.safetensors.xz"
"""The file next to a drafter's weights with its *phrases*: a corpus of the target's answers, for n-gram lookup."""
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
"""The files of a LoRA adapter, as PEFT writes them."""
DRAFTER_PREFIX = "mtp."
"""The prefix of the tensors of a drafter that is stored in its target's files."""
V4_DRAFTER_MARK = "dspark_target_layer_ids"
"""The field of DeepSeek-V4's config.json that announces such a drafter."""
TOWER_PREFIX = "model.visual."
"""The prefix of the tensors of Qwen's vision tower."""
GGUF_PART = re.compile(r"-\d{5}-of-((?!00000)\d{5})(?=\.gguf$)")
"""The part number and count in the name of each file of a split GGUF."""
NO_SAFETENSORS = "no *.safetensors file: only safetensors weights are loaded"
_MAX_FILE_NAME_BYTES = 255


def visible_files(directory: Path, pattern: str) -> list[Path]:
    """Return the sorted paths that match a pattern, without hidden files and files in unreadable folders.

    On exFAT and network disks, macOS puts a hidden `._NAME` beside each file, which `Path.glob` takes for weights.
    """
    with suppress(OSError):
        matches = directory.glob(pattern)
        return sorted(path for path in matches if not _is_hidden(path.relative_to(directory)))
    return []


def _is_hidden(relative_path: PurePath) -> bool:
    return any(part.startswith(".") for part in relative_path.parts)


def is_gguf(path: Path) -> bool:
    """Return whether a file is a GGUF, by its first bytes, since Ollama's files have no suffix.

    A file with the suffix always counts, so that a damaged file is reported as a damaged GGUF.
    """
    if not path.is_file() or path.suffix == ".gguf":
        return path.is_file()
    with suppress(OSError), path.open("rb") as file:
        return file.read(4) == b"GGUF"
    return False


def gguf_files(name: str) -> list[str]:
    """Return the names of all parts of a GGUF in order, from the name of any part."""
    if (part := GGUF_PART.search(name)) is None:
        return [name]
    return [GGUF_PART.sub(f"-{number:05}-of-{part[1]}", name) for number in range(1, int(part[1]) + 1)]


def shards(directory: Path) -> list[str]:
    """Return the files that the index names, even if they are missing. Raises ModelConfigError."""
    file_by_tensor = read_json(directory / INDEX).get("weight_map", {})
    if not isinstance(file_by_tensor, dict) or not all(map(_is_valid_file_name, file_by_tensor.values())):
        raise ModelConfigError(f"{directory / INDEX}: weight_map does not name a file for each tensor: fetch it again")
    return sorted(set(file_by_tensor.values()))


def for_text(directory: Path, names: list[str]) -> list[str]:
    """Return the weight files among `names` that hold more than a vision tower. Raises ModelConfigError."""
    if len(names) < 2 or not (directory / INDEX).is_file() or names != shards(directory):
        return names
    file_by_tensor = read_json(directory / INDEX)["weight_map"]
    return sorted({file for tensor, file in file_by_tensor.items() if not tensor.startswith(TOWER_PREFIX)}) or names


def _is_valid_file_name(name: object) -> bool:
    return isinstance(name, str) and name.isprintable() and len(name.encode()) <= _MAX_FILE_NAME_BYTES


def listed_weights(directory: Path) -> list[str]:
    """Return the names of the files that transformers would load, even if they are missing."""
    if (directory / SINGLE).is_file() or not (directory / INDEX).is_file():
        return [SINGLE]
    return shards(directory) or [SINGLE]


def is_single_in_cache(directory: Path) -> bool:
    """Return whether this is a hub snapshot with a single weight file. Other tools' files in it are then ignored."""
    return directory.parent.name == "snapshots" and (directory / SINGLE).is_file()


def weight_files(directory: Path) -> list[Path]:
    """Return the weight files that the index names or, without an index, all that are there.

    The index decides because some models include a second copy in another layout. A shard with nothing but a vision
    tower may be missing.
    """
    if (directory / INDEX).is_file() or is_single_in_cache(directory):
        names = listed_weights(directory)
        required_names = for_text(directory, names)
        files = [directory / name for name in names if name in required_names or (directory / name).is_file()]
    else:
        files = visible_files(directory, "*.safetensors")
    if not files:
        raise ModelConfigError(f"{directory} has {NO_SAFETENSORS}")
    for file in files:
        if not file.is_file():
            raise ModelConfigError(f"{file} is missing, and {INDEX} names it: fetch the file")
    return files


def text_weight_files(directory: Path) -> list[Path]:
    """Return the weight files without the shards of a vision tower, which one machine may have and another lack."""
    files = weight_files(directory)
    if not (directory / INDEX).is_file():
        return files
    return [directory / name for name in for_text(directory, listed_weights(directory))]


def has_drafter(raw: Mapping[str, Any]) -> bool:
    """Return whether a config.json announces a DSpark drafter in the model's files.

    Without that field, tensors under `mtp.0` are a plain MTP layer.
    """
    return any(isinstance(part, dict) and part.get(V4_DRAFTER_MARK) for part in (raw, raw.get("text_config")))
