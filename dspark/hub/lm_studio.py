"""Finds the GGUFs that LM Studio has downloaded, by the names that `lms ls` shows. Its folders are only read.

Its files are in PUBLISHER/REPOSITORY/. A name in its catalogue, such as `qwen/qwen3-8b`, is a `model.yaml` whose `base`
points at such folders or at another name. A name is a *key*, optionally followed by `@` and a quantisation.
"""

import glob
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from dspark.hub import gguf_names
from dspark.models.config import ModelConfigError, read_json, read_text
from dspark.models.files.weight_files import gguf_files, visible_files

_NAME = re.compile(r"(\w[\w.-]*(?:/\w[\w.-]*)*)(?:@(\w+))?")
_GGUF_PATTERN = "*/*/**/*.gguf"
_MAX_BASE_DEPTH = 4
"""The maximum length of a chain of `base` entries, which ends a cycle."""


def find(name: str) -> Path | None:
    """Return the GGUF that LM Studio has under this name, or its first part, or None.

    Raise ModelConfigError if LM Studio has the model, but not in the requested quantisation.
    """
    if (parts := _NAME.fullmatch(name)) is None:
        # The name of a file or a folder may have any character, such as a space.
        listed_files = list_models().get(name) if name.endswith(".gguf") else None
        return listed_files[0] if listed_files else None
    if (home := _find_home()) is None:
        return None
    key = parts[1]
    tag = parts[2] or ""
    models_folder = _models_folder(home)
    # Catalogue names are in lower case. On macOS and Windows, whose paths ignore case, the hub's `Qwen/Qwen3-8B`
    # would otherwise be mistaken for the catalogue's `qwen/qwen3-8b`.
    base_folders = tuple(_resolve_base_folders(home, key, _MAX_BASE_DEPTH)) if key.islower() else ()
    folders = (folder for folder in _list_repositories(models_folder) if _may_contain_model(folder, key, base_folders))
    paths = (file for folder in folders for file in visible_files(models_folder / folder, "**/*.gguf"))
    files = sorted(file.relative_to(models_folder).as_posix() for file in paths)
    matching_files = [file for file in files if f"{file.lower()}/".startswith(base_folders)]
    matching_files = matching_files or [file for file in files if key in _keys_of_file(file)]
    # Match the tag only below PUBLISHER/REPOSITORY/, because those names may contain a quantisation too.
    # Of two files with the same name, the reversal keeps the first.
    by_name = {file.split("/", 2)[2]: file for file in reversed(matching_files)}
    if chosen_name := gguf_names.pick(sorted(by_name), tag, is_whole_list=False):
        return models_folder / by_name[chosen_name]
    if tag and (offered_names := gguf_names.list_models(sorted(by_name), is_whole_list=False)):
        raise ModelConfigError(f"LM Studio has no @{tag} of {key}: download it there, or name one of {offered_names}")
    return None


def find_listed_name(name: str) -> str | None:
    """Return the name under which `list_models` has this model, or None if LM Studio lacks it."""
    try:
        file = find(name)
    except ModelConfigError:  # it has the model, but in another quantisation
        return name
    home = _find_home()
    return file.relative_to(_models_folder(home)).as_posix() if file and home else None


def list_spellings(listed_name: str) -> list[str]:
    """Return the names that may select a file of `list_models`. Some may select another quantisation instead."""
    home = _find_home()
    if home is None or listed_name.count("/") < 2:
        return []
    catalogue = home / "hub" / "models"
    entries = [file.parent.relative_to(catalogue).as_posix() for file in visible_files(catalogue, "*/*/model.yaml")]
    path = f"{listed_name.lower()}/"
    catalogue_keys = [
        key for key in entries if path.startswith(tuple(_resolve_base_folders(home, key, _MAX_BASE_DEPTH)))
    ]
    keys = [*_keys_of_file(listed_name), *catalogue_keys]
    return [*keys, *(f"{key}@{tag}" for key in keys for tag in gguf_names.list_quantisations(listed_name))]


def list_models(only: str | None = None) -> dict[str, list[Path]]:
    """Return the files of each GGUF by its path in LM Studio's folder, which `find` accepts as a name.

    `only` restricts the result to the GGUF with that path, and no other folder is opened.
    """
    home = _find_home()
    if home is None:
        return {}
    models_folder = _models_folder(home)
    pattern = _GGUF_PATTERN if only is None else glob.escape(only)
    files = [file.relative_to(models_folder).as_posix() for file in visible_files(models_folder, pattern)]
    names = gguf_names.list_models(files, is_whole_list=False)
    return {name: [models_folder / part for part in gguf_files(name)] for name in names}


def _list_repositories(models_folder: Path) -> list[str]:
    """Return each PUBLISHER/REPOSITORY. It avoids a glob, which is too slow for a server to run in each request."""

    def list_visible(folder: str) -> list[str]:
        with suppress(OSError):
            return [name for name in os.listdir(os.path.join(models_folder, folder)) if not name.startswith(".")]
        return []

    return [f"{publisher}/{repository}" for publisher in list_visible("") for repository in list_visible(publisher)]


def _may_contain_model(folder: str, key: str, base_folders: tuple[str, ...]) -> bool:
    """Return whether PUBLISHER/REPOSITORY can have a file that `key` or one of its `base_folders` selects."""
    prefix = f"{folder.lower()}/"
    is_base = prefix.startswith(base_folders) or any(base.startswith(prefix) for base in base_folders)
    return is_base or folder.partition("/")[2].lower().removesuffix("-gguf") in key.lower()


def _keys_of_file(file: str) -> tuple[str, ...]:
    """Return the keys that select a file: for `Org/Tiny-GGUF/a.gguf`, it, `Org/Tiny-GGUF`, `org/tiny` and `tiny`."""
    publisher, repository, _ = file.split("/", 2)
    short_name = repository.lower().removesuffix("-gguf")
    return file, f"{publisher}/{repository}", f"{publisher.lower()}/{short_name}", short_name


def _resolve_base_folders(home: Path, key: str, depth: int) -> Iterator[str]:
    """Yield the folders that a catalogue name points at, in lower case and with a trailing slash."""
    if not depth or not os.path.isfile(file := home / "hub" / "models" / key / "model.yaml"):
        return
    import yaml

    # A malformed model.yaml is no error, because the name may still be found in another way.
    with suppress(ModelConfigError, yaml.YAMLError, KeyError, TypeError, AttributeError):
        base = yaml.safe_load(read_text(file))["base"]
        for base_key in [base] if isinstance(base, str) else [entry["key"] for entry in base]:
            yield f"{base_key.lower()}/"
            yield from _resolve_base_folders(home, base_key, depth - 1)


def _user_home() -> Path:
    return Path(os.path.expanduser("~"))  # `Path.home` fails for a service's user that has none


def _find_home() -> Path | None:
    homes = [_user_home() / ".lmstudio", _user_home() / ".cache" / "lm-studio"]
    with suppress(ModelConfigError):
        if custom_home := read_text(_user_home() / ".lmstudio-home-pointer").strip().strip('"'):
            homes.insert(0, Path(custom_home))
    return next(filter(os.path.isdir, homes), None)


def _models_folder(home: Path) -> Path:
    """Return the folder of LM Studio's models, which its settings may change.

    Older releases keep those settings in the system's folder for application data.
    """
    app_data_folders = (_user_home() / "Library" / "Application Support", _user_home() / ".config")
    for folder in (home, *(app_data / "LM Studio" for app_data in app_data_folders)):
        with suppress(ModelConfigError):
            custom_folder = read_json(folder / "settings.json").get("downloadsFolder")
            if isinstance(custom_folder, str) and custom_folder:
                return Path(custom_folder)
    return home / "models"
