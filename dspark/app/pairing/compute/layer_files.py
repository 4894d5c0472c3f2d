"""Lists the files that a paired machine downloads: all of the target for a rank, and only its layers for a stage.

The list is sent as a *task*, which describes each file as *pieces*: byte ranges with a SHA-256 digest.
Pieces end at the boundaries between layers, and are the same for all machines. So the server hashes the target only
once, and a pipeline stage that is assigned another range of layers can reuse the pieces that it has on its disk.
"""

from collections.abc import Iterator
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from dspark.app.pairing import task_files
from dspark.errors import UserError
from dspark.hub.partial_model import tensor_byte_ranges
from dspark.models.config import DecoderConfig
from dspark.models.engines.layer_ranges import find_layer
from dspark.models.files import tensor_names
from dspark.models.files.gguf_config import ROPE_TENSORS
from dspark.models.files.gguf_source import find_block
from dspark.models.files.ngram_table import GGUF_SCALE, GGUF_TABLE
from dspark.models.files.target_source import TargetSource
from dspark_proto.join.fields import sanitize_text
from dspark_proto.join.task import BLOCK_BYTES, WEIGHTS, Task, TaskFile

_TOO_LARGE_MESSAGE = "the model's files exceed what a link can transfer: use --nnodes instead"
_EVERY_STAGE = -1
"""The pseudo layer number of the file's header and the rotary tables, which every stage needs."""
_HOST_ONLY = -2
"""The pseudo layer number of tensors outside the layers, such as the embedding, which only the server reads."""


class _Span(NamedTuple):
    """A byte range of a file that belongs to a single layer."""

    layer: int
    start: int
    stop: int


class LayerFiles:
    """The hashed files of a target. The constructor may read all of them. The methods raise UserError or OSError."""

    def __init__(self, source: TargetSource) -> None:
        self._name = sanitize_text(source.name)
        self._config = source.config
        self._spans: dict[Path, list[_Span]] = {}
        try:
            self.sources = task_files.describe_model(
                source.path,
                is_needed=lambda tensor: True,
                digest_whole_files=False,
                is_outline=False,
                list_cuts=self._list_cuts,
            )
        except ValueError:
            raise UserError(_TOO_LARGE_MESSAGE) from None

    def build_task(self, layers: range | None) -> Task:
        """Return the download task for a pipeline stage's `layers`. None stands for a rank, which needs all files."""
        files = [self._keep_pieces_of_layers(file, layers) if layers else file for file in self.sources]
        try:
            return Task(number=0, target=self._name, target_files=tuple(files)).numbered()
        except ValueError:
            raise UserError(_TOO_LARGE_MESSAGE) from None

    def _keep_pieces_of_layers(self, file: TaskFile, layers: range) -> TaskFile:
        path = self.sources[file]
        if not WEIGHTS.fullmatch(file.name) or not isinstance(path, Path):
            return file
        spans = [span for span in self._spans[path] if span.layer in layers or span.layer == _EVERY_STAGE]
        pieces = [
            piece
            for piece in file.pieces
            if any(piece.offset < span.stop and span.start < piece.offset + piece.size for span in spans)
        ]
        return file.model_copy(update={"pieces": tuple(pieces)})

    def _list_cuts(self, path: Path) -> set[int]:
        """Return the offsets at which a file is cut into pieces: each layer boundary, rounded down and up to a block.

        So a block of `BLOCK_BYTES` that two layers share becomes a separate piece.
        """
        spans = self._spans[path] = list(_find_spans(path, self._config))
        edges = {edge for span in spans for edge in (span.start, span.stop)}
        return {cut for edge in edges for cut in (edge - edge % BLOCK_BYTES, edge + -edge % BLOCK_BYTES)}


def _find_spans(path: Path, config: DecoderConfig) -> Iterator[_Span]:
    """Yield the span of a weight file's header, and then a span for each run of tensors of the same layer."""
    tensors = [
        _Span(_find_tensor_layer(name, config), offset, offset + size)
        for name, (offset, size) in tensor_byte_ranges(path).items()
    ]
    tensors.sort(key=lambda tensor: (tensor.start, tensor.stop, tensor.layer))
    yield _Span(_EVERY_STAGE, 0, tensors[0].start if tensors else path.stat().st_size)
    for layer, group in groupby(tensors, key=lambda tensor: tensor.layer):
        run = list(group)
        yield _Span(layer, run[0].start, max(tensor.stop for tensor in run))


def _find_tensor_layer(name: str, config: DecoderConfig) -> int:
    """Return the layer of a tensor, by its name in a GGUF or in a safetensors file."""
    if name in ROPE_TENSORS:
        return _EVERY_STAGE
    if config.ngrams and name in (GGUF_TABLE, GGUF_SCALE):
        return config.ngrams.layer
    layers = (find_block(name), find_layer(tensor_names.unwrapped(name) or name))
    return next((layer for layer in layers if layer is not None), _HOST_ONLY)
