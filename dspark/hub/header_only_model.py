"""A model of the hub with its headers and without its weights, so that engines can check it before its download.

Its files are sparse: they have their true sizes, with holes for the weights. So every reader takes them as they are.
Only the rotary factors and the last norm are there, since they belong to its configuration and tell its drafter.
"""

import atexit
import gc
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from dspark import system
from dspark.hub import hub_api
from dspark.hub.hub_api import CommitListing, NoRangesError
from dspark.models.config import ModelConfigError
from dspark.models.files import safetensors_file
from dspark.models.files.gguf_config import ROPE_TENSORS
from dspark.models.files.gguf_container import places_in_header
from dspark.models.files.weight_digests import END_BYTES

FIRST_BYTES = 1 << 18
"""Enough for a header without a vocabulary. A GGUF does not say how long its header is, so each request takes more."""
_LAST_NORM = re.compile(r"((model|language_model)\.)*norm\.weight")


class _DiskError(Exception):
    """The disk cannot take temporary files, or not files as long as these."""


@contextmanager
def header_only_model(
    listed: CommitListing, weights: Sequence[str], whole: Sequence[Path] = (), kept_in: Path | None = None
) -> Iterator[Path | None]:
    """Yield a temporary directory with sparse copies of `weights`, or None if the hub or the disk does not allow it.

    The snapshot's files in `whole` are copied beside them. A model that is to stay is made in `kept_in`, and also gets
    the ends of its files, from which its identity is computed. The client's errors pass through.
    """
    files = listed.named(list(weights))
    with ExitStack() as stack:
        try:
            with _on_disk():
                folder = stack.enter_context(_temporary_folder(kept_in))
                for file in whole:
                    shutil.copyfile(file, _place(folder, file.relative_to(listed.snapshot).as_posix()))
            for one in files:
                sparse_file = _SparseFile(listed, one.name, folder, END_BYTES if kept_in else FIRST_BYTES)
                (_gguf if one.name.endswith(".gguf") else _safetensors)(sparse_file)
                if kept_in and sparse_file.size > END_BYTES:
                    sparse_file.fill(max(END_BYTES, sparse_file.size - END_BYTES), END_BYTES)
        except NoRangesError, _DiskError:
            yield None
        else:
            yield folder


@contextmanager
def _temporary_folder(within: Path | None) -> Iterator[Path]:
    """Windows deletes no file that an engine still has mapped. That is tried again when the process ends."""

    def delete() -> None:
        gc.collect()
        shutil.rmtree(folder.name, ignore_errors=True)

    folder = TemporaryDirectory(prefix="dspark-", dir=within, ignore_cleanup_errors=True)
    try:
        yield Path(folder.name)
    finally:
        folder.cleanup()
        if Path(folder.name).exists():
            atexit.register(delete)


@contextmanager
def _on_disk() -> Iterator[None]:
    try:
        yield
    except OSError:
        raise _DiskError from None


def _place(folder: Path, name: str) -> Path:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    return folder / name


class _SparseFile:
    """One file. `start` has its first bytes."""

    def __init__(self, listed: CommitListing, name: str, folder: Path, first: int) -> None:
        self._listed = listed
        self._name = name
        with _on_disk():
            self.path = _place(folder, name)
            self.path.touch()
        self.start = self.fill(0, first)

    def fill(self, start: int, count: int) -> bytes:
        self.size, part = hub_api.part_of(self._listed.repository, self._listed.commit, self._name, start, count)
        with _on_disk(), self.path.open("r+b") as file:
            system.extend_sparse_file(file.fileno(), self.size)
            file.seek(start)
            file.write(part)
        return part


def _gguf(file: _SparseFile) -> None:
    known = len(file.start)
    while (places := places_in_header(file.path, known)) is None:
        known += len(file.fill(known, min(3 * known, max(END_BYTES, known // 2))))
    for name in {*ROPE_TENSORS, "output_norm.weight"} & places.keys():
        file.fill(*places[name])


def _safetensors(file: _SparseFile) -> None:
    known = len(file.start)
    end = min(safetensors_file.header_bytes(file.start), file.size)
    if end > known:
        file.fill(known, end - known)
    with suppress(ModelConfigError):  # its reader says what is wrong
        for name, place in safetensors_file.places(file.path).items():
            if _LAST_NORM.fullmatch(name):
                file.fill(*place)
