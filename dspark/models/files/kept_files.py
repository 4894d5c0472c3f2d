"""Pins (*keeps*) the model files that a server started with, so that it can reread them whatever happens to the paths.

A server reads its files again when its ranks change, when it restarts a drafter, and for each paired machine. By
then a file may have been moved, deleted or replaced, and reading the path would mix two models.

So the server holds the files open, and whoever reads them asks `locate` for the path. That is the original path as long
as it leads to the same files. Otherwise it is a *stand-in*: a temporary folder in which the open files have their old
names. A stand-in is an ordinary model, so llama.cpp and child processes read it unchanged.

Invariants:

- `locate` returns the weights that were kept, or raises WeightsChangedError. It does that once a file has been
  overwritten in place. A rename or a `touch` gives a file a new `FileVersion` just as an overwrite does, so each new
  version is read whole, and compared with the file's digest.
- `read_digest` takes those digests, and a server calls it before it loads weights. Until then, a file counts as
  overwritten if its size or its modification time has changed. So a model that is refused is never read whole.
- `locate_name` returns a model's name, such as a hub tag, only while that name still resolves to the kept files.
- Outside `keeping`, nothing is kept, and `locate` returns its argument.
"""

import errno
import logging
import os
import shutil
import tempfile
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from msgspec import Struct

from dspark import system
from dspark.errors import WeightsChangedError
from dspark.models.config import ModelConfigError
from dspark.models.files.file_cache import FileVersion
from dspark.models.files.weight_digests import digest_contents, digest_weights
from dspark.models.files.weight_files import gguf_files, visible_files, weight_files

logger = logging.getLogger(__name__)

_METADATA_FILE_PATTERNS = ("*.json", "*.jinja", "*.xz", "tokenizer*/*.json", "tokenizer*/*.jinja", "[0-9]_*/*")
"""The patterns of a model's files other than its weights."""
_MAX_COPIED_BYTES = 1 << 20
"""The size up to which such a file is kept in memory. Users edit these in place, which must not stop a server."""
_MAX_OPEN_FILES_SHARE = 1 / 4
"""The part of the limit on open files that a model may take. Its loader needs as many again, and clients the rest."""


class _KeptFile:
    """One file, as it was when it was kept. The constructor raises OSError."""

    def __init__(self, path: Path, *, has_weights: bool, exit_stack: ExitStack) -> None:
        self.path = path
        self._has_weights = has_weights
        self._file = exit_stack.enter_context(path.open("rb"))
        self._version = FileVersion.of(self._file.fileno() if has_weights else path)
        """The latest version that is known to have the kept content."""
        self._overwritten_version: FileVersion | None = None
        """The latest version that is known not to have the kept content."""
        self._digest: str | None = None
        self._lock = threading.Lock()
        """Lets one thread read a new version, while the others wait for its verdict."""
        self._content: bytes | None = None
        if not has_weights and self._version.size_bytes <= _MAX_COPIED_BYTES:
            with self._file:
                self._content = self._file.read()

    def take_digest(self) -> None:
        """Take the digest with which later versions are compared, unless that has been done. Raises OSError."""
        with self._lock:
            self._digest = self._digest or digest_contents([self._file])

    def is_intact(self) -> bool:
        """Return whether the open file still has its weights. If it has a new version, that is read whole."""
        with self._lock, suppress(OSError):  # as when another machine has replaced a file on a network disk
            version = FileVersion.of(self._file.fileno())
            if version not in (self._version, self._overwritten_version):
                if self._has_same_weights(version):
                    self._version = version
                else:
                    self._overwritten_version = version
            return version == self._version
        return False

    def count_unchecked_bytes(self) -> int:
        """Return how much `is_intact` may have to read now."""
        with suppress(OSError):
            if FileVersion.of(self._file.fileno()) in (self._version, self._overwritten_version):
                return 0
        return self._version.size_bytes

    def is_in_place(self) -> bool:
        """Return whether the path still leads to this file. Whether weights have changed is left to `is_intact`."""
        with suppress(OSError):
            if self._has_weights:
                return os.path.samestat(self.path.stat(), os.fstat(self._file.fileno()))
            return FileVersion.of(self.path) == self._version
        return False

    def expose_at(self, path: Path) -> None:
        """Make this file appear at another path. Raises OSError."""
        path.parent.mkdir(parents=True, exist_ok=True)
        if self._content is None:
            system.expose_open_file(self._file.fileno(), path, self.path if self.is_in_place() else None)
        else:
            path.write_bytes(self._content)

    def _has_same_weights(self, version: FileVersion) -> bool:
        if version.size_bytes != self._version.size_bytes:
            return False
        if self._digest is None:
            return version.modified_ns == self._version.modified_ns
        return digest_contents([self._file]) == self._digest


class _KeptModel:
    """The files of a model's folder, or the parts of a GGUF. The constructor raises OSError."""

    def __init__(self, path: Path, exit_stack: ExitStack) -> None:
        self.path = path
        self._is_folder = path.is_dir()
        self._folder = path if self._is_folder else path.parent
        self._folder_name = self._folder.resolve().name or "model"  # a model is named after its folder
        self._exit_stack = exit_stack
        self._stand_in: Path | None = None
        self._lock = threading.Lock()
        self._weight_paths = self._list_weights()
        max_open_files = system.max_open_files()
        if max_open_files is not None and len(self._weight_paths) > _MAX_OPEN_FILES_SHARE * max_open_files:
            logger.warning("%s has too many files to keep open: leave them as they are, or raise ulimit -n", path)
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        self.weight_files = [_KeptFile(file, has_weights=True, exit_stack=exit_stack) for file in self._weight_paths]
        self.files = list(self.weight_files)
        for pattern in _METADATA_FILE_PATTERNS if self._is_folder else ():
            for file in filter(os.path.isfile, visible_files(path, pattern)):
                with suppress(OSError):  # the model may not need a file that cannot be read
                    self.files.append(_KeptFile(file, has_weights=False, exit_stack=exit_stack))

    def take_digests(self) -> None:
        for file in self.weight_files:
            file.take_digest()

    def check(self) -> None:
        for file in self.weight_files:
            if not file.is_intact():
                raise WeightsChangedError(
                    f"{file.path} has been overwritten since the server started, so it is no longer read",
                    remedy="start the server again",
                )

    def locate(self, path: Path) -> Path | None:
        """Return the place of the model or of one of its files in the stand-in, or None if none is needed."""
        self.check()
        with self._lock:
            if self._stand_in is None and not self._is_in_place():
                self._stand_in = self._make_stand_in()
        return self._stand_in and self._stand_in / path.relative_to(self._folder)

    def _list_weights(self) -> list[Path]:
        if not self._is_folder:
            return [self._folder / name for name in gguf_files(self.path.name)]
        with suppress(ModelConfigError):
            return weight_files(self.path)
        return []

    def _is_in_place(self) -> bool:
        """Return whether the paths lead to the kept files. Without an index, a further file would be loaded too."""
        return all(file.is_in_place() for file in self.files) and self._list_weights() == self._weight_paths

    def _make_stand_in(self) -> Path:
        try:
            with ExitStack() as removal:  # a partial copy must not fill the disk until the server ends
                temporary_folder = tempfile.mkdtemp(prefix="dspark-kept-")
                removal.callback(shutil.rmtree, temporary_folder, ignore_errors=True)
                stand_in = Path(temporary_folder, self._folder_name)
                for file in self.files:
                    file.expose_at(stand_in / file.path.relative_to(self._folder))
                self._exit_stack.push(removal.pop_all())
        except OSError as error:
            # Without a descriptor, `_is_in_place` cannot list the folder, so the model may be unchanged.
            if error.errno in (errno.EMFILE, errno.ENFILE):
                raise WeightsChangedError(
                    f"{self.path} cannot be read, because the server has no free file descriptor",
                    remedy="raise ulimit -n",
                ) from None
            raise WeightsChangedError(
                f"{self.path} has changed since the server started, and its old files are out of reach ({error})",
                remedy="put them back, or start the server again",
            ) from None
        logger.warning("%s has been moved or changed: until it restarts, this server keeps the old files", self.path)
        return stand_in


class _KeptName(Struct, frozen=True):
    """The user's name of a kept model. A tag, a link or a folder of GGUFs may come to stand for another model."""

    path: Path
    resolve: Callable[[], Path | None]
    first_resolution: Path | None

    def has_changed_meaning(self) -> bool:
        return self.resolve() != self.first_resolution


_exit_stack: ExitStack | None = None
_models: dict[Path, _KeptModel] = {}
"""The kept models, by the absolute path of each model and of each of its files."""
_names: dict[str, _KeptName] = {}
_working_folder = ""
"""The working directory at the start of `keeping`. It may be moved or deleted along with a model."""


@contextmanager
def keeping() -> Iterator[None]:
    """Let `keep` take effect during the block, and release all files at its end."""
    global _exit_stack, _working_folder
    with suppress(OSError):
        _working_folder = os.getcwd()
    with ExitStack() as _exit_stack:
        try:
            yield
        finally:
            _exit_stack = None
            _working_folder = ""
            _models.clear()
            _names.clear()


def keep(path: Path, name: str | None = None, resolve: Callable[[], Path | None] = lambda: None) -> None:
    """Keep a model's folder or a GGUF, which must be whole.

    `name` is what the user calls it, and `resolve` returns the path that this name stands for at that moment.
    A model that is kept already stays as it is. An unreadable model is left to its loader, which explains the error.
    """
    path = _make_absolute(path)
    if _exit_stack is None or not (os.path.isdir(path) or os.path.isfile(path)):
        return
    if path not in _models:
        try:
            model = _KeptModel(path, _exit_stack)
        except OSError:
            return
        _models.update(dict.fromkeys([path, *(file.path for file in model.files)], model))
    if name is not None and name not in _names:
        _names[name] = _KeptName(path, resolve, first_resolution=resolve())


def check(path: Path) -> None:
    """Raise WeightsChangedError if a model's weights have been overwritten.

    This costs a system call for each file, and the time to read `count_unchecked_bytes`.
    """
    if _models and (model := _models.get(_make_absolute(path))):
        model.check()


def count_unchecked_bytes(path: Path) -> int:
    """Return the size of a model's weight files that have been moved, touched or written since the last `check`."""
    model = _models.get(_make_absolute(path)) if _models else None
    return sum(file.count_unchecked_bytes() for file in model.weight_files) if model else 0


def locate(path: Path) -> Path:
    """Return the path at which a model, or one of its files, can be read now. Raises WeightsChangedError."""
    if not _models:
        return path
    absolute_path = _make_absolute(path)
    model = _models.get(absolute_path)
    return (model and model.locate(absolute_path)) or path


def locate_name(name: str) -> str:
    """Return a model's name if that still leads to the kept files, and else their path. Raises WeightsChangedError.

    The name is preferred, since a model's companions on the hub are found by it.
    """
    kept_name = _names.get(name)
    path = kept_name.path if kept_name else Path(name)
    located = locate(path)
    if located != path or (kept_name and kept_name.has_changed_meaning()):
        return str(located)
    return name


def read[Result](path: Path, reader: Callable[[Path], Result]) -> Result:
    """Return what `reader` makes of a located model, even if that is replaced meanwhile. Raises WeightsChangedError."""
    located = locate(path)
    result = reader(located)
    relocated = locate(path)
    return result if relocated == located else reader(relocated)


def read_digest(path: Path, list_files: Callable[[Path], Iterable[Path]]) -> str:
    """Return the digest of every byte of the files that `list_files` finds in a located model. Raises UserError.

    This also takes the digests of all kept models, since a server loads its drafter and its encoder with its target.
    """
    try:
        for model in dict.fromkeys(_models.values()):
            model.take_digests()
        return read(path, lambda located: digest_weights(list_files(located)))
    except OSError as error:
        raise ModelConfigError(
            f"{error.filename or path} cannot be read ({error.strerror}): check its disk and its permissions"
        ) from None


def _make_absolute(path: Path) -> Path:
    """Return the absolute path without following links, since those may change or vanish."""
    return Path(os.path.abspath(os.path.join(_working_folder, os.path.expanduser(path))))
