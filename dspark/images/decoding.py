"""Decodes an image file into the RGB pixels that an image encoder takes.

Invariants:

- Only Pillow's PNG, JPEG, WebP and GIF decoders ever see a file. Its content chooses among them, never a media type.
- The limits on bytes and pixels are checked before any pixel is decoded.
- An upright RGB image of at most `max_pixels` keeps its size and every value.
"""

from __future__ import annotations

import io
import math
import re
import warnings
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image

from dspark.images.interface import ImageError

Pixels: TypeAlias = NDArray[np.uint8]
"""A contiguous array of shape [height, width, 3]."""

MAX_FILE_BYTES = 32 * 2**20
MAX_FILE_PIXELS = 8192 * 8192
MAX_FILE_SIDE_PIXELS = 32768
MAX_DECODED_PIXELS = 4096 * 4096
"""The size above which an image is scaled down. At least a quarter of it then remains, which encoders do not exceed."""

_FORMATS = ("PNG", "JPEG", "WEBP", "GIF")
_SIGNATURES = {
    "image/png": rb"\x89PNG",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/webp": rb"(?s)RIFF....WEBP",
    "image/gif": rb"GIF8[79]a",
}
_PNG_SIZE = re.compile(rb"\x00\x00\x00\x0dIHDR(....)(....)", re.DOTALL)
_JPEG_SCAN = re.compile(rb"\xff\xda\x00[\x08\x0a\x0c\x0e][\x01-\x04]")
_MAX_JPEG_SCANS = 100
"""A progressive JPEG has about ten scans. Each takes a pass over the whole image, however few bytes it has."""
_MAX_HEADER_READS = 20_000
_MAX_PIXEL_READS = 400_000
_BAND_ROWS = 256
_UPRIGHT_BY_ORIENTATION = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_DAMAGED = "the image file is damaged or incomplete; save it again and resend it"
_PIXEL_LIMITS = f"at most {MAX_FILE_PIXELS:,} pixels, and {MAX_FILE_SIDE_PIXELS:,} on a side; scale it down"


class _LimitedReader(io.BytesIO):
    """A file that fails after a number of reads.

    Pillow walks through chunks and padding in Python, so millions of tiny ones would keep it busy for a long time.
    """

    reads_left = _MAX_HEADER_READS

    def read(self, size: int | None = -1, /) -> bytes:
        self.reads_left -= 1
        if self.reads_left < 0:
            raise ImageError(_DAMAGED)
        return super().read(size)


def decode_image(file: bytes, max_pixels: int = MAX_DECODED_PIXELS) -> Pixels:
    """Return the pixels of an image file as a viewer shows them. Raises ImageError.

    The image is rotated as its EXIF data says, and laid over white where it is transparent. An animation gives its
    first frame. An image of more than `max_pixels` is scaled down by a whole factor.
    """
    check_file(file)
    try:
        with warnings.catch_warnings():
            # Pillow warns of odd metadata, and of sizes that are refused here anyway.
            warnings.simplefilter("ignore")
            return _decode(file, max_pixels)
    except ImageError:
        raise
    except Image.DecompressionBombError:
        raise ImageError(f"the image is too large: it may have {_PIXEL_LIMITS}") from None
    except MemoryError:
        raise ImageError("the server has too little memory to decode this image; scale it down") from None
    except Exception as error:  # a damaged file makes Pillow raise errors of many types
        raise ImageError(_DAMAGED) from error


def check_file(file: bytes) -> str:
    """Return the media type of `file` without decoding it. Raises ImageError for too many bytes or another format."""
    if len(file) > MAX_FILE_BYTES:
        limit_mib = MAX_FILE_BYTES // 2**20
        raise ImageError(f"the image file is larger than {limit_mib} MiB; scale it down, or save it as JPEG")
    for media_type, signature in _SIGNATURES.items():
        if re.match(signature, file):
            return media_type
    raise ImageError("the data is not a PNG, JPEG, WebP or GIF image; convert it to one of these")


def to_upright_rgb(image: Image.Image, max_pixels: int = MAX_DECODED_PIXELS) -> Image.Image:
    """Convert, scale and rotate an open image as `decode_image` does. One that needs none of that is not copied."""
    rgb = _reduce_to_rgb(image, _reduction_factor(image, max_pixels))
    transposition = _upright_transposition(image)
    return rgb if transposition is None else rgb.transpose(transposition)


def _decode(file: bytes, max_pixels: int) -> Pixels:
    _check_before_opening(file)
    reader = _LimitedReader(file)
    with Image.open(reader, formats=_FORMATS) as image:
        _check_size(*image.size)
        if (factor := _reduction_factor(image, max_pixels)) > 1:
            # A JPEG can be decoded at a half, a quarter or an eighth of its size. Other formats ignore this.
            image.draft(None, (max(image.width // factor, 1), max(image.height // factor, 1)))
        reader.reads_left = _MAX_PIXEL_READS
        image.load()
        return np.asarray(to_upright_rgb(image, max_pixels))


def _check_before_opening(file: bytes) -> None:
    if file.startswith(b"\x89PNG"):
        # Pillow may allocate the canvas of an animated PNG while it opens the file.
        for header in _PNG_SIZE.finditer(file):
            _check_size(int.from_bytes(header[1]), int.from_bytes(header[2]))
    elif file.startswith(b"\xff\xd8") and sum(1 for _ in _JPEG_SCAN.finditer(file)) > _MAX_JPEG_SCANS:
        raise ImageError(f"the JPEG has more than {_MAX_JPEG_SCANS} scans; save it again and resend it")


def _check_size(width: int, height: int) -> None:
    if width * height > MAX_FILE_PIXELS or max(width, height) > MAX_FILE_SIDE_PIXELS:
        raise ImageError(f"the image has {width} x {height} pixels, and may have {_PIXEL_LIMITS}")


def _reduction_factor(image: Image.Image, max_pixels: int) -> int:
    """Return the smallest whole factor by which both sides must shrink for at most `max_pixels` to remain."""
    factor = 1
    while math.ceil(image.width / factor) * math.ceil(image.height / factor) > max_pixels:
        factor += 1
    return factor


def _reduce_to_rgb(image: Image.Image, factor: int) -> Image.Image:
    """Convert `image` to RGB and shrink it by `factor`. Working in bands avoids further copies at full size."""
    if image.mode == "RGB" and not image.has_transparency_data:
        return image.reduce(factor) if factor > 1 else image
    reduced = Image.new("RGB", (math.ceil(image.width / factor), math.ceil(image.height / factor)))
    band_rows = _BAND_ROWS * factor
    for top in range(0, image.height, band_rows):
        band = image.crop((0, top, image.width, min(top + band_rows, image.height)))
        reduced.paste(_convert_to_rgb(band).reduce(factor), (0, top // factor))
    return reduced


def _convert_to_rgb(image: Image.Image) -> Image.Image:
    if image.mode.startswith("I;16"):
        # Pillow's own conversion clips 16 bits of grey instead of scaling them.
        values = np.asarray(image)
        grey = (values >> 8).astype(np.uint8)
        if image.has_transparency_data:
            grey[values == image.info["transparency"]] = 255
        return Image.fromarray(grey).convert("RGB")
    if not image.has_transparency_data:
        return image.convert("RGB")
    rgba = image.convert("RGBA")
    background = Image.new("RGB", image.size, "white")
    background.paste(rgba, mask=rgba)
    return background


def _upright_transposition(image: Image.Image) -> Image.Transpose | None:
    try:
        return _UPRIGHT_BY_ORIENTATION.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # viewers show an image whose EXIF data is damaged
        return None
