"""Binds llama.cpp's libmtmd, which turns an image into embeddings with the vision tower in an mmproj file.

libmtmd cuts an image into *tiles*, each a grid of tokens, and may put text tokens between them.

The library aborts on many bad inputs, so only the image encoder's child process calls it. The few functions are bound
here, because llama-cpp-python's module ignores a user's build of llama.cpp, and fails if any function is missing.
"""

import ctypes
import weakref
from ctypes import POINTER, c_bool, c_char_p, c_float, c_int, c_int32, c_size_t, c_uint32, c_void_p
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import messages
from dspark.models.engines.llama_cpp.library import user_build
from dspark.models.engines.llama_cpp.library.binding import load_api
from dspark.models.engines.llama_cpp.library.model import LlamaWeights
from dspark.models.engines.llama_cpp.setup import FLASH_ATTENTION, LlamaLoadSettings

CROSSED_LIMITS = "is less than image_min_pixels"
"""The words with which libmtmd refuses a maximum of tokens that is below the minimum."""
_TEXT_CHUNK = 0
_MEDIA_MARKER = b"<__media__>"
_DEFAULT_BATCH_MAX_TOKENS = 1024


class _ContextParams(ctypes.Structure):
    """The C structure `mtmd_context_params`, with spare bytes for a newer build, as in `user_build`."""

    _fields_ = (
        ("use_gpu", c_bool),
        ("device", c_void_p),
        ("print_timings", c_bool),
        ("n_threads", c_int),
        ("image_marker", c_char_p),
        ("media_marker", c_char_p),
        ("flash_attn_type", c_int),
        ("warmup", c_bool),
        ("image_min_tokens", c_int),
        ("image_max_tokens", c_int),
        ("cb_eval", c_void_p),
        ("cb_eval_user_data", c_void_p),
        ("batch_max_tokens", c_int32),
        ("spare", c_void_p * 64),
    )


class _InputText(ctypes.Structure):
    """The C structure `mtmd_input_text`."""

    _fields_ = (("text", c_char_p), ("text_len", c_size_t), ("add_special", c_bool), ("parse_special", c_bool))


class _DecoderPosition(ctypes.Structure):
    """The C structure `mtmd_decoder_pos`."""

    _fields_ = (("t", c_uint32), ("x", c_uint32), ("y", c_uint32), ("z", c_uint32))


_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "mtmd_log_set": (None, c_void_p, c_void_p),
    "mtmd_context_params_default": (_ContextParams,),
    "mtmd_init_from_file": (c_void_p, c_char_p, c_void_p, _ContextParams),
    "mtmd_support_vision": (c_bool, c_void_p),
    "mtmd_decode_use_mrope": (c_bool, c_void_p),
    "mtmd_decode_use_non_causal": (c_bool, c_void_p, c_void_p),
    "mtmd_bitmap_init": (c_void_p, c_uint32, c_uint32, c_void_p),
    "mtmd_bitmap_free": (None, c_void_p),
    "mtmd_tokenize": (c_int32, c_void_p, c_void_p, POINTER(_InputText), POINTER(c_void_p), c_size_t),
    "mtmd_input_chunks_init": (c_void_p,),
    "mtmd_input_chunks_free": (None, c_void_p),
    "mtmd_input_chunks_size": (c_size_t, c_void_p),
    "mtmd_input_chunks_get": (c_void_p, c_void_p, c_size_t),
    "mtmd_input_chunk_get_type": (c_int, c_void_p),
    "mtmd_input_chunk_get_tokens_text": (POINTER(c_int32), c_void_p, POINTER(c_size_t)),
    "mtmd_input_chunk_get_tokens_image": (c_void_p, c_void_p),
    "mtmd_input_chunk_get_n_tokens": (c_size_t, c_void_p),
    "mtmd_input_chunk_get_n_pos": (c_int32, c_void_p),
    "mtmd_image_tokens_get_decoder_pos": (_DecoderPosition, c_void_p, c_int32, c_size_t),
    "mtmd_encode_chunk": (c_int32, c_void_p, c_void_p),
    "mtmd_get_output_embd": (POINTER(c_float), c_void_p),
}
"""The result type and the argument types of each function."""


class TileGrid(NamedTuple):
    """The size of a tile, in tokens."""

    width: int
    height: int


@cache
def _load_library() -> ctypes.CDLL:
    """Load libmtmd from the folder of the loaded llama.cpp. Raises ModelConfigError."""
    api = load_api()
    try:
        library: ctypes.CDLL = api.load_shared_library("mtmd", Path(api._lib._name).parent)
        for name, (result_type, *argument_types) in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype = result_type
            function.argtypes = argument_types
    except (OSError, RuntimeError, AttributeError) as error:
        raise ModelConfigError(f"libmtmd does not load ({error})") from None
    log_callback, _ = api.dspark_callbacks
    library.mtmd_log_set(log_callback, None)
    return library


class TokenizedImage:
    """The tokens of one image. `pieces` has the ids of its text tokens, and a `TileGrid` for each tile."""

    def __init__(self) -> None:
        library = _load_library()
        self.handle = library.mtmd_input_chunks_init()
        weakref.finalize(self, library.mtmd_input_chunks_free, self.handle)
        self.pieces: list[int | TileGrid] = []
        self.tile_chunks: list[int] = []


class VisionTower:
    """The image encoder in the file `mmproj`, for the target in the GGUF `target`. It lives as long as its process.

    `min_tokens` and `max_tokens` bound the tokens of an image, and None keeps the model's default. `width` is the size
    of a token's embedding.

    `tokenize` may run while another thread is in `encode`. Every method raises ModelConfigError.
    """

    def __init__(
        self,
        mmproj: Path,
        target: Path,
        *,
        threads: int,
        on_gpu: bool,
        flash_attention: str,
        min_tokens: int | None,
        max_tokens: int | None,
    ) -> None:
        library = _load_library()
        # With the target's headers, libmtmd knows its vocabulary and its kind of RoPE, and checks the encoder's width.
        self._target = LlamaWeights(target, LlamaLoadSettings(), headers_only=True)
        self.width = self._target.input_size
        params = library.mtmd_context_params_default()
        if (params.image_max_tokens, params.batch_max_tokens) != (-1, _DEFAULT_BATCH_MAX_TOKENS):
            raise ModelConfigError(
                f"{user_build.FOLDER_VARIABLE}: that libmtmd has changed mtmd_context_params: {user_build.REMEDY}"
            )
        params.use_gpu = on_gpu
        params.warmup = on_gpu  # it reserves the compute buffers, so that a lack of VRAM shows now
        params.print_timings = False
        params.n_threads = threads
        params.media_marker = _MEDIA_MARKER
        params.flash_attn_type = FLASH_ATTENTION[flash_attention]
        params.image_min_tokens = min_tokens or -1
        params.image_max_tokens = max_tokens or -1
        with messages.capture_log() as log:
            self._handle = library.mtmd_init_from_file(bytes(mmproj), self._target.handle, params)
            if not self._handle:
                raise ModelConfigError(log.reason().removeprefix("mtmd_init_from_file: error: "))
        if not library.mtmd_support_vision(self._handle):
            raise ModelConfigError("it has no vision tower")
        self.is_bidirectional: bool = library.mtmd_decode_use_non_causal(self._handle, None)
        """Whether the target must let the tokens of a tile attend to each other in both directions."""

    def tokenize(self, width: int, height: int, pixels: bytes | None = None) -> TokenizedImage:
        """Cut an RGB image into tiles. Without `pixels` this is quick, and the result cannot be encoded."""
        library = _load_library()
        if pixels is not None and len(pixels) != 3 * width * height:
            raise ModelConfigError(f"{len(pixels)} bytes are no image of {width} x {height} pixels")
        image = TokenizedImage()
        text = _InputText(_MEDIA_MARKER, len(_MEDIA_MARKER), add_special=False, parse_special=True)
        bitmap = c_void_p(library.mtmd_bitmap_init(width, height, pixels))
        try:
            with messages.capture_log() as log:
                if library.mtmd_tokenize(self._handle, image.handle, text, bitmap, 1):
                    raise ModelConfigError(log.reason())
        finally:
            library.mtmd_bitmap_free(bitmap)
        for index in range(library.mtmd_input_chunks_size(image.handle)):
            chunk = library.mtmd_input_chunks_get(image.handle, index)
            if library.mtmd_input_chunk_get_type(chunk) == _TEXT_CHUNK:
                count = c_size_t()
                tokens = library.mtmd_input_chunk_get_tokens_text(chunk, count)
                image.pieces += tokens[: count.value]
            else:
                image.pieces.append(self._read_grid(chunk))
                image.tile_chunks.append(chunk)
        return image

    def encode(self, image: TokenizedImage, tile_index: int) -> NDArray[np.float32]:
        """Return the embeddings of one tile, as a view of shape [tokens, width] that is valid until the next call."""
        library = _load_library()
        chunk = image.tile_chunks[tile_index]
        with messages.capture_log() as log:
            if library.mtmd_encode_chunk(self._handle, chunk):
                raise ModelConfigError(log.reason())
        shape = (library.mtmd_input_chunk_get_n_tokens(chunk), self.width)
        return np.ctypeslib.as_array(library.mtmd_get_output_embd(self._handle), shape)

    def _read_grid(self, chunk: int) -> TileGrid:
        """Return a tile's grid. Refuse a model that places its tokens in another way than Qwen's M-RoPE does."""
        library = _load_library()
        token_count = library.mtmd_input_chunk_get_n_tokens(chunk)
        if not library.mtmd_decode_use_mrope(self._handle):
            return TileGrid(token_count, 1)
        image_tokens = library.mtmd_input_chunk_get_tokens_image(chunk)
        origin = 1  # unlike 0, this shows whether the coordinates are relative to the image's position
        last_position = library.mtmd_image_tokens_get_decoder_pos(image_tokens, origin, token_count - 1)
        grid = TileGrid(last_position.x - origin + 1, last_position.y - origin + 1)
        position_count = library.mtmd_input_chunk_get_n_pos(chunk)
        if last_position.t != origin or grid.width * grid.height != token_count or position_count != max(grid):
            raise ModelConfigError("dspark does not support this model's variant of M-RoPE")
        return grid
