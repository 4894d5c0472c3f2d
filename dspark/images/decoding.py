"""Decodes an image file into the RGB pixels that an image encoder takes.

Invariants:

- Only Pillow's decoders for `PILLOW_FORMATS` ever see a file. Its content chooses among them, never a media type.
- The limits on bytes and pixels are checked before any pixel is decoded.
- An upright RGB image of at most `max_pixels` keeps its size and every value.
"""

import io
import math
import re
import threading
import warnings
from itertools import islice
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL import ExifTags, Image, ImageSequence, JpegImagePlugin

from dspark.images.formats import FORMAT_NAMES, MAX_FILE_BYTES, PILLOW_FORMATS, detect_media_type
from dspark.images.interface import ImageError, ImageFile
from dspark.images.tone_mapping import ToneMapping, choose_tone_mapping, reduce_to_rgb

type Pixels = NDArray[np.uint8]
"""A contiguous array of shape [height, width, 3]."""

MAX_FILE_PIXELS = 8192 * 8192
MAX_JPEG_PIXELS = 16384 * 12288
"""The size of a phone's 200-megapixel sensor. A JPEG may be larger than other files, because it is decoded scaled."""
MAX_FILE_SIDE_PIXELS = 32768
MAX_DECODED_PIXELS = 4096 * 4096
"""The size above which an image is scaled down. At least a quarter of this remains, and no encoder uses more."""

_pillow_limit_lock = threading.Lock()
_PNG_SIZE = re.compile(rb"\x00\x00\x00\x0dIHDR(....)(....)", re.DOTALL)
"""A PNG's IHDR chunk, with its width and height."""
_JPEG_SCAN = re.compile(rb"\xff\xda\x00[\x08\x0a\x0c\x0e][\x01-\x04]")
"""The start-of-scan marker of a JPEG, with its header's length and its number of components."""
_JPEG_TRAILER = re.compile(rb"\xff(?![\x00\xff\xd0-\xd7]|\xc4[\x00-\x02]|\xda\x00|\xdd\x00\x04)|\Z")
"""The first marker that cannot be part of a JPEG's scans, or of the tables between them."""
_JPEG_END = b"\xff\xd9"
_JPEG_PADDINGS = (b"\x00" * 16, b"\x6d" * 16)
"""Two different runs of bytes, each longer than libjpeg reads ahead."""
_MAX_JPEG_SCANS = 100
"""A progressive JPEG has about ten scans. Each takes a pass over the whole image, however few bytes it has."""
_MAX_HEADER_READS = 20_000
_MAX_PIXEL_READS = 400_000
"""The most calls of `read` while pixels are decoded. `_LimitedReader` says why these calls are limited."""
_MAX_TIFF_FRAMES = 32
_TIFF_PREVIEW_OR_MASK = 0b101
"""The bits of a TIFF's NewSubfileType that mark a reduced copy or a transparency mask."""
_BMP_RUN_LENGTH_CODINGS = (1, 2)
_TRANSPOSE_BY_EXIF_ORIENTATION = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
_DAMAGED_MESSAGE = "the image file is damaged or incomplete; save it again and resend it"


class DecodedImage(NamedTuple):
    """The pixels of an image file, and the background and brightness range (tone mapping) chosen for them."""

    pixels: Pixels
    tone_mapping: ToneMapping


class _LimitedReader(io.BytesIO):
    """A file that fails after a number of reads.

    Pillow walks through chunks and padding in Python, so millions of tiny chunks would keep it busy for a long time.
    """

    reads_left = _MAX_HEADER_READS

    def read(self, size: int | None = -1, /) -> bytes:
        self.reads_left -= 1
        if self.reads_left < 0:
            raise ImageError(_DAMAGED_MESSAGE)
        return super().read(size)


def decode_image(file: ImageFile, max_pixels: int = MAX_DECODED_PIXELS) -> Pixels:
    """Return the pixels of an image file as a viewer shows them. Raises ImageError.

    The image is rotated as its EXIF data says, and laid over a contrasting background where it is transparent. An
    animation gives its first frame. An image of more than `max_pixels` is scaled down by a whole factor.
    """
    return decode_with_tone_mapping(file, max_pixels).pixels


def decode_with_tone_mapping(file: ImageFile, max_pixels: int = MAX_DECODED_PIXELS) -> DecodedImage:
    check_file(file)
    try:
        with warnings.catch_warnings():
            # Pillow warns of odd metadata, and of sizes that are refused here anyway.
            warnings.simplefilter("ignore")
            return _decode(bytes(file), max_pixels)
    except ImageError:
        raise
    except Image.DecompressionBombError:
        raise ImageError(f"the image is too large: it may have {_describe_limits(MAX_FILE_PIXELS)}") from None
    except MemoryError:
        raise ImageError("the server has too little memory to decode this image; scale it down") from None
    except Exception as error:  # a damaged file makes Pillow raise errors of many types
        raise ImageError(_DAMAGED_MESSAGE) from error


def check_file(file: ImageFile) -> str:
    """Return the media type of `file` without decoding it. Raises ImageError for too many bytes or another format."""
    if len(file) > MAX_FILE_BYTES:
        limit_mib = MAX_FILE_BYTES // 2**20
        raise ImageError(f"the image file is larger than {limit_mib} MiB; scale it down, or save it as JPEG")
    media_type = detect_media_type(file)
    if media_type is None:
        raise ImageError(f"the data is not a {FORMAT_NAMES} image; convert it to one of these")
    return media_type


def to_upright_rgb(image: Image.Image, max_pixels: int = MAX_DECODED_PIXELS) -> Image.Image:
    """Convert, scale and rotate an open image as `decode_image` does. It is copied only if it must change."""
    image.load()  # Pillow rotates a TIFF while it loads it, and only then removes the orientation tag
    return _convert(image, choose_tone_mapping(image), max_pixels)


def _convert(image: Image.Image, tone_mapping: ToneMapping, max_pixels: int) -> Image.Image:
    rgb = reduce_to_rgb(image, tone_mapping, _reduction_factor(image, max_pixels))
    transposition = _upright_transposition(image)
    return rgb if transposition is None else rgb.transpose(transposition)


def _decode(file: bytes, max_pixels: int) -> DecodedImage:
    _check_before_opening(file)
    try:
        return _decode_intact(file, max_pixels)
    except OSError:
        if detect_media_type(file) != "image/jpeg":
            raise
    return _decode_unterminated_jpeg(file, max_pixels)


def _open_jpeg(reader: _LimitedReader) -> Image.Image:
    """Read a JPEG's header under our limit on pixels.

    Pillow's own limit is lower, and can only be changed for the whole process. That may be a user's program, so the
    limit is raised only for this moment.
    """
    with _pillow_limit_lock:
        limit_pixels = Image.MAX_IMAGE_PIXELS
        if limit_pixels is not None:
            Image.MAX_IMAGE_PIXELS = max(limit_pixels, MAX_JPEG_PIXELS)
        try:
            return JpegImagePlugin.JpegImageFile(reader)
        except Image.DecompressionBombError:
            raise ImageError(f"the image is too large: it may have {_describe_limits(MAX_JPEG_PIXELS)}") from None
        finally:
            Image.MAX_IMAGE_PIXELS = limit_pixels


def _decode_intact(file: bytes, max_pixels: int) -> DecodedImage:
    reader = _LimitedReader(file)
    is_jpeg = detect_media_type(file) == "image/jpeg"
    with _open_jpeg(reader) if is_jpeg else Image.open(reader, formats=PILLOW_FORMATS) as image:
        _check_size(*image.size, _max_file_pixels(image))
        if image.format == "TIFF":
            _check_single_page(file)
        if (factor := _reduction_factor(image, max_pixels)) > 1:
            # A JPEG can be decoded at a half, a quarter or an eighth of its size. Other formats ignore this.
            image.draft(None, (max(image.width // factor, 1), max(image.height // factor, 1)))
        reader.reads_left = _MAX_PIXEL_READS
        image.load()
        tone_mapping = choose_tone_mapping(image)
        return DecodedImage(np.asarray(_convert(image, tone_mapping, max_pixels)), tone_mapping)


def _decode_unterminated_jpeg(file: bytes, max_pixels: int) -> DecodedImage:
    """Decode a JPEG that has all its pixels but no end marker, such as a phone's panorama with a video appended.

    libjpeg makes up missing pixels without an error. So the scans are decoded twice, with different padding after
    them. They are complete if the padding has no effect.
    """
    reader = _LimitedReader(file)
    is_progressive = "progressive" in _open_jpeg(reader).info
    trailer = _JPEG_TRAILER.search(file, reader.tell())
    assert trailer is not None
    scans = file[: trailer.start()]
    if is_progressive and not _ends_with_finest_scan(scans):
        raise ImageError(_DAMAGED_MESSAGE)
    # Only a progressive JPEG needs the marker. Without it, a baseline JPEG fails if cut at a restart marker.
    end_marker = _JPEG_END if is_progressive else b""
    decodings = [_decode_intact(scans + padding + end_marker, max_pixels) for padding in _JPEG_PADDINGS]
    if not np.array_equal(decodings[0].pixels, decodings[1].pixels):
        raise ImageError(_DAMAGED_MESSAGE)
    return decodings[0]


def _ends_with_finest_scan(jpeg: bytes) -> bool:
    """Return whether the last scan of a progressive JPEG has the lowest bit of the highest frequency."""
    *_, scan = _JPEG_SCAN.finditer(jpeg)
    header_end = scan.start() + 2 + int.from_bytes(scan[0][2:4])
    last_coefficient, bit_positions = jpeg[header_end - 2 : header_end]
    return last_coefficient == 63 and bit_positions & 0x0F == 0


def _check_single_page(tiff: bytes) -> None:
    """Refuse a TIFF of which the first frame is not the whole content."""
    with Image.open(_LimitedReader(tiff), formats=["TIFF"]) as image:
        for index, frame in enumerate(islice(ImageSequence.Iterator(image), _MAX_TIFF_FRAMES)):
            is_page = not frame.getexif().get(ExifTags.Base.NewSubfileType, 0) & _TIFF_PREVIEW_OR_MASK
            if index == 0 and not is_page:
                raise ImageError("the TIFF begins with a preview, as a camera's raw file does; export it as JPEG")
            if index > 0 and is_page:
                raise ImageError("the TIFF has several pages; send each page as an image of its own")


def _check_before_opening(file: bytes) -> None:
    if file.startswith(b"\x89PNG"):
        # Pillow may allocate the canvas of an animated PNG while it opens the file.
        for header in _PNG_SIZE.finditer(file):
            _check_size(int.from_bytes(header[1]), int.from_bytes(header[2]))
    elif file.startswith(b"\xff\xd8") and sum(1 for _ in _JPEG_SCAN.finditer(file)) > _MAX_JPEG_SCANS:
        raise ImageError(f"the JPEG has more than {_MAX_JPEG_SCANS} scans; save it again and resend it")


def _max_file_pixels(image: Image.Image) -> int:
    # libjpeg keeps all coefficients of a progressive file. With four channels, they would exceed the limit on memory.
    if image.format == "JPEG" and image.mode != "CMYK":
        return MAX_JPEG_PIXELS
    # Pillow expands these runs in Python, which is slow however small the file is.
    if image.format == "BMP" and image.info["compression"] in _BMP_RUN_LENGTH_CODINGS:
        return MAX_DECODED_PIXELS
    return MAX_FILE_PIXELS


def _check_size(width: int, height: int, max_pixels: int = MAX_FILE_PIXELS) -> None:
    if width * height > max_pixels or max(width, height) > MAX_FILE_SIDE_PIXELS:
        raise ImageError(f"the image has {width} x {height} pixels, and may have {_describe_limits(max_pixels)}")


def _describe_limits(max_pixels: int) -> str:
    return f"at most {max_pixels:,} pixels, and {MAX_FILE_SIDE_PIXELS:,} on a side; scale it down"


def _reduction_factor(image: Image.Image, max_pixels: int) -> int:
    """Return the smallest whole factor by which both sides must shrink for at most `max_pixels` to remain."""
    factor = 1
    while math.ceil(image.width / factor) * math.ceil(image.height / factor) > max_pixels:
        factor += 1
    return factor


def _upright_transposition(image: Image.Image) -> Image.Transpose | None:
    try:
        return _TRANSPOSE_BY_EXIF_ORIENTATION.get(image.getexif().get(ExifTags.Base.Orientation, 1))
    except Exception:  # viewers show an image whose EXIF data is damaged
        return None
