"""Looks up Qwen4's n-gram embeddings, in a table that stays on disk. `config.NgramConfig` says how a model uses them.

The table may be larger than all other weights together, but a token reads only a few of its rows. So it is not
among a source's `stored` tensors, and the operating system's page cache holds what was read recently. Only the engine
`cuda` may load it (`on_cuda.pinned_table`), and only then does a memory plan count it.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError, NgramConfig
from dspark.models.files import safetensors_file
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.safetensors_file import RawTensor
from dspark.models.files.scattered_rows import ScatteredRows
from dspark.models.files.small_floats import FP8_VALUES
from dspark.models.files.stored_tensor import NewerFormat, StoredTensor, as_floats, check_format
from dspark.models.shapes import REMEDY

GGUF_TABLE = "per_layer_token_embd.weight"
GGUF_SCALE = "per_layer_token_embd.scale"
_SHARD = re.compile(r"ngram_embedding\.shard_(\d{1,9})\.weight")


class NgramHash(Struct, frozen=True):
    """The constants that hash a token and its predecessors to one row for each *head*, a section of the table.

    They have up to 63 bits, so they must never pass through floats.
    """

    multipliers: Sequence[int]
    """One multiplier for the token, and one for each of its predecessors."""
    head_rows: Sequence[int]
    """The number of rows of each head, which is a prime."""
    head_offsets: Sequence[int]
    """The first row of each head."""


class NgramTable:
    """An opened table. `shards` are its rows in order, and `scale` multiplies all of their values.

    The constructor raises ModelConfigError unless every hash leads to a row.
    """

    def __init__(
        self, ngrams: NgramConfig, constants: NgramHash, shards: Sequence[StoredTensor], scale: float = 1
    ) -> None:
        _check(ngrams, constants, shards)
        self.config = ngrams
        self.constants = constants
        self.row_count = sum(shard.shape[0] for shard in shards)
        self._multipliers = np.array(constants.multipliers, np.int64)
        self._head_rows = np.array(constants.head_rows, np.int64)
        self._head_offsets = np.array(constants.head_offsets, np.int64)
        self.kind = shards[0].kind
        self.is_fp8 = self.kind == NewerFormat.F8_E4M3
        self.scale = np.float32(scale)
        self._rows = ScatteredRows([shard.data for shard in shards])

    @property
    def loaded_bytes(self) -> int:
        """The memory that the table would take if it were loaded, where every format but FP8 becomes bf16."""
        return self.row_count * self.config.head_dim * (1 if self.is_fp8 else 2)

    def row_indices(self, windows: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the row of each head, as [tokens, heads]. A row of `windows` is a token and its predecessors."""
        hashes = np.bitwise_xor.accumulate(windows * self._multipliers, axis=1)[:, 1:]
        indices: NDArray[np.int64] = hashes.repeat(self.config.heads_per_size, axis=1) % self._head_rows
        return indices + self._head_offsets

    def embed(self, windows: NDArray[np.int64]) -> NDArray[np.float32]:
        """Return the n-gram embedding of each token, as an array [tokens, `NgramConfig.width`].

        Call it once for all tokens of a pass, so that the disk gets all requests before the first is waited for.
        """
        data = self._rows.gather(self.row_indices(windows).reshape(-1))
        return self.decode(data).reshape(len(windows), self.config.width)

    def decode(self, data: NDArray[np.uint8]) -> NDArray[np.float32]:
        """Return the scaled values of stored rows."""
        if self.is_fp8:
            values = FP8_VALUES[data]
        else:
            values = as_floats(StoredTensor(self.kind, data, (len(data), self.config.head_dim)))
        return values * self.scale

    def read_pieces(self, piece_bytes: int) -> Iterator[tuple[slice, NDArray[np.uint8]]]:
        """Yield all stored rows in pieces of about this size, each with the indices of its rows."""
        return self._rows.read_pieces(piece_bytes)


def _check(ngrams: NgramConfig, constants: NgramHash, shards: Sequence[StoredTensor]) -> None:
    for shard in shards:
        if shard.shape[1:] != (ngrams.head_dim,) or shard.kind != shards[0].kind:
            raise ModelConfigError(
                f"the n-gram table has a part of shape {shard.shape}, the config implies rows of {ngrams.head_dim} "
                f"values in one format: {REMEDY}"
            )
    for name, values, count in (
        ("multipliers", constants.multipliers, ngrams.size),
        ("head sizes", constants.head_rows, ngrams.heads),
        ("head offsets", constants.head_offsets, ngrams.heads),
    ):
        if not isinstance(values, Sequence) or len(values) != count or not all(map(_fits_int64, values)):
            raise ModelConfigError(f"the n-gram table's {name} are not {count} integers of up to 63 bits: {REMEDY}")
    rows = sum(shard.shape[0] for shard in shards)
    for head, (offset, count) in enumerate(zip(constants.head_offsets, constants.head_rows, strict=True)):
        if not offset < offset + count <= rows:
            raise ModelConfigError(
                f"the n-gram table has {rows} rows, and its head {head} reads {count} from row {offset} on: {REMEDY}"
            )


def _fits_int64(value: object) -> bool:
    return isinstance(value, int) and 0 <= value < 1 << 63


def _read_scale(tensor: StoredTensor | None, name: str) -> float:
    values = np.ones(1) if tensor is None else as_floats(tensor).reshape(-1)
    if len(values) != 1 or not np.isfinite(values[0]):
        raise ModelConfigError(f"{name} is not one number for the whole n-gram table: {REMEDY}")
    return float(values[0])


def in_gguf(ngrams: NgramConfig, container: GgufContainer) -> NgramTable:
    """Open the table of a GGUF. Raises ModelConfigError."""
    if GGUF_TABLE not in container.tensors:
        raise ModelConfigError(f"the GGUF lacks the n-gram table {GGUF_TABLE}: fetch it again")
    table = container.unchecked(GGUF_TABLE)
    if table.kind != NewerFormat.F8_E4M3:
        check_format(GGUF_TABLE, table.kind)
    prefix = f"{container.required('general.architecture')}.ple"
    constants = NgramHash(
        multipliers=container.required(f"{prefix}.layer_multipliers"),
        head_rows=container.required(f"{prefix}.head_vocab_sizes"),
        head_offsets=container.required(f"{prefix}.head_offsets"),
    )
    scale = container.stored(GGUF_SCALE) if GGUF_SCALE in container.tensors else None
    return NgramTable(ngrams, constants, [table], _read_scale(scale, GGUF_SCALE))


def checkpoint_prefix(ngrams: NgramConfig) -> str:
    """Return what the names of the table's tensors begin with in a Hugging Face directory."""
    return f"model.layers.{ngrams.layer}.ple.ple_embedding."


def in_checkpoint(ngrams: NgramConfig, located: Mapping[str, tuple[Path, RawTensor]]) -> NgramTable:
    """Open the table among all tensors of a Hugging Face directory. Raises ModelConfigError."""
    prefix = checkpoint_prefix(ngrams)
    unread_tensors = {name.removeprefix(prefix): entry for name, entry in located.items() if name.startswith(prefix)}

    def take(name: str) -> tuple[Path, RawTensor]:
        if name not in unread_tensors:
            raise ModelConfigError(f"the checkpoint lacks the tensor {prefix}{name}: {REMEDY}")
        return unread_tensors.pop(name)

    def take_integers(name: str) -> list[int]:
        file, tensor = take(name)
        return list(safetensors_file.as_integers(file, prefix + name, tensor).reshape(-1).tolist())

    def take_floats(name: str) -> StoredTensor:
        file, tensor = take(name)
        if tensor.dtype == "F8_E4M3":
            return StoredTensor(int(NewerFormat.F8_E4M3), tensor.data, tensor.shape)
        if tensor.dtype not in safetensors_file.FLOATS:
            raise ModelConfigError(f"{file}: {prefix}{name} is stored as {tensor.dtype}: convert the weights to bf16")
        return tensor.floats()

    constants = NgramHash(
        multipliers=take_integers("layer_multipliers"),
        head_rows=take_integers("ngram_heads_vocab_sizes"),
        head_offsets=take_integers("ngram_heads_offsets"),
    )
    # The shards join in numeric order, whereas files list shard_10 before shard_2.
    shard_count = sum(1 for name in unread_tensors if _SHARD.fullmatch(name))
    shard_names = [f"ngram_embedding.shard_{index}.weight" for index in range(shard_count)]
    shards = [take_floats(name) for name in shard_names or ["ngram_embedding.weight"]]
    scale_name = "ngram_embedding.weight_scale"
    scale = take_floats(scale_name) if scale_name in unread_tensors else None
    if unread_tensors:
        name = next(iter(unread_tensors))
        raise ModelConfigError(f"the checkpoint has the tensor {prefix}{name}, which the config does not imply")
    return NgramTable(ngrams, constants, shards, _read_scale(scale, prefix + scale_name))
