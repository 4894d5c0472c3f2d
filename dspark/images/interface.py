"""The interface through which the HTTP endpoint and the scheduling engine use an image encoder.

An image takes two steps. `ImageEncoder.prepare` checks the file and says which tokens stand for it in a prompt, which
is quick. `PreparedImage.encode` runs the vision tower, which is expensive. The engine calls it only for images that the
prefix cache does not have.
"""

from collections.abc import Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Protocol

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

type Embeddings = NDArray[np.float32]
"""An array of shape [image tokens, hidden size]."""
ImageFile = bytes | memoryview
"""The bytes of an image file. A large file is a view of its request's body, and is released when the request ends."""


class ImageError(ValueError):
    """An image cannot be used because of its file. The text names the cause and the remedy, and the client gets 400."""


class EncoderError(RuntimeError):
    """The encoder has failed or crashed. Only the request that it was working for fails."""


class ImageTile(Struct, frozen=True):
    """A run of consecutive image tokens, which cover a grid row by row.

    The grid matters only to a target with M-RoPE. For other targets it may be a single row.
    """

    grid_width: int
    grid_height: int

    @property
    def token_count(self) -> int:
        return self.grid_width * self.grid_height


class PreparedImage(Protocol):
    """An image whose file has been checked, and that can be encoded for as long as its request runs."""

    @property
    def digest(self) -> bytes:
        """The SHA-256 of all that the embeddings depend on: the image, the encoder and its settings."""
        ...

    @property
    def pieces(self) -> Sequence[int | ImageTile]:
        """The image's part of a prompt, in order: its tiles, and the ids of the text tokens around and between them."""
        ...

    def encode(self) -> Future[list[Embeddings]]:
        """Start to compute the embeddings of each tile, and return at once.

        The future may fail with ImageError or EncoderError. Cancelling it drops work that has not started.
        """
        ...


class ImageEncoder(Protocol):
    """The encoder of a served model. Any thread may call it."""

    def prepare(self, file: ImageFile, scope: str = "") -> PreparedImage:
        """Check an image file and lay out its tokens. This blocks, and raises ImageError or EncoderError.

        `scope` is the request's partition of the prefix cache, like vLLM's `cache_salt`. No work is reused across
        scopes, because the time saved would tell one client which images another has sent.
        """
        ...


class NoImageEncoder(Struct, frozen=True):
    """The `ImageEncoder` of a server that takes no images.

    `reason` is a clause that follows "because". It names cause and remedy, and clients may see it.
    """

    reason: str = "the server was started without an image encoder"

    def prepare(self, file: ImageFile, scope: str = "") -> PreparedImage:
        raise ImageError(self.reason)


@dataclass(frozen=True, slots=True)
class PromptImage:
    """An image whose pieces begin at the index `start` of a prompt.

    The prompt has the text tokens among the pieces, and any valid id for each token of a tile.
    """

    start: int
    image: PreparedImage
