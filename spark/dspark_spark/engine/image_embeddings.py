"""Gets the embeddings of images from the encoder, shortly before a request's prefill reaches them.

An image is encoded only if some of its tokens come after the request's prefix cache hit. Nothing here waits: a request
whose next chunk lacks embeddings is left out of the batch. It keeps its `PreparedImage`s until it ends, so they can be
encoded again after a preemption.

Invariants:

- Requests share embeddings only if their cache salts are equal. Otherwise the time to the first token would reveal
  which images another client has sent.
- All embeddings together, including those being computed, fit into the budget. The exception is what the next chunk of
  the most urgent request needs, so that at least one request always makes progress.
- An abort cancels an encoding unless another request waits for it.
"""

import logging
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError, Future
from copy import replace
from typing import NamedTuple

import numpy as np
from msgspec import Struct

from dspark.images.interface import Embeddings, EncoderError, ImageError, PreparedImage
from dspark.models.description import ModelDescription
from dspark.models.segments import ImageSpan
from dspark_spark.engine.image_layout import TAKES_NO_IMAGES, PlacedImage
from dspark_spark.engine.sequence import Sequence

logger = logging.getLogger(__name__)

EMBEDDING_BUDGET_BYTES = 128 * 2**20
"""The default limit on all embeddings. A screenshot of 2,000 tokens takes 39 MiB for a model of width 5,120."""

type _Key = tuple[str, bytes]
"""The cache salt and the digest of an image."""


class _Demand(NamedTuple):
    """An image whose embeddings a running request needs soon."""

    key: _Key
    placed: PlacedImage
    source: PreparedImage
    is_due: bool
    """Whether the request's next prefill chunk may need it. Otherwise it is encoded in advance."""


class _Encoding(Struct):
    """The embeddings of one image, which may still be in progress."""

    future: Future[list[Embeddings]]
    size_bytes: int
    """The size of the embeddings, which is an estimate until they are ready."""
    source: PreparedImage | None
    """The image, which must stay alive while it is encoded. None means that the embeddings are ready and checked."""
    has_failed: bool = False


class ImageEmbeddings:
    """The embeddings that running requests need, and as many recently used ones as fit into `budget_bytes`.

    Without `keeps_unused`, embeddings are kept only while a request from `list_requests` contains their image.
    """

    def __init__(
        self,
        budget_bytes: int,
        max_num_batched_tokens: int,
        list_requests: Callable[[], Iterable[Sequence]],
        *,
        keeps_unused: bool,
    ) -> None:
        self.has_work = False
        self.on_encoded: Callable[[], None] = lambda: None
        """A callback for the end of an encoding, which should lead to a call of `advance`. Any thread may call it."""
        self._budget_bytes = budget_bytes
        self._prefill_chunk = max_num_batched_tokens
        self._list_requests = list_requests
        self._keeps_unused = keeps_unused
        self._prefilling: dict[str, Sequence] = {}
        """The running requests that have image tokens left to compute, by request id."""
        self._encodings: dict[_Key, _Encoding] = {}
        """The encodings, least recently used first."""

    @property
    def used_bytes(self) -> int:
        return sum(encoding.size_bytes for encoding in self._encodings.values())

    def add_request(self, sequence: Sequence) -> None:
        """Start to provide embeddings for a request that has images and has just got its slot."""
        self._prefilling[sequence.request.request_id] = sequence
        self.has_work = True

    def remove_request(self, sequence: Sequence) -> None:
        """Stop serving a request. The next `advance` cancels the encodings that only it has waited for."""
        self._prefilling.pop(sequence.request.request_id, None)
        sequence.image_spans = sequence.images.spans
        sequence.awaits_image = False
        sequence.missing_image_start = None

    def advance(self, target: ModelDescription) -> list[tuple[Sequence, Exception]]:
        """Start and cancel encodings, and give each request the embeddings that are ready.

        Return the requests that have failed, each with its error. The caller must end them.
        """
        requests = sorted(self._prefilling.values(), key=lambda sequence: (sequence.request.priority, sequence.arrival))
        demands_by_request = [(sequence, self._list_demands(sequence)) for sequence in requests]
        failures: list[tuple[Sequence, Exception]] = []
        for sequence, demands in demands_by_request:
            error = self._check_finished_encodings(demands, target)
            if error is not None:
                if isinstance(error, EncoderError):
                    logger.error("a request ends: %s", str(error))
                failures.append((sequence, error))
                demands.clear()
        all_demands = [demand for _, demands in demands_by_request for demand in demands]
        self._drop_unneeded_encodings({demand.key for demand in all_demands})
        most_urgent_demands = next((demands for _, demands in demands_by_request if demands), [])
        self._start_encodings(all_demands, most_urgent_demands, target.hidden_size)
        for sequence, demands in demands_by_request:
            if sequence.computed >= sequence.images.end and not sequence.loading:
                self.remove_request(sequence)
            else:
                self._give_ready_embeddings(sequence, demands, target.cuts_anywhere)
        self.has_work = bool(self._prefilling) or (bool(self._encodings) and not self._keeps_unused)
        return failures

    def cancel_all(self) -> None:
        """Cancel the encodings that have not started, and drop all embeddings."""
        for encoding in self._encodings.values():
            encoding.future.cancel()
        self._encodings.clear()

    def _list_demands(self, sequence: Sequence) -> list[_Demand]:
        """Return the images that the request's next chunk may need, and one more to encode meanwhile.

        Further ones would only make other requests wait for the encoder.
        """
        if sequence.loading:  # the disk tier may bring the images' KV entries
            return []
        demands = []
        request = sequence.request
        for placed, prompt_image in zip(sequence.images.images, request.images, strict=True):
            if placed.end > sequence.computed:
                is_due = placed.start < sequence.computed + self._prefill_chunk
                demands.append(_Demand((request.cache_salt, placed.digest), placed, prompt_image.image, is_due))
                if not is_due:
                    break
        return demands

    def _check_finished_encodings(self, demands: list[_Demand], target: ModelDescription) -> Exception | None:
        """Check the finished encodings of one request. Return the error that ends it, if there is one.

        A failure ends only the requests that own the failed `PreparedImage` object, which are the choices of one call.
        Other requests with an equal image start a new encoding.
        """
        if not target.takes_images:  # the target has been replaced since the request arrived
            return ImageError(TAKES_NO_IMAGES)
        for demand in demands:
            encoding = self._encodings.get(demand.key)
            if encoding is None or encoding.source is None or not encoding.future.done():
                continue
            error = _find_error(encoding.future, demand.placed, target.hidden_size)
            if error is None:
                encoding.source = None
                encoding.size_bytes = sum(embeddings.nbytes for embeddings in encoding.future.result())
            else:
                encoding.has_failed = True
                if encoding.source is demand.source:
                    return error
        return None

    def _drop_unneeded_encodings(self, demanded: set[_Key]) -> None:
        """Drop the failed encodings, cancel those that nobody waits for, and mark the `demanded` ones as used."""
        for key, encoding in list(self._encodings.items()):
            if encoding.has_failed or (key not in demanded and encoding.future.cancel()):
                del self._encodings[key]
            elif key in demanded:
                self._encodings[key] = self._encodings.pop(key)
        if not self._keeps_unused:
            in_requests = {
                (sequence.request.cache_salt, image.digest)
                for sequence in self._list_requests()
                for image in sequence.images.images
            }
            self._encodings = {key: encoding for key, encoding in self._encodings.items() if key in in_requests}

    def _start_encodings(self, demands: list[_Demand], most_urgent: list[_Demand], hidden_size: int) -> None:
        """Start the missing encodings, those that are due first, for as long as the budget allows."""
        demanded = {demand.key for demand in demands}
        for demand in sorted(demands, key=lambda demand: not demand.is_due):
            if demand.key in self._encodings:
                continue
            token_count = sum(span.end - span.start for span in demand.placed.spans)
            size_bytes = token_count * hidden_size * np.dtype(np.float32).itemsize
            is_essential = demand.is_due and any(demand is other for other in most_urgent)
            if not (self._evict_for(size_bytes, demanded) or is_essential):
                return
            future = _start_encoding(demand.source)
            self._encodings[demand.key] = _Encoding(future, size_bytes, demand.source)
            future.add_done_callback(lambda _: self.on_encoded())
        self._evict_for(0, demanded)

    def _evict_for(self, size_bytes: int, demanded: set[_Key]) -> bool:
        """Evict embeddings that are not `demanded` until `size_bytes` more fit. Return whether they do."""
        excess_bytes = self.used_bytes + size_bytes - self._budget_bytes
        for key in list(self._encodings):
            if excess_bytes > 0 and key not in demanded:
                excess_bytes -= self._encodings.pop(key).size_bytes
        return excess_bytes <= 0

    def _give_ready_embeddings(self, sequence: Sequence, demands: list[_Demand], cuts_anywhere: bool) -> None:
        """Give the request the embeddings that are ready, and tell it how far its prefill can go with them."""
        demanded = {demand.key for demand in demands}
        spans: list[ImageSpan] = []
        missing_start = None
        for placed in sequence.images.images:
            key = (sequence.request.cache_salt, placed.digest)
            encoding = self._encodings.get(key) if key in demanded else None
            if encoding is not None and encoding.source is None:
                tiles = zip(placed.spans, encoding.future.result(), strict=True)
                spans += (replace(span, embeddings=embeddings) for span, embeddings in tiles)
            else:
                spans += placed.spans
                if missing_start is None and placed.end > sequence.computed:
                    missing_start = placed.start
        sequence.image_spans = tuple(spans)
        sequence.missing_image_start = missing_start
        if missing_start is None:
            sequence.awaits_image = False
        elif cuts_anywhere:
            sequence.awaits_image = missing_start <= sequence.computed
        else:  # where a chunk ends must not depend on the encoder's speed
            sequence.awaits_image = missing_start // self._prefill_chunk <= sequence.computed // self._prefill_chunk


def _start_encoding(image: PreparedImage) -> Future[list[Embeddings]]:
    """Start to encode an image. An encoder that refuses at once gives a future that has failed."""
    try:
        return image.encode()
    except Exception as error:
        failed: Future[list[Embeddings]] = Future()
        failed.set_exception(error)
        return failed


def _find_error(future: Future[list[Embeddings]], placed: PlacedImage, hidden_size: int) -> Exception | None:
    """Return why the result of a finished encoding is of no use, or None if it fits the image and the target."""
    try:
        shapes = [embeddings.shape for embeddings in future.result()]
    except (ImageError, EncoderError) as error:
        return error
    except CancelledError:
        return EncoderError("the image encoder has stopped")
    except Exception as error:
        return EncoderError(f"the image encoder failed: {error!r}")
    token_counts = [span.end - span.start for span in placed.spans]
    # Some models, such as Qwen3-VL, take the inputs of several layers side by side.
    has_fitting_widths = all(len(shape) == 2 and shape[1] % hidden_size == 0 for shape in shapes)
    if not has_fitting_widths or [shape[0] for shape in shapes] != token_counts:
        return EncoderError(
            f"the image encoder gave embeddings of the shapes {shapes}, but the model needs {token_counts} rows "
            f"of width {hidden_size}: the mmproj file must belong to this model"
        )
    return None
