"""Recognises the image formats that dspark reads by a file's first bytes. This needs no Pillow."""

import re

FORMAT_NAMES = "PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"
PILLOW_FORMATS = ("PNG", "JPEG", "WEBP", "GIF", "AVIF", "BMP", "TIFF")
MAX_FILE_BYTES = 64 * 2**20

BASE64_SIGNATURE = r"iVBORw0KGgo|\\?/9j\\?/|UklGR|R0lGOD|AAAA.GZ0eXB|Qk[0-3]|SUk[qr]A|TU0AK"
"""A pattern for how these files begin in base64, in the same order. JSON writers may escape the slashes."""

_SIGNATURES = {
    "image/png": rb"\x89PNG",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/webp": rb"RIFF....WEBP",
    "image/gif": rb"GIF8[79]a",
    "image/avif": rb"....ftyp(?:....){0,12}avi[fs]",  # HEIC has the same container, with other brands
    "image/bmp": rb"BM.{13}\x00\x00\x00",
    "image/tiff": rb"II[*+]\x00|MM\x00[*+]",
}


def detect_media_type(file: bytes | memoryview) -> str | None:
    """Return the media type of an image file, or None if dspark does not read its format."""
    for media_type, signature in _SIGNATURES.items():
        if re.match(signature, file, re.DOTALL):
            return media_type
    return None
