"""Collects the contents of the files that the options of `dspark serve` name, to hand them to a child process.

Such a file may be a pipe, as with `--api-key-file <(command)`, which the child could not read a second time.
`handover.start_child` sends the contents. The *keywords* are the options of the Python API's `LLM`.
"""

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from dspark.app.options import aliases
from dspark.errors import UserError
from dspark_proto.transports import settings_files
from dspark_proto.transports.settings_files import SettingsFile

JSON_OPTIONS = ("--speculative-config", "--override-generation-config", "--default-chat-template-kwargs")
"""The options whose value is either JSON or the path of a file with it. The parser reads such a file."""
FIXED_FILE_OPTIONS = ("--config", "--chat-template-file")
"""The options whose file is read only once, at the start."""
WATCHED_FILE_OPTIONS = (
    "--api-key-file",
    "--weights-key-file",
    "--workers-file",
    "--secret-file",
    "--curve-secret-key",
    "--curve-server-key",
)
"""The options whose file a running server may read again."""

_pipes_of_keywords: dict[str, SettingsFile] = {}
"""The latest content of each pipe that `collect_for_keywords` has read, by its absolute path."""


def collect_for_command(parameters: Mapping[str, object]) -> dict[str, SettingsFile]:
    """Return the files for a child that repeats the running command, whose `context.params` are `parameters`.

    Keep the result to restart the child with the same settings. Raises UserError.
    """
    for name, value in parameters.items():
        flag = aliases.as_flag(name)
        # The parser has read --config, and a second read might find other settings than this process has.
        if flag != "--config" and flag in (*FIXED_FILE_OPTIONS, *WATCHED_FILE_OPTIONS) and (path := _as_path(value)):
            with _as_user_error(flag, path):  # `settings_files` keeps what it reads, for `snapshot`
                settings_files.read(path, is_watched=flag in WATCHED_FILE_OPTIONS)
    return settings_files.snapshot()


def collect_for_keywords(keywords: Mapping[str, object]) -> dict[str, SettingsFile]:
    """Return the pipes that the keywords of an `LLM`, or its `config`, name. Raises UserError.

    A script may create several `LLM`s, and the same path may be another pipe each time. So each pipe is read anew, and
    its earlier content is used only if the pipe is already drained.
    """
    keyword_paths = _paths_by_flag(keywords)
    paths_in_config = {}
    files = {}
    if config_path := keyword_paths.pop("--config", None):
        from dspark.app.options import config_file

        config = _read_keyword_file("--config", config_path)
        files[os.path.abspath(config_path)] = config
        fields = config_file.parse(config.content, config_path, "--config").fields()
        # The parser checks the file's values even where a keyword overrides them.
        paths_in_config = _paths_by_flag({name: value.node.value for name, value in fields.items()})
    for flag, path in (*keyword_paths.items(), *paths_in_config.items()):
        absolute_path = os.path.abspath(path)
        if absolute_path not in files and settings_files.is_transient(path):
            files[absolute_path] = _read_keyword_file(flag, path)
    return files


def _paths_by_flag(options: Mapping[str, object]) -> dict[str, Path]:
    """Return those `options` that may name a settings file, under any of their aliases."""
    file_flags = (*JSON_OPTIONS, *FIXED_FILE_OPTIONS, *WATCHED_FILE_OPTIONS)
    paths = {}
    for name, value in options.items():
        flag = aliases.canonical_flag(aliases.as_flag(name), file_flags)
        if flag and (path := _as_path(value)):
            paths[flag] = path
    return paths


def _read_keyword_file(flag: str, path: Path) -> SettingsFile:
    with _as_user_error(flag, path):
        file = settings_files.read_afresh(path)
    if file.is_regular:
        return file
    absolute_path = os.path.abspath(path)
    if file.content:
        _pipes_of_keywords[absolute_path] = file
    return _pipes_of_keywords.get(absolute_path, file)


def _as_path(value: object) -> Path | None:
    return Path(os.path.expanduser(value)) if isinstance(value, str | os.PathLike) else None


@contextmanager
def _as_user_error(flag: str, path: Path) -> Iterator[None]:
    """Turn a failure to read `path` into a UserError that names its option."""
    try:
        yield
    except OSError as error:
        raise UserError(f"{flag} {path}: {error.strerror}") from None
