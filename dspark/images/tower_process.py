"""The child process that holds the vision tower. Its only argument is a `TowerSettings` as JSON.

The vision tower is llama.cpp's image encoder. It runs in a child so that its crash cannot end the server.
To *lay out* an image is to compute, from its size alone, its `pieces`: the tiles that it is cut into, and the text
tokens around them. Encoding runs in a second thread, so another request's image can be laid out meanwhile.
"""

import faulthandler
import json
import sys
from copy import replace
from pathlib import Path

from dspark.images.interface import EncoderError, ImageError
from dspark.images.settings import TowerSettings
from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp.library.mtmd import CROSSED_LIMITS, TokenizedImage, VisionTower
from dspark.process.calls.child import Handler, serve
from dspark.process.calls.messages import CallReply

_SELF_TEST_IMAGE_SIZE = (1024, 768)
"""The size of an image that is laid out after loading. It is large enough to be cut into several tiles."""


class _TowerService:
    """The functions that the parent calls. Each gets the call's binary payload as its first argument.

    For one image at a time, the parent calls `open`, and then `encode` for each tile.
    """

    def __init__(self, settings: TowerSettings) -> None:
        self._settings = settings
        self._tower: VisionTower | None = None
        self._image: TokenizedImage | None = None

    def load(self, _: bytes) -> CallReply:
        """Load the weights unless that is done. After a failure, the next call tries again."""
        if self._tower is None:
            try:
                self._tower = _load_tower(self._settings)
            except ModelConfigError as error:
                reason = str(error)
                for path in (self._settings.mmproj, self._settings.target):  # clients see this text
                    reason = reason.replace(path, Path(path).name)
                raise EncoderError(f"the image encoder does not load ({reason})") from None
            faulthandler.disable()  # the last line of a crash should be the library's reason
        return CallReply()

    def lay_out(self, _: bytes, width: int, height: int) -> CallReply:
        """Reply with the pieces of an image of this size in pixels."""
        return CallReply(self._tokenize(width, height, None).pieces)

    def open(self, pixels: bytes, width: int, height: int) -> CallReply:
        """Cut an RGB image into tiles, keep them for `encode`, and reply with its pieces."""
        self._image = None  # frees the previous image first
        self._image = self._tokenize(width, height, pixels)
        return CallReply(self._image.pieces)

    def encode(self, _: bytes, tile_index: int) -> CallReply:
        """Reply with the fp32 embeddings of one tile of the open image. The last tile releases the image."""
        assert self._tower is not None
        assert self._image is not None
        try:
            embeddings = self._tower.encode(self._image, tile_index)
        except ModelConfigError as error:
            raise EncoderError(f"the image encoder has failed ({error}); try a smaller image") from None
        if tile_index == len(self._image.tile_chunks) - 1:
            self._image = None
        return CallReply(payload=embeddings.tobytes())

    def _tokenize(self, width: int, height: int, pixels: bytes | None) -> TokenizedImage:
        assert self._tower is not None
        try:
            return self._tower.tokenize(width, height, pixels)
        except ModelConfigError as error:
            raise ImageError(f"the image encoder refuses this image of {width} x {height} pixels ({error})") from None


def _load_tower(settings: TowerSettings) -> VisionTower:
    try:
        tower = VisionTower(
            Path(settings.mmproj),
            Path(settings.target),
            threads=settings.threads,
            on_gpu=settings.on_gpu,
            flash_attention=settings.flash_attention,
            min_tokens=settings.min_tokens,
            max_tokens=settings.max_tokens,
        )
    except ModelConfigError as error:
        # The model's default minimum may exceed the user's maximum, or the reverse. Then override the default.
        if CROSSED_LIMITS in str(error) and settings.max_tokens and not settings.min_tokens:
            return _load_tower(replace(settings, min_tokens=1))
        if CROSSED_LIMITS in str(error) and settings.min_tokens and not settings.max_tokens:
            return _load_tower(replace(settings, max_tokens=settings.min_tokens))
        if not settings.on_gpu:
            raise
        return _load_tower(replace(settings, on_gpu=False))  # another program may have taken the planned VRAM
    if settings.width not in (None, tower.width):
        raise ModelConfigError(f"it gives {tower.width} values for each token, and the engine takes {settings.width}")
    if tower.is_bidirectional and settings.max_tile_tokens is None:
        raise ModelConfigError("dspark has no bidirectional attention over images for this architecture")
    pieces = tower.tokenize(*_SELF_TEST_IMAGE_SIZE).pieces
    if any(isinstance(piece, int) and piece < 0 for piece in pieces):
        raise ModelConfigError("it is another model's mmproj, because this model lacks its tokens that mark an image")
    return tower


def _make_handlers() -> dict[str, Handler]:
    service = _TowerService(TowerSettings(**json.loads(sys.argv[1])))
    return {"load": service.load, "lay_out": service.lay_out, "open": service.open, "encode": service.encode}


if __name__ == "__main__":
    serve(_make_handlers, background_functions=("open", "encode"))
