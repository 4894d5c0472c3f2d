"""Draws small image files for tests."""

import base64
import io

from PIL import Image


def saved(image, file_format="PNG", **options):
    file = io.BytesIO()
    image.save(file, file_format, **options)
    return file.getvalue()


def plain_file(colour="red", size=(32, 16), file_format="PNG"):
    return saved(Image.new("RGB", size, colour), file_format)


def as_base64(file):
    return base64.b64encode(file).decode()


def data_url(file, media_type="image/png"):
    return f"data:{media_type};base64,{as_base64(file)}"
