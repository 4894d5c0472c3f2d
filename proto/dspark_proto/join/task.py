"""Defines the TASK, with which a host asks a guest to run a draft worker.

A task lists the needed *pieces* of the models' files, which are byte ranges with their digests, and the worker's
options. To protect the guest it names no path, code or address, allows only known file names, and states every size.
"""

import hashlib
import re
from collections.abc import Iterator
from typing import Annotated, Final, Literal, Self

import msgpack  # type: ignore[import-untyped]
from pydantic import AfterValidator, Field, model_validator

from ..limits import DEPTH_MAX, POSITION_MAX
from .fields import Count, Digest, JoinRecord, Name, Text

BLOCK_BYTES: Final = 4096
"""The alignment of pieces.

With whole blocks, a piece takes no more disk space than it declares. And a host that sees which pieces a guest already
has cannot guess the content of the guest's files byte by byte.
"""
PIECE_BYTES_MAX: Final = 1 << 24
PIECES_MAX: Final = 8192
FILES_MAX: Final = 256
FILE_BYTES_MAX: Final = 1 << 40
DESCRIPTION_BYTES_MAX: Final = 1 << 26
TURN_CHARACTERS: Final = 2048
"""The length limit of each of a task's `turns`."""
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
"""The allowed names of files other than weights. Such a *description* must be sent whole."""
WEIGHTS: Final = re.compile(r"(?!(?i:con|prn|aux|nul|com\d|lpt\d)\.)\w[\w.-]{0,87}\.(safetensors|gguf)", re.ASCII)
"""The allowed names of weight files. The lookahead excludes the names of Windows' devices."""
AS_GIVEN = "files"
"""The `form` of a task whose files are the drafter itself."""
AS_HEAD = "mtp"
"""The `form` of a task whose drafter is the MTP head inside a model's files."""
_WORD: Final = r"[A-Za-z0-9_][A-Za-z0-9_.+-]*"


def _check_file_name(name: str) -> str:
    if name not in DESCRIPTIONS and not WEIGHTS.fullmatch(name):
        raise ValueError("no name of a model's file")
    return name


class TaskFilePiece(JoinRecord):
    """A range of `size` bytes of a file from `offset` on, with the digest of these bytes."""

    offset: Annotated[int, Field(ge=0, lt=FILE_BYTES_MAX, multiple_of=BLOCK_BYTES)]
    size: Annotated[int, Field(ge=1, le=PIECE_BYTES_MAX)]
    digest: Digest


class HubOrigin(JoinRecord):
    """A file's location on the model hub, from where the guest may download it in place of the host's copy."""

    repository: Annotated[str, Field(pattern=f"^{_WORD}/{_WORD}$", max_length=193)]
    commit: Annotated[str, Field(pattern="^[0-9a-f]{40}$")]
    name: Annotated[str, Field(pattern=f"^({_WORD}/)*{_WORD}$", max_length=255)]


class TaskFile(JoinRecord):
    """A file of a model. The bytes that no piece covers read as zeros."""

    name: Annotated[str, AfterValidator(_check_file_name)]
    size: Annotated[int, Field(ge=0, le=FILE_BYTES_MAX)]
    pieces: Annotated[tuple[TaskFilePiece, ...], Field(max_length=PIECES_MAX)]
    origin: HubOrigin | None = None

    @model_validator(mode="after")
    def _holds_its_pieces(self) -> Self:
        end = 0
        for piece in self.pieces:
            if piece.offset < end:
                raise ValueError("pieces overlap, or are out of order")
            end = piece.offset + piece.size
            if end > self.size or (end % BLOCK_BYTES and end != self.size):
                raise ValueError("a piece ends outside its file, or within a block")
        is_whole = sum(piece.size for piece in self.pieces) == self.size
        if self.name in DESCRIPTIONS and not (is_whole and self.size <= DESCRIPTION_BYTES_MAX):
            raise ValueError("a description is too long, or has holes")
        return self


def _check_model_files(files: tuple[TaskFile, ...]) -> tuple[TaskFile, ...]:
    if len({file.name.lower() for file in files}) < len(files):
        raise ValueError("two files have one name")
    if len({file.name.endswith(".gguf") for file in files}) > 1:
        raise ValueError("a GGUF has other files beside it")
    return files


Files = Annotated[tuple[TaskFile, ...], Field(max_length=FILES_MAX), AfterValidator(_check_model_files)]


Turn = Annotated[str, Field(max_length=TURN_CHARACTERS)]
Quantization = Literal["int8", "int4"]


class TaskWorkerOptions(JoinRecord):
    """The options of `dspark worker` that the host decides, under the same names. None means the drafter's default."""

    slots: Annotated[int, Field(ge=1, le=256)] = 8
    max_context: Annotated[int, Field(ge=0, le=POSITION_MAX)] = 0
    digest_whole_files: bool = False
    remember_answers: bool = False
    no_copy: bool = False
    stop_below: Annotated[float, Field(ge=0, le=1)] | None = None
    draft_block_size: Annotated[int, Field(ge=1, le=DEPTH_MAX)] | None = None
    draft_shortlist: Annotated[int, Field(ge=0, lt=2**31)] | None = None
    draft_reach: Annotated[int, Field(ge=0, le=POSITION_MAX)] | None = None
    draft_quantization: Quantization | None = None
    report_speed: bool | None = None


class Task(JoinRecord):
    """The files and the options with which a guest is to run a worker."""

    number: Count
    """The id of the task, which a guest's STATUS repeats."""
    target: Text
    """The target's name for display. It is never used as a path."""
    reason: Text = ""
    target_files: Files = ()
    """The target's files. If there are none, there is nothing to draft, and `reason` says why."""
    drafter_files: Files = ()
    """The drafter's files, or none if the target's files contain the drafter."""
    form: Name = AS_GIVEN
    """Whether `drafter_files` are the drafter, or a model with an MTP head. A later release may add other forms."""
    options: TaskWorkerOptions = TaskWorkerOptions()
    turns: tuple[Turn, Turn, Turn, Turn] | None = None
    """The four texts that a draft model's chat template writes before a message.

    They precede a system message, a first question, a later question, and an answer. A guest runs no template itself.
    """
    draft_model: Text | None = None
    """The draft model's name for display, if the host has chosen it for this guest in place of the usual model."""

    @model_validator(mode="after")
    def _has_few_pieces(self) -> Self:
        if sum(len(file.pieces) for _, file in self.files()) > PIECES_MAX:
            raise ValueError("too many pieces")
        return self

    def files(self) -> Iterator[tuple[str, TaskFile]]:
        """Yield each file with the model that it belongs to, which is `target` or `drafter`."""
        yield from (("target", file) for file in self.target_files)
        yield from (("drafter", file) for file in self.drafter_files)

    @property
    def size(self) -> int:
        """The total size of all pieces, in bytes."""
        return sum(piece.size for _, file in self.files() for piece in file.pieces)

    def numbered(self) -> Task:
        """Return a copy whose number is a digest of the rest, so that it survives a restart. 0 stands for no task."""
        digest = hashlib.sha256(msgpack.packb(self.model_dump(exclude={"number"}))).digest()
        number = int.from_bytes(digest[:8], "little") >> 1  # a `Count` has 63 bits
        return self.model_copy(update={"number": number or 1})
