"""The first machine's files as a task describes them: the pieces that a worker reads, with their digests."""

from __future__ import annotations

import hashlib
import io
import json
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from pydantic import ValidationError

from dspark.drafters.kind import Needs
from dspark.hub import hub_cache
from dspark.hub.model_files import IDENTITY, ModelFiles, identity_record
from dspark.hub.partial_model import places_in
from dspark.models.files.gguf_config import ROPE_TENSORS
from dspark.models.files.gguf_container import gguf_paths
from dspark.models.files.weight_digests import END_BYTES
from dspark.models.files.weight_files import is_gguf
from dspark.process import shared_files
from dspark_proto.join.task import BLOCK_BYTES, DESCRIPTIONS, PIECE_BYTES_MAX, File, Origin, Piece

CHUNK_BYTES = 1 << 17

Wanted = Callable[[str], bool]
Source = Path | bytes
"""A file on this disk, or the content of one that is made for the task."""
Sources = dict[File, Source]


def own_folder(name: str) -> Path:
    """Beside the hub's cache."""
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE, "dspark", name)


def chunks(source: Source, offset: int, size: int) -> Iterator[bytes]:
    """They end early if the file does. Raises OSError."""
    with io.BytesIO(source) if isinstance(source, bytes) else source.open("rb", buffering=0) as file:
        file.seek(offset)
        while chunk := file.read(min(size, CHUNK_BYTES)):
            size -= len(chunk)
            yield chunk


def digest_of(path: Path, offset: int, size: int) -> bytes:
    digest = hashlib.sha256()
    for chunk in chunks(path, offset, size):
        digest.update(chunk)
    return digest.digest()


def of_pair(target: Path, needs: Needs, whole: bool) -> tuple[Sources, Sources]:
    """The target's and the drafter's. whole: for identities of whole files. Raises UserError, OSError, ValueError."""
    if needs.own.resolve() != target.resolve():
        return _of_model(target, needs.of_target, whole, True), _of_model(needs.own, needs.of_own, whole, needs.is_head)
    return _of_model(target, lambda name: needs.of_target(name) or needs.of_own(name), whole, needs.is_head), {}


def _of_model(path: Path, wanted: Wanted, whole: bool, is_outline: bool) -> Sources:
    """is_outline: a worker opens it as one, and so takes a folder's identity from a record, and not from its bytes."""
    described: dict[str, Source] = {}
    if is_gguf(path):  # its own name may be anything
        count = len(parts := gguf_paths(path))
        weights = {f"model-{n:05}-of-{count:05}.gguf" if count > 1 else "model.gguf": p for n, p in enumerate(parts, 1)}
    else:
        files = ModelFiles(path, hub_cache.repository_of(path))
        listed = files.weights()
        spare = "tekken.json" if (path / "tokenizer.json").is_file() else None
        weights = {name: path / name for name in listed if (path / name).is_file()}
        described = {name: path / name for name in DESCRIPTIONS if (path / name).is_file() and name != spare}
        if is_outline or len(weights) < len(listed):
            record = identity_record(files, whole, has_drafter=bool(files.drafter_weights()))
            described[IDENTITY] = record
    by_record = is_outline and IDENTITY in described
    found = {_file(name, file, None): file for name, file in described.items()}
    for name, file in weights.items():
        ends = 0 if by_record else file.stat().st_size if whole else END_BYTES
        found[_file(name, file, _read_by_worker(file, wanted, ends))] = file
    return found


def _file(name: str, path: Source, read: list[tuple[int, int]] | None) -> File:
    """read: None for all its bytes."""
    if isinstance(path, bytes):
        return File(
            name=name, size=len(path), pieces=(Piece(offset=0, size=len(path), digest=hashlib.sha256(path).digest()),)
        )
    size = path.stat().st_size
    spans = list(_cut(read or [(0, size)], size))
    pieces = (
        Piece(offset=offset, size=count, digest=bytes.fromhex(digest))
        for (offset, count), digest in zip(spans, _digests(path, spans), strict=True)
    )
    return File(name=name, size=size, pieces=tuple(pieces), origin=_origin(path))


def _read_by_worker(path: Path, wanted: Wanted, ends: int) -> list[tuple[int, int]]:
    """Offset and length of the header, of the ends that make the file's identity, and of tensors."""
    places = places_in(path)
    size = path.stat().st_size
    header = min((offset for offset, _ in places.values()), default=size)
    tensors = [place for name, place in places.items() if wanted(name) or name in ROPE_TENSORS]
    return [(0, max(header, ends)), *([(max(0, size - ends), ends)] if ends else []), *tensors]


def _cut(spans: list[tuple[int, int]], size: int) -> Iterator[tuple[int, int]]:
    """Pieces that cover the spans."""
    merged: list[list[int]] = []
    for offset, count in sorted(spans):
        first = offset - offset % BLOCK_BYTES
        end = min(size, offset + count + -(offset + count) % BLOCK_BYTES)
        if merged and first <= merged[-1][1]:
            merged[-1][1] = max(merged[-1][1], end)
        else:
            merged.append([first, end])
    for first, end in merged:
        yield from ((offset, min(PIECE_BYTES_MAX, end - offset)) for offset in range(first, end, PIECE_BYTES_MAX))


def _digests(path: Path, spans: list[tuple[int, int]]) -> list[str]:
    """They are noted, so that a restart reads no gigabytes before its guests may draft again."""
    facts = path.stat()
    state = [facts.st_size, facts.st_mtime_ns, facts.st_ctime_ns, [list(span) for span in spans]]
    note = own_folder("pieces") / f"{hashlib.sha256(bytes(path.resolve())).hexdigest()}.json"
    with suppress(OSError, ValueError):
        match json.loads(note.read_bytes()):
            case [noted, list(digests)] if noted == state:
                return digests
    digests = [digest_of(path, *span).hex() for span in spans]
    with suppress(OSError):  # a cache may be read-only
        shared_files.put_bytes(note, json.dumps([state, digests]).encode())
    return digests


def _origin(path: Path) -> Origin | None:
    """Of a file in the hub's cache, or in a `PartialModel`."""
    folder = next((part for part in path.parts if part.startswith("models--")), None)
    if folder is not None and "snapshots" in path.parts[:-2]:
        commit, *names = path.parts[path.parts.index("snapshots") + 1 :]
        repository = folder.removeprefix("models--").replace("--", "/", 1)
        with suppress(ValidationError):
            return Origin(repository=repository, commit=commit, name="/".join(names))
    return None
