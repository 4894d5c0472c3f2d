"""Turns image files into embeddings with libmtmd, llama.cpp's multimodal library.

No image is decoded or encoded in the server's process. Two children do that, `decoder_process` and `tower_process`. The
first image starts them, so a server that gets only text never runs them.

The vision *tower* is the encoder network, whose weights are in the *mmproj* file. It cuts an image into *tiles*. An
image's *layout* is its `Pieces`: the tiles, and the ids of the text tokens around them. Layouts are cached by the
file's SHA-256 and the *scope*, a partition like vLLM's `cache_salt`. A cancelled encoding stops after the current tile.

Invariants:

- `prepare` never waits for an encoding, and calls no child for a file whose layout is cached.
- A file is copied before it is sent to a child, because its request may end and release it in the middle of the write.
- Each tile is encoded alone, so its embeddings do not depend on other requests.
- A child's crash or hang fails only the request that caused it. Other requests' calls to that child are retried.
"""

import hashlib
import json
import logging
import queue
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import cached_property
from pathlib import Path

import numpy as np
from msgspec import Struct

from dspark.errors import WeightsChangedError
from dspark.images.interface import Embeddings, EncoderError, ImageError, ImageFile, ImageTile
from dspark.images.settings import TowerSettings
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.library import user_build
from dspark.models.files import kept_files
from dspark.models.files.weight_digests import file_digest
from dspark.process.calls.parent import (
    BystanderError,
    ChildConnection,
    ChildEndedError,
    ChildError,
    ChildProcess,
    ChildTimeoutError,
)

logger = logging.getLogger(__name__)

MAX_REMEMBERED_FILES = 4096
"""The number of files whose layout is kept. An agent sends all its images again in every turn."""
MAX_ASPECT_RATIO = 200
"""The limit of Qwen's own preprocessing. Beyond it, scaling can leave a side without pixels."""
LOAD_TIMEOUT_S = 300.0
CALL_TIMEOUT_S = 60.0
TIMEOUT_S_PER_TOKEN = 0.5
"""The time per token that encoding a tile may take beyond `CALL_TIMEOUT_S`. On a few cores it can take minutes."""

Pieces = tuple[int | ImageTile, ...]


class _Layout(Struct, frozen=True):
    """What is cached about a file. `tone_mapping` is empty for the default tone mapping."""

    pieces: Pieces
    tone_mapping: str


@dataclass(frozen=True, slots=True, eq=False)
class _Image:
    """A `PreparedImage`. It holds the file, which is far smaller than its pixels."""

    digest: bytes
    pieces: Pieces
    file: ImageFile = field(repr=False)
    encoder: MtmdEncoder

    def encode(self) -> Future[list[Embeddings]]:
        return self.encoder.submit(self)


def _list_arguments(settings: TowerSettings) -> list[str]:
    """Return the tower process's arguments, with the model files as of the server's start. Raises EncoderError."""
    try:
        paths = {"mmproj": kept_files.locate_name(settings.mmproj), "target": kept_files.locate_name(settings.target)}
    except WeightsChangedError as error:
        raise EncoderError(str(error)) from None
    return [json.dumps(asdict(settings) | paths)]


def _child_process(title: str, module: str, list_arguments: Callable[[], Sequence[str]] = tuple) -> ChildProcess:
    # numpy's BLAS is not used there, and would reserve a buffer for each core.
    environment = {"OPENBLAS_NUM_THREADS": "1"}
    errors = (ImageError, EncoderError)
    return ChildProcess(title, module, list_arguments, expected_errors=errors, environment=environment)


@contextmanager
def _child_errors_as_encoder_errors() -> Iterator[None]:
    """Log a child's crash or hang, and raise it with the remedy for the client."""
    try:
        yield
    except ChildTimeoutError as error:
        logger.warning("%s, and starts again with the next image", error)
        raise EncoderError(f"{error}; try a smaller image") from None
    except ChildEndedError as error:
        logger.warning("%s: %s", error, error.last_log_line.removeprefix("dspark: ") or "it gave no reason")
        raise EncoderError(f"{error}; send the request again") from None
    except ChildError as error:
        logger.warning("%s", error)
        raise EncoderError(f"{error}; send the request again") from None


class MtmdEncoder:
    """The encoder of one mmproj file. Creating it starts nothing."""

    def __init__(self, settings: TowerSettings) -> None:
        self.settings = settings
        self.decoder = _child_process("the image decoder", "dspark.images.decoder_process")
        self.tower = _child_process(
            "the image encoder", "dspark.images.tower_process", lambda: _list_arguments(settings)
        )
        kept_files.keep(Path(settings.mmproj))
        self._decoder_lock = threading.Lock()
        self._lock = threading.Lock()
        self._layouts: OrderedDict[tuple[str, bytes], _Layout] = OrderedDict()
        self._jobs: queue.SimpleQueue[tuple[_Image, Future[list[Embeddings]]]] = queue.SimpleQueue()
        self._is_encoding = False

    def load(self) -> None:
        """Load the vision tower now, and not for the first image. Raises EncoderError."""
        with _child_errors_as_encoder_errors():
            self._connect_tower()

    def close(self) -> None:
        """End both children. They also end by themselves when this process does."""
        self.decoder.close()
        self.tower.close()

    def prepare(self, file: ImageFile, scope: str = "") -> _Image:
        """Check an image file and lay out its tokens, without encoding it. Raises ImageError or EncoderError."""
        file_hash = hashlib.sha256(file).digest()
        key = (scope, file_hash)
        with self._lock:
            layout = self._layouts.get(key)
        if layout is None:
            with _child_errors_as_encoder_errors():
                layout = self._lay_out(file)
        with self._lock:
            self._layouts[key] = layout
            self._layouts.move_to_end(key)
            if len(self._layouts) > MAX_REMEMBERED_FILES:
                self._layouts.popitem(last=False)
        # The digest includes the tone mapping, since the prefix cache on disk may be from a release that chose another.
        digest = hashlib.sha256(self._identity + file_hash + layout.tone_mapping.encode()).digest()
        return _Image(digest, layout.pieces, file, self)

    def submit(self, image: _Image) -> Future[list[Embeddings]]:
        """Queue an image for encoding. The future can be cancelled until it is done, and stops after a tile."""
        future: Future[list[Embeddings]] = Future()
        with self._lock:
            self._jobs.put((image, future))
            if not self._is_encoding:
                # An executor's thread would make the server finish the whole queue before it exits.
                threading.Thread(target=self._encode_queued, name="dspark-image-encoder", daemon=True).start()
                self._is_encoding = True
        return future

    @cached_property
    def _identity(self) -> bytes:
        """The digest of everything but the image that its embeddings depend on."""
        settings = self.settings
        try:
            weights_digest = file_digest([kept_files.locate(Path(settings.mmproj))], whole=True)
        except WeightsChangedError as error:
            raise EncoderError(str(error)) from None
        except OSError as error:
            raise EncoderError(f"the image encoder's file cannot be read ({error.strerror})") from None
        build = library.PINNED + user_build.identify()
        digest_inputs = [weights_digest, build, settings.max_tokens, settings.on_gpu, settings.flash_attention]
        if settings.min_tokens:  # added only if set, so that prefixes stored by earlier releases keep their digests
            digest_inputs.append(settings.min_tokens)
        return hashlib.sha256(json.dumps(digest_inputs).encode()).digest()

    def _lay_out(self, file: ImageFile) -> _Layout:
        from dspark.images.decoding import check_file  # it imports Pillow, which a server of text does not need

        check_file(file)
        self.tower.connect()  # it starts while the file is decoded
        with self._decoder_lock:
            measure_reply = self.decoder.connect().call("measure", payload=bytes(file), timeout_s=CALL_TIMEOUT_S)
        width, height, tone_mapping = measure_reply.value
        if max(width, height) > MAX_ASPECT_RATIO * min(width, height):
            raise ImageError(
                f"the image has {width} x {height} pixels, and one side may be at most {MAX_ASPECT_RATIO} times the "
                "other; crop or pad it"
            )
        reply = _retry_if_child_lost(
            lambda: self._connect_tower().call("lay_out", width, height, timeout_s=CALL_TIMEOUT_S)
        )
        pieces = _read_pieces(reply.value)
        longest_tile_tokens = max(tile.token_count for tile in _list_tiles(pieces))
        max_tokens = self.settings.max_tile_tokens
        if max_tokens is not None and longest_tile_tokens > max_tokens:
            raise ImageError(
                f"the image needs {longest_tile_tokens} tokens in one pass, "
                f"and this server computes at most {max_tokens}; "
                "send a less oblong image, or start the server without a small --ubatch-size or --batch-size"
            )
        return _Layout(pieces, tone_mapping)

    def _connect_tower(self) -> ChildConnection:
        connection = self.tower.connect()
        connection.call("load", timeout_s=LOAD_TIMEOUT_S)
        return connection

    def _encode_queued(self) -> None:
        while True:
            with self._lock:
                if self._jobs.empty():
                    self._is_encoding = False
                    return
            self._run_job(*self._jobs.get())

    def _run_job(self, image: _Image, future: Future[list[Embeddings]]) -> None:
        with suppress(InvalidStateError):  # it has been cancelled
            try:
                with _child_errors_as_encoder_errors():
                    embeddings = _retry_if_child_lost(lambda: self._encode(image, future.cancelled))
            except (ImageError, EncoderError) as error:
                future.set_exception(error)
            except Exception as error:  # the request would otherwise wait for ever, and so would later requests
                future.set_exception(EncoderError(f"the image could not be encoded ({error!r})"))
            else:
                future.set_result(embeddings)

    def _encode(self, image: _Image, is_cancelled: Callable[[], bool]) -> list[Embeddings]:
        if is_cancelled():
            return []
        with self._decoder_lock:
            size, pixels = self.decoder.connect().call("decode", payload=bytes(image.file), timeout_s=CALL_TIMEOUT_S)
        tower = self._connect_tower()
        open_reply = tower.call("open", *size, payload=pixels, timeout_s=CALL_TIMEOUT_S)
        del pixels
        if _read_pieces(open_reply.value) != image.pieces:
            raise EncoderError("the image encoder has cut the image into other tiles than it announced")
        embeddings = []
        for index, tile in enumerate(_list_tiles(image.pieces)):
            if is_cancelled():
                break
            reply = tower.call("encode", index, timeout_s=CALL_TIMEOUT_S + TIMEOUT_S_PER_TOKEN * tile.token_count)
            tile_embeddings = np.frombuffer(reply.payload, np.float32).reshape(tile.token_count, -1)
            if not np.isfinite(tile_embeddings).all():  # they would spoil the logits, and stay in the prefix cache
                raise EncoderError("the image encoder has overflowed; use an mmproj file in BF16 or F32")
            embeddings.append(tile_embeddings)
        return embeddings


def _retry_if_child_lost[Result](work: Callable[[], Result]) -> Result:
    """Run `work`, and run it once more if it failed only because another request's call has ended the child."""
    try:
        return work()
    except BystanderError:
        return work()


def _read_pieces(encoded_pieces: Sequence[int | list[int]]) -> Pieces:
    return tuple(piece if isinstance(piece, int) else ImageTile(*piece) for piece in encoded_pieces)


def _list_tiles(pieces: Pieces) -> list[ImageTile]:
    return [piece for piece in pieces if isinstance(piece, ImageTile)]
