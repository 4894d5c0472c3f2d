"""Copies only the headers of a Hugging Face model, so that dspark can check the model before it downloads the weights.

The copies are sparse files: they have their true sizes, with holes for the weights. So the usual readers accept them.
Two kinds of tensor are filled in. The RoPE factors are part of the model's configuration, and the final norm's weights
are the fingerprint by which a bundled drafter is matched to the model.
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
"""The size of the first request. A GGUF does not say how long its header is, so each further request is larger."""
_FINAL_NORM_NAME = re.compile(r"((model|language_model)\.)*norm\.weight")


class _DiskError(Exception):
    """The disk cannot take temporary files, or not files as long as these."""


@contextmanager
def header_only_model(
    listed: CommitListing, weights: Sequence[str], whole: Sequence[Path] = (), kept_in: Path | None = None
) -> Iterator[Path | None]:
    """Yield a temporary directory with sparse copies of `weights`, or None if the hub or the disk does not allow it.

    `listed` is the hub's list of the commit's files. The cached files in `whole`, such as config.json, are copied in
    full. If the caller will keep the copy, `kept_in` is its parent folder. It then also gets the first and last
    `END_BYTES` of each file, which are hashed to identify the model. The errors of huggingface_hub pass through.
    """
    files = listed.named(list(weights))
    with ExitStack() as stack:
        try:
            with _as_disk_errors():
                folder = stack.enter_context(_temporary_folder(kept_in))
                for file in whole:
                    shutil.copyfile(file, _prepare_path(folder, file.relative_to(listed.snapshot).as_posix()))
            for hub_file in files:
                sparse_file = _SparseFile(listed, hub_file.name, folder, END_BYTES if kept_in else FIRST_BYTES)
                fill_header = _fill_gguf_header if hub_file.name.endswith(".gguf") else _fill_safetensors_header
                fill_header(sparse_file)
                if kept_in and sparse_file.size > END_BYTES:
                    sparse_file.fill(max(END_BYTES, sparse_file.size - END_BYTES), END_BYTES)
        except NoRangesError, _DiskError:
            yield None
        else:
            yield folder


@contextmanager
def _temporary_folder(parent: Path | None) -> Iterator[Path]:
    """Yield a temporary folder. Windows cannot delete a mapped file, so the deletion is tried again at exit."""

    def delete() -> None:
        gc.collect()
        shutil.rmtree(folder.name, ignore_errors=True)

    folder = TemporaryDirectory(prefix="dspark-", dir=parent, ignore_cleanup_errors=True)
    try:
        yield Path(folder.name)
    finally:
        folder.cleanup()
        if Path(folder.name).exists():
            atexit.register(delete)


@contextmanager
def _as_disk_errors() -> Iterator[None]:
    """Turn an OSError in the block into `_DiskError`, to tell it from an error of the network."""
    try:
        yield
    except OSError:
        raise _DiskError from None


def _prepare_path(folder: Path, name: str) -> Path:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    return folder / name


class _SparseFile:
    """The local sparse copy of one file of the hub. `start` has its first bytes, and `size` is its true size."""

    def __init__(self, listed: CommitListing, name: str, folder: Path, first_bytes: int) -> None:
        self._listed = listed
        self._name = name
        with _as_disk_errors():
            self.path = _prepare_path(folder, name)
            self.path.touch()
        self.start = self.fill(0, first_bytes)

    def fill(self, start: int, count: int) -> bytes:
        """Download `count` bytes from the offset `start` into the copy, and return them."""
        self.size, part = hub_api.fetch_range(self._listed.repository, self._listed.commit, self._name, start, count)
        with _as_disk_errors(), self.path.open("r+b") as file:
            system.extend_sparse_file(file.fileno(), self.size)
            file.seek(start)
            file.write(part)
        return part


def _fill_gguf_header(file: _SparseFile) -> None:
    """Fetch more bytes until the header can be parsed, and then fetch the RoPE factors and the final norm."""
    fetched_bytes = len(file.start)
    while (byte_ranges := places_in_header(file.path, fetched_bytes)) is None:
        fetched_bytes += len(file.fill(fetched_bytes, min(3 * fetched_bytes, max(END_BYTES, fetched_bytes // 2))))
    for name in {*ROPE_TENSORS, "output_norm.weight"} & byte_ranges.keys():
        file.fill(*byte_ranges[name])


def _fill_safetensors_header(file: _SparseFile) -> None:
    fetched_bytes = len(file.start)
    header_end = min(safetensors_file.header_bytes(file.start), file.size)
    if header_end > fetched_bytes:
        file.fill(fetched_bytes, header_end - fetched_bytes)
    with suppress(ModelConfigError):  # the model's loader reports a damaged header later
        for name, byte_range in safetensors_file.places(file.path).items():
            if _FINAL_NORM_NAME.fullmatch(name):
                file.fill(*byte_range)
