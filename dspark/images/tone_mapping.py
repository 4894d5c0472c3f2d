"""Converts an image of any of Pillow's modes to 8-bit RGB, so that what it shows stays visible.

Two things are not in an image's file, and are chosen from its pixels: the background behind transparent areas, and the
range that greyscale values of more than 8 bits use. All work is done in bands of rows, which avoids full-size copies.
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from PIL import Image, ImageChops, TiffImagePlugin

_BAND_ROWS = 256
_USUAL_WHITE_LEVELS = (1, 2**8 - 1, 2**10 - 1, 2**12 - 1, 2**16 - 1)
"""The values that commonly mean white: in floats from 0 to 1, and in integers of 8, 10, 12 and 16 bits."""
_MIN_USED_SHARE_OF_RANGE = 1 / 16
"""A usual white level applies only if the brightest pixel reaches this fraction of it."""
_MIN_CONTRAST = 48
"""The difference in luma, of 255, below which a pixel counts as hidden by the background."""
_MAX_HIDDEN_SHARE = 0.05
"""The fraction of an image's outline or content that a background may hide."""
_TIFF_WHITE_IS_ZERO = 0


@dataclass(frozen=True, slots=True)
class ToneMapping:
    """The colour behind transparent pixels, and the values of a high-bit-depth image that become black and white."""

    background: str = "white"
    black_level: float = 0
    white_level: float = 2**16 - 1


def choose_tone_mapping(image: Image.Image) -> ToneMapping:
    """Return the tone mapping that keeps the content of `image` visible."""
    levels = _choose_levels(image) if _has_high_bit_depth(image) else ()
    on_white = ToneMapping("white", *levels)
    if not image.has_transparency_data:
        return on_white
    return ToneMapping(_choose_background(image, on_white), *levels)


def reduce_to_rgb(image: Image.Image, mapping: ToneMapping, factor: int) -> Image.Image:
    """Convert `image` to RGB and shrink it by `factor`. An image that needs neither is not copied."""
    if image.mode == "RGB" and not image.has_transparency_data:
        return image.reduce(factor) if factor > 1 else image
    reduced = Image.new("RGB", (math.ceil(image.width / factor), math.ceil(image.height / factor)))
    for index, band in enumerate(_cut_into_bands(image, _BAND_ROWS * factor)):
        reduced.paste(_convert_to_rgb(band, mapping).reduce(factor), (0, index * _BAND_ROWS))
    return reduced


def _cut_into_bands(image: Image.Image, rows: int = _BAND_ROWS) -> Iterator[Image.Image]:
    for top_row in range(0, image.height, rows):
        yield image.crop((0, top_row, image.width, min(top_row + rows, image.height)))


def _has_high_bit_depth(image: Image.Image) -> bool:
    return image.mode.startswith(("I", "F"))


def _choose_levels(image: Image.Image) -> tuple[float, float]:
    """Return the values for black and white: a usual range that fits the image, or else its own extremes."""
    black_level, white_level = _find_extremes(image)
    for usual_level in _USUAL_WHITE_LEVELS:
        if black_level >= 0 and usual_level * _MIN_USED_SHARE_OF_RANGE <= white_level <= usual_level:
            black_level = 0
            white_level = usual_level
            break
    # Pillow inverts such a TIFF itself only if it has at most 8 bits.
    tags = getattr(image, "tag_v2", {})
    if tags.get(TiffImagePlugin.PHOTOMETRIC_INTERPRETATION) == _TIFF_WHITE_IS_ZERO:
        return white_level, black_level
    return black_level, white_level


def _find_extremes(image: Image.Image) -> tuple[float, float]:
    extremes = []
    for band in _cut_into_bands(image):
        values = np.asarray(band)
        finite_values = values[np.isfinite(values)]
        if finite_values.size:
            extremes += [float(finite_values.min()), float(finite_values.max())]
    return min(extremes, default=0), max(extremes, default=0)


def _choose_background(image: Image.Image, mapping: ToneMapping) -> str:
    """Return white, unless that would hide outlines. Then return black, or grey if the image has dark content too.

    Outlines decide, and not areas, because thin white letters may stand beside a large coloured logo.
    """
    outline_histogram = np.zeros(256, np.int64)
    content_histogram = np.zeros(256, np.int64)
    for band in _cut_into_bands(image):
        luma, alpha = _convert_to_8_bits(band, mapping).convert("RGBA").convert("LA").split()
        # The outline is where a pixel is more opaque than a diagonal neighbour.
        neighbour_alpha = ImageChops.darker(ImageChops.offset(alpha, 1), ImageChops.offset(alpha, -1))
        outline_histogram += luma.histogram(mask=ImageChops.subtract(alpha, neighbour_alpha))
        content_histogram += luma.histogram(mask=alpha)
    if outline_histogram[-_MIN_CONTRAST:].sum() <= _MAX_HIDDEN_SHARE * outline_histogram.sum():
        return "white"
    for histogram in (outline_histogram, content_histogram):
        if histogram[:_MIN_CONTRAST].sum() > _MAX_HIDDEN_SHARE * histogram.sum():
            return "grey"
    return "black"


def _convert_to_rgb(image: Image.Image, mapping: ToneMapping) -> Image.Image:
    image = _convert_to_8_bits(image, mapping)
    if not image.has_transparency_data:
        return image.convert("RGB")
    rgba = image.convert("RGBA")
    background = Image.new("RGB", image.size, mapping.background)
    background.paste(rgba, mask=rgba)
    return background


def _convert_to_8_bits(image: Image.Image, mapping: ToneMapping) -> Image.Image:
    """Return `image` in a mode that Pillow converts to RGB correctly. It would clip high bit depths at 255."""
    if image.mode == "La":
        return image.convert("LA")
    if not _has_high_bit_depth(image):
        return image
    values = np.asarray(image).astype(np.float64)
    value_range = (mapping.white_level - mapping.black_level) or 1
    scaled = (values - mapping.black_level) * 256 / value_range
    grey = Image.fromarray(np.nan_to_num(scaled).clip(0, 255).astype(np.uint8))
    if image.has_transparency_data:
        grey.putalpha(Image.fromarray(values != image.info["transparency"]))
    return grey
