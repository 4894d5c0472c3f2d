"""The GGUFs that LM Studio has downloaded, by the names that `lms ls` shows. Its folders are only read.

Files lie in PUBLISHER/REPOSITORY/. A name of its catalogue, such as `qwen/qwen3-8b`, is a `model.yaml` whose `base`
points at such folders or at another name. A quantisation may follow after `@`.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dspark.hub import gguf_names
from dspark.models.config import ModelConfigError, read_json, read_text

_NAME = re.compile(r"(\w[\w.-]*(?:/\w[\w.-]*)*)(?:@(\w+))?")
_MAX_BASE_DEPTH = 4
"""The maximum length of a chain of `base` entries, which ends a cycle."""


def find(name: str) -> Path | None:
    """The GGUF, or its first part. Raises ModelConfigError for a quantisation that the model's folder lacks."""
    if (parts := _NAME.fullmatch(name)) is None or (home := _home()) is None:
        return None
    key = parts[1]
    tag = parts[2] or ""
    models = _models(home)
    files = sorted(file.relative_to(models).as_posix() for file in models.glob("*/*/**/*.gguf"))
    # The catalogue has no capitals, but the folders of macOS and Windows also answer to the hub's `Qwen/Qwen3-8B`.
    bases = tuple(_bases(home, key, _MAX_BASE_DEPTH)) if key.islower() else ()
    matching = [file for file in files if f"{file.lower()}/".startswith(bases)]
    matching = matching or [file for file in files if key in _keys(file)]
    # The publisher's and the repository's name may have a tag in them too.
    by_name = {file.split("/", 2)[2]: file for file in reversed(matching)}
    if chosen := gguf_names.pick(sorted(by_name), tag, is_whole_list=False):
        return models / by_name[chosen]
    if tag and (offered := gguf_names.models(sorted(by_name), is_whole_list=False)):
        raise ModelConfigError(f"LM Studio has no @{tag} of {key}: download it there, or name one of {offered}")
    return None


def _keys(file: str) -> tuple[str, ...]:
    """Its path, its folder's, and the folder's name in lower case without `-gguf`, with the publisher or not."""
    publisher, repository, _ = file.split("/", 2)
    short = repository.lower().removesuffix("-gguf")
    return file, f"{publisher}/{repository}", f"{publisher.lower()}/{short}", short


def _bases(home: Path, key: str, depth: int) -> Iterator[str]:
    """The paths, in lower case and with a last slash, that a name of the catalogue stands for."""
    if not depth or not os.path.isfile(file := home / "hub" / "models" / key / "model.yaml"):
        return
    import yaml

    with suppress(ModelConfigError, yaml.YAMLError, KeyError, TypeError, AttributeError):  # its own affair
        base = yaml.safe_load(read_text(file))["base"]
        for other in [base] if isinstance(base, str) else [one["key"] for one in base]:
            yield f"{other.lower()}/"
            yield from _bases(home, other, depth - 1)


def _home() -> Path | None:
    homes = [Path.home() / ".lmstudio", Path.home() / ".cache" / "lm-studio"]
    with suppress(ModelConfigError):
        if pointed := read_text(Path.home() / ".lmstudio-home-pointer").strip().strip('"'):
            homes.insert(0, Path(pointed))
    return next(filter(os.path.isdir, homes), None)


def _models(home: Path) -> Path:
    """Return the folder of LM Studio's models, which its settings may change.

    Older releases keep those settings in the system's folder for application data.
    """
    of_programs = (Path.home() / "Library" / "Application Support", Path.home() / ".config")
    for folder in (home, *(place / "LM Studio" for place in of_programs)):
        with suppress(ModelConfigError):
            if isinstance(named := read_json(folder / "settings.json").get("downloadsFolder"), str) and named:
                return Path(named)
    return home / "models"
