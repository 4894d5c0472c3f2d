"""Small image files of every format and mode, and damage that knows their structure."""

import re
import struct
import zlib
from functools import cache

import numpy as np
from PIL import ExifTags, Image

from tests.lab.input_fuzzing.mutations import damage_bytes
from tests.support.image_files import saved

_SIDES = (0, 1, 2, 3, 17, 201, 4097, 8193, 32768, 32769, 65535)
_SCALED_DOWN_SIDES = (4097, 4099, 5000)
"""An image with two such sides is taken and scaled down. Few pairs of `_SIDES` are."""
_CHUNK_TYPES = (b"PLTE", b"tRNS", b"eXIf", b"iCCP", b"zTXt", b"iTXt", b"acTL", b"fcTL", b"fdAT", b"IHDR", b"IDAT")


@cache
def whole_files():
    """Return valid files, which between them reach every path of `dspark.images.decoding`."""
    noise = Image.fromarray(np.random.default_rng(0).integers(0, 256, (16, 24, 4), dtype=np.uint8))
    rgb = noise.convert("RGB")
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    animated = {"save_all": True, "append_images": [rgb.rotate(90)]}
    grey16 = Image.fromarray(np.asarray(noise)[..., 0].astype(np.uint16) * 257)
    return (
        *(saved(noise.convert(mode)) for mode in ("1", "L", "LA", "RGB", "RGBA")),
        saved(grey16, transparency=257),
        saved(rgb.quantize(), transparency=3),
        saved(rgb, exif=exif, icc_profile=b"profile"),
        *(saved(rgb.convert(mode), "JPEG") for mode in ("L", "RGB", "CMYK")),
        saved(rgb, "JPEG", progressive=True, exif=exif),
        saved(noise, "WEBP", exif=exif),
        saved(noise, "WEBP", lossless=True),
        saved(rgb, "WEBP"),
        saved(rgb.quantize(), "GIF", transparency=3, interlace=True),
        saved(noise, "AVIF", exif=exif),
        *(saved(rgb.convert(mode), "BMP") for mode in ("1", "P", "RGB")),
        *(saved(noise.convert(mode), "TIFF", exif=exif) for mode in ("RGBA", "I", "F")),
        *(saved(rgb, "TIFF", compression=compression) for compression in ("tiff_lzw", "jpeg")),
        *(saved(rgb, file_format, **animated) for file_format in ("PNG", "WEBP", "GIF", "MPO")),
    )


def damage_file(random, file):
    """Return `file` with one change."""
    kind = random.random()
    if kind < 0.2:
        return _claim_size(random, file)
    if kind < 0.7 and file.startswith(b"\x89PNG"):
        return _damage_chunk(random, file)
    if kind < 0.5:  # the headers decide most
        return damage_bytes(random, file[:200]) + file[200:]
    return damage_bytes(random, file)


def _claim_size(random, file):
    """Return `file` with another width and height in its header."""
    sides = _SCALED_DOWN_SIDES if random.random() < 0.15 else _SIDES
    width = random.choice(sides)
    height = random.choice(sides)
    if file.startswith(b"\x89PNG"):
        return file[:8] + _chunk(b"IHDR", struct.pack(">II", width, height) + file[24:29]) + file[33:]
    if file.startswith(b"GIF"):
        return file[:6] + struct.pack("<HH", width, height) + file[10:]
    if file[12:16] == b"VP8X":
        return file[:24] + width.to_bytes(3, "little") + height.to_bytes(3, "little") + file[30:]
    frame = re.search(rb"\xff[\xc0\xc2]...|\x9d\x01\x2a", file, re.DOTALL)  # of a JPEG, or of a lossy WebP
    start = frame.end() if frame else 21
    return file[:start] + struct.pack(">HH", height, width) + file[start + 4 :]


def _damage_chunk(random, file):
    """Change one chunk of a PNG. Its checksum stays right, so that the damage reaches the decoder."""
    chunks = []
    start = 8
    while start + 12 <= len(file):
        end = start + 8 + int.from_bytes(file[start : start + 4])
        chunks.append((file[start + 4 : start + 8], file[start + 8 : end]))
        start = end + 4
    if not chunks:
        return file
    index = random.randrange(len(chunks))
    kind, data = chunks[index]
    new_kind = random.choice(_CHUNK_TYPES)
    chunks[index : index + 1] = random.choice(
        (
            [(kind, damage_bytes(random, data))],
            [(kind, damage_bytes(random, data))],
            [(kind, data)] * random.choice((0, 2, 1000)),
            [(kind, data), (new_kind, random.randbytes(random.choice((0, 1, 2, 6, 8, 26, 300))))],
            [(kind, data), (new_kind, b"key\0\0" + _deflated_zeros())],
        )
    )
    return file[:8] + b"".join(_chunk(*chunk) for chunk in chunks[:2000])


@cache
def _deflated_zeros():
    return zlib.compress(bytes(4 << 20))


def _chunk(kind, data):
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
