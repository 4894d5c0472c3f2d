"""The image files of a run, one in each format that the server reads.

A *stamp* changes a file and none of its pixels. The server must then decode and encode it as a new image, while the
right answer stays known.
"""

import base64
import io
from functools import cache
from random import Random

_FORMATS_AND_SIZES = (("PNG", (640, 480)), ("JPEG", (800, 300)), ("WEBP", (300, 500)), ("GIF", (256, 256)))
COUNT = len(_FORMATS_AND_SIZES)


def data_url(number: int, stamp: str = "") -> str:
    """Return an image as a data URL. Its `stamp` follows the end of the image, where decoders ignore it."""
    file_format, _ = _FORMATS_AND_SIZES[number]
    return f"data:image/{file_format.lower()};base64,{base64.b64encode(_draw(number) + stamp.encode()).decode()}"


@cache
def _draw(number: int) -> bytes:
    """Return a file with a few large blocks of colour, which still differ after the encoder has scaled them down."""
    from PIL import Image

    file_format, size = _FORMATS_AND_SIZES[number]
    blocks = Image.frombytes("RGB", (4, 4), Random(number).randbytes(4 * 4 * 3))
    file = io.BytesIO()
    blocks.resize(size, Image.Resampling.NEAREST).save(file, file_format)
    return file.getvalue()
