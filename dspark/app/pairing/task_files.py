"""Lists the model files that a host sends to a paired machine, so that it can run a draft worker.

That list is part of a *task*. It describes each file as *pieces*: byte ranges with a SHA-256 digest.

A worker reads only a small part of the target, such as its embedding. So a task covers configuration and tokenizer
files in full, but of a weight file only the header, the tensors that the drafter needs, and the bytes from which the
worker computes the model's identity for its handshake.
"""

import hashlib
import io
from collections.abc import Callable, Collection, Iterator
from itertools import pairwise
from pathlib import Path

from pydantic import ValidationError

from dspark.drafters.kind import RequiredTensors
from dspark.errors import WeightsChangedError
from dspark.hub import hub_cache
from dspark.hub.model_files import IDENTITY, ModelFiles, identity_record
from dspark.hub.partial_model import tensor_byte_ranges
from dspark.models.files import file_cache, kept_files
from dspark.models.files.gguf_config import ROPE_TENSORS
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.weight_digests import END_BYTES
from dspark.models.files.weight_files import is_gguf
from dspark.models.text.tokenizer_files import tokenizer_file
from dspark_proto.join.task import BLOCK_BYTES, DESCRIPTIONS, PIECE_BYTES_MAX, HubOrigin, TaskFile, TaskFilePiece

CHUNK_BYTES = 1 << 17
_TOKENIZER_FILES = ("tokenizer.json", "tokenizer_config.json", "special_tokens_map.json")

ByteRange = tuple[int, int]
"""An offset and a size."""
TensorFilter = Callable[[str], bool]
"""A function that says whether the worker reads the tensor of a given name."""
Source = Path | bytes
"""A file on this disk, or the content of a file that was generated for the task."""
Sources = dict[TaskFile, Source]
"""The files of a model as the task lists them, each with the source from which the host reads it."""


def read_chunks(source: Source, offset: int, size: int) -> Iterator[bytes]:
    """Yield `size` bytes from `offset` on, or fewer if the file ends first. Raises OSError."""
    with io.BytesIO(source) if isinstance(source, bytes) else _open_kept_file(source) as file:
        file.seek(offset)
        while chunk := file.read(min(size, CHUNK_BYTES)):
            size -= len(chunk)
            yield chunk


def _open_kept_file(path: Path) -> io.FileIO:
    try:
        return kept_files.locate(path).open("rb", buffering=0)
    except WeightsChangedError as error:
        raise OSError(str(error)) from None


def hash_range(path: Path, offset: int, size: int) -> bytes:
    """Return the SHA-256 digest of a byte range of a file."""
    digest = hashlib.sha256()
    for chunk in read_chunks(path, offset, size):
        digest.update(chunk)
    return digest.digest()


def describe_files(target: Path, needs: RequiredTensors, digest_whole_files: bool) -> tuple[Sources, Sources]:
    """Return (the target's files, the drafter's files). The latter are empty if the target's files contain the drafter.

    `needs` says where the drafter is, and which tensors of both models it reads.
    With `digest_whole_files`, a model's identity covers all bytes of its weight files and not only their two ends.
    Raises UserError, OSError or ValueError if a file cannot be read, or exceeds the limits of a task.
    """
    if needs.drafter_path.resolve() == target.resolve():

        def is_needed(tensor: str) -> bool:
            return needs.of_target(tensor) or needs.of_drafter(tensor)

        return describe_model(target, is_needed, digest_whole_files, is_outline=needs.is_head), {}

    target_files = describe_model(target, needs.of_target, digest_whole_files, is_outline=True)
    drafter_files = describe_model(needs.drafter_path, needs.of_drafter, digest_whole_files, is_outline=needs.is_head)
    return target_files, drafter_files


def describe_model(
    path: Path,
    is_needed: TensorFilter,
    digest_whole_files: bool,
    *,
    is_outline: bool,
    list_cuts: Callable[[Path], Collection[int]] = lambda weight_path: (),
) -> Sources:
    """Return the files of the GGUF or the model folder at `path`.

    `is_outline` says that the worker opens the model as a stub without layers. It then reads a folder's identity
    from the `IDENTITY` file, without hashing. `list_cuts` returns the offsets in a weight file that no piece may
    cross, which are multiples of `BLOCK_BYTES`.
    """
    path = kept_files.locate(path)
    metadata_sources: dict[str, Source] = {}
    if is_gguf(path):
        weight_paths = _name_gguf_shards(path)
    else:
        files = ModelFiles(path, hub_cache.repository_of(path))
        weight_names = files.weights()
        weight_paths = {name: path / name for name in weight_names if (path / name).is_file()}
        # A task has no folders, so the files of `tokenizer-compat/` arrive at the top.
        metadata_paths = {
            name: tokenizer_file(path, name) if name in _TOKENIZER_FILES else path / name for name in DESCRIPTIONS
        }
        metadata_sources = {name: file for name, file in metadata_paths.items() if file.is_file()}
        if "tokenizer.json" in metadata_sources:
            metadata_sources.pop("tekken.json", None)  # one tokenizer is enough
        if is_outline or len(weight_paths) < len(weight_names):
            has_drafter = bool(files.drafter_weights())
            metadata_sources[IDENTITY] = identity_record(files, digest_whole_files, has_drafter=has_drafter)

    sources = {_describe_file(name, source): source for name, source in metadata_sources.items()}
    for name, weight_path in weight_paths.items():
        # How many bytes at each end of the file the worker hashes for the model's identity.
        if is_outline and IDENTITY in metadata_sources:
            identity_bytes = 0
        elif digest_whole_files:
            identity_bytes = weight_path.stat().st_size
        else:
            identity_bytes = END_BYTES
        ranges = _find_needed_ranges(weight_path, is_needed, identity_bytes)
        sources[_describe_file(name, weight_path, ranges, list_cuts(weight_path))] = weight_path
    return sources


def _name_gguf_shards(path: Path) -> dict[str, Path]:
    """Return a GGUF's shards under standard names, because a task might not allow the names that they have here."""
    shards = gguf_paths(path)
    if len(shards) == 1:
        return {"model.gguf": shards[0]}
    return {f"model-{number:05}-of-{len(shards):05}.gguf": shard for number, shard in enumerate(shards, 1)}


def _describe_file(
    name: str, source: Source, ranges: list[ByteRange] | None = None, cuts: Collection[int] = ()
) -> TaskFile:
    """Return a task's entry for a file, with pieces that cover `ranges`, or by default the whole file."""
    if isinstance(source, bytes):
        piece = TaskFilePiece(offset=0, size=len(source), digest=hashlib.sha256(source).digest())
        return TaskFile(name=name, size=len(source), pieces=(piece,))

    file_size = source.stat().st_size
    piece_ranges = list(_split_into_pieces(ranges or [(0, file_size)], file_size, cuts))
    digests = _hash_pieces(source, piece_ranges)
    pieces = tuple(
        TaskFilePiece(offset=offset, size=size, digest=bytes.fromhex(digest))
        for (offset, size), digest in zip(piece_ranges, digests, strict=True)
    )
    return TaskFile(name=name, size=file_size, pieces=pieces, origin=_find_hub_origin(source))


def _find_needed_ranges(path: Path, is_needed: TensorFilter, identity_bytes: int) -> list[ByteRange]:
    """Return what a worker reads of a weight file: the header, `identity_bytes` at each end, and the needed tensors."""
    tensor_ranges = tensor_byte_ranges(path)
    file_size = path.stat().st_size
    header_bytes = min((offset for offset, _ in tensor_ranges.values()), default=file_size)
    ranges = [(0, max(header_bytes, identity_bytes))]
    if identity_bytes:
        ranges.append((max(0, file_size - identity_bytes), identity_bytes))
    for name, tensor_range in tensor_ranges.items():
        if is_needed(name) or name in ROPE_TENSORS:
            ranges.append(tensor_range)
    return ranges


def _split_into_pieces(ranges: list[ByteRange], file_size: int, cuts: Collection[int] = ()) -> Iterator[ByteRange]:
    """Align `ranges` to whole blocks, merge adjacent ranges, and split them at `cuts` and at the size limit."""
    merged_spans: list[range] = []
    for offset, size in sorted(ranges):
        start = offset // BLOCK_BYTES * BLOCK_BYTES
        aligned_stop = (offset + size + BLOCK_BYTES - 1) // BLOCK_BYTES * BLOCK_BYTES
        stop = min(aligned_stop, file_size)
        if merged_spans and start <= merged_spans[-1].stop:
            previous_span = merged_spans.pop()
            start = previous_span.start
            stop = max(previous_span.stop, stop)
        merged_spans.append(range(start, stop))
    for span in merged_spans:
        for start, stop in pairwise(sorted({span.start, span.stop, *(cut for cut in cuts if cut in span)})):
            for offset in range(start, stop, PIECE_BYTES_MAX):
                yield offset, min(PIECE_BYTES_MAX, stop - offset)


def _hash_pieces(path: Path, ranges: list[ByteRange]) -> list[str]:
    """Return the hex digest of each range.

    The digests are cached on disk, so that a restarted host need not read gigabytes before its guests can draft again.
    """

    def compute() -> str:
        return " ".join(hash_range(path, offset, size).hex() for offset, size in ranges)

    with _open_kept_file(path) as file:
        return file_cache.cached(f"sha256 of {ranges}", [file.fileno()], compute).split()


def _find_hub_origin(path: Path) -> HubOrigin | None:
    """Return where the hub has this file, if its path ends in `models--OWNER--NAME/snapshots/COMMIT/FILE`.

    Both the hub's cache and a `PartialModel` have that layout.
    """
    repository_folder = next((part for part in path.parts if part.startswith("models--")), None)
    if repository_folder is None or "snapshots" not in path.parts[:-2]:
        return None
    commit, *name_parts = path.parts[path.parts.index("snapshots") + 1 :]
    repository = repository_folder.removeprefix("models--").replace("--", "/", 1)
    try:
        return HubOrigin(repository=repository, commit=commit, name="/".join(name_parts))
    except ValidationError:
        return None
