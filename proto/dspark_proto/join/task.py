"""What a host asks a guest to draft for: parts of files by their digests, and the options that a worker must share.

A task names no path, no code and no address. Its files have plain names of a few kinds, and all its sizes are stated.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterator
from typing import Annotated, Final, Self

import msgpack  # type: ignore[import-untyped]
from pydantic import AfterValidator, Field, model_validator

from ..limits import DEPTH_MAX, POSITION_MAX
from .fields import Count, Digest, Name, Part, Text

BLOCK_BYTES: Final = 4096
"""Pieces are made of whole blocks. So they take on a disk what they state, and a host that sees which pieces a guest
has already cannot guess the content of its files byte by byte."""
PIECE_BYTES_MAX: Final = 1 << 24
PIECES_MAX: Final = 8192
FILES_MAX: Final = 256
FILE_BYTES_MAX: Final = 1 << 40
DESCRIPTION_BYTES_MAX: Final = 1 << 26
TURN_CHARACTERS: Final = 2048
DESCRIPTIONS: Final = (
    "config.json",
    "generation_config.json",
    "tokenizer.json",
    "tekken.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "model.safetensors.index.json",
    "phrases.safetensors.xz",
    "dspark-outline.json",
)
WEIGHTS: Final = re.compile(r"(?!(?i:con|prn|aux|nul|com\d|lpt\d)\.)\w[\w.-]{0,87}\.(safetensors|gguf)", re.ASCII)
"""What it excludes first are devices on Windows."""
AS_GIVEN = "files"
AS_HEAD = "mtp"
_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.+-]*"


def _known(name: str) -> str:
    if name not in DESCRIPTIONS and not WEIGHTS.fullmatch(name):
        raise ValueError("no name of a model's file")
    return name


class Piece(Part):
    offset: Annotated[int, Field(ge=0, lt=FILE_BYTES_MAX, multiple_of=BLOCK_BYTES)]
    size: Annotated[int, Field(ge=1, le=PIECE_BYTES_MAX)]
    digest: Digest


class Origin(Part):
    """Where the guest's own hub may have a file."""

    repository: Annotated[str, Field(pattern=f"^{_WORD}/{_WORD}$", max_length=193)]
    commit: Annotated[str, Field(pattern="^[0-9a-f]{40}$")]
    name: Annotated[str, Field(pattern=f"^({_WORD}/)*{_WORD}$", max_length=255)]


class File(Part):
    """What no piece covers reads as zeros."""

    name: Annotated[str, AfterValidator(_known)]
    size: Annotated[int, Field(ge=0, le=FILE_BYTES_MAX)]
    pieces: Annotated[tuple[Piece, ...], Field(max_length=PIECES_MAX)]
    origin: Origin | None = None

    @model_validator(mode="after")
    def _holds_its_pieces(self) -> Self:
        end = 0
        for piece in self.pieces:
            if piece.offset < end:
                raise ValueError("pieces overlap, or are out of order")
            if (end := piece.offset + piece.size) > self.size or (end % BLOCK_BYTES and end != self.size):
                raise ValueError("a piece ends outside its file, or within a block")
        is_whole = sum(piece.size for piece in self.pieces) == self.size
        if self.name in DESCRIPTIONS and not (is_whole and self.size <= DESCRIPTION_BYTES_MAX):
            raise ValueError("a description is too long, or has holes")
        return self


def _of_one_model(files: tuple[File, ...]) -> tuple[File, ...]:
    if len({file.name.lower() for file in files}) < len(files):
        raise ValueError("two files have one name")
    if len({file.name.endswith(".gguf") for file in files}) > 1:
        raise ValueError("a GGUF has other files beside it")
    return files


Files = Annotated[tuple[File, ...], Field(max_length=FILES_MAX), AfterValidator(_of_one_model)]


Turn = Annotated[str, Field(max_length=TURN_CHARACTERS)]


class Options(Part):
    """Each has the name and the meaning of an option of `dspark worker`. None is the drafter's own."""

    slots: Annotated[int, Field(ge=1, le=256)] = 8
    max_context: Annotated[int, Field(ge=0, le=POSITION_MAX)] = 0
    digest_whole_files: bool = False
    remember_answers: bool = False
    no_copy: bool = False
    stop_below: Annotated[float, Field(ge=0, le=1)] | None = None
    draft_block_size: Annotated[int, Field(ge=1, le=DEPTH_MAX)] | None = None
    draft_shortlist: Annotated[int, Field(ge=0, lt=2**31)] | None = None
    draft_reach: Annotated[int, Field(ge=0, le=POSITION_MAX)] | None = None


class Task(Part):
    """number: a guest's STATUS repeats it. target: a name for people, and never a path.

    target_files: none if there is nothing to draft, for the `reason`. drafter_files: none if the drafter lies in the
    target's. form: whether those files are the drafter, or a model with an MTP head; a later release may add others.
    turns: what a draft model's chat template writes, since a guest runs no template.
    """

    number: Count
    target: Text
    reason: Text = ""
    target_files: Files = ()
    drafter_files: Files = ()
    form: Name = AS_GIVEN
    options: Options = Options()
    turns: tuple[Turn, Turn, Turn, Turn] | None = None

    @model_validator(mode="after")
    def _has_few_pieces(self) -> Self:
        if sum(len(file.pieces) for _, file in self.files()) > PIECES_MAX:
            raise ValueError("too many pieces")
        return self

    def files(self) -> Iterator[tuple[str, File]]:
        """Each with the model that it belongs to: `target` or `drafter`."""
        yield from (("target", file) for file in self.target_files)
        yield from (("drafter", file) for file in self.drafter_files)

    @property
    def size(self) -> int:
        return sum(piece.size for _, file in self.files() for piece in file.pieces)

    def numbered(self) -> Task:
        """With a number that is a digest of the rest, so that it outlasts a restart. 0 stands for no task."""
        digest = hashlib.sha256(msgpack.packb(self.model_dump(exclude={"number"}))).digest()
        return self.model_copy(update={"number": int.from_bytes(digest[:8], "little") >> 1 or 1})
