"""Image files as people have them become the pixels that a viewer shows, and bad files a clear error."""

import struct
import zlib

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageDraw, ImageFile, ImageOps

from dspark.images.decoding import decode_image, to_upright_rgb
from dspark.images.formats import MAX_FILE_BYTES
from dspark.images.interface import ImageError
from tests.support.image_files import plain_file, saved

RED = (255, 0, 0)
WHITE = (255, 255, 255)
FORMATS = ["PNG", "JPEG", "WEBP", "GIF", "AVIF", "BMP", "TIFF"]


def noise(width, height, channels=3):
    return np.random.default_rng(0).integers(0, 256, (height, width, channels), dtype=np.uint8)


def png_chunk(kind, data):
    return struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))


def png(width, height, rows=b"", bits=8, chunks=b""):
    header = png_chunk(b"IHDR", struct.pack(">IIBBBBB", width, height, bits, 2, 0, 0, 0))
    return b"\x89PNG\r\n\x1a\n" + header + chunks + png_chunk(b"IDAT", zlib.compress(rows)) + png_chunk(b"IEND", b"")


def test_an_ordinary_image_keeps_every_value():
    pixels = noise(67, 41)
    decoded = decode_image(saved(Image.fromarray(pixels)))
    assert decoded.flags.c_contiguous
    np.testing.assert_array_equal(decoded, pixels, strict=True)


@pytest.mark.parametrize("file_format", FORMATS)
def test_each_format_is_decoded(file_format):
    decoded = decode_image(plain_file(RED, (32, 16), file_format))
    assert decoded.shape == (16, 32, 3)
    assert decoded[8, 8].tolist() == pytest.approx(RED, abs=6)


@pytest.mark.parametrize("file_format", ["PNG", "WEBP", "GIF"])
def test_an_animation_gives_its_first_frame(file_format):
    first, second = (Image.new("RGB", (8, 8), colour) for colour in ("red", "blue"))
    decoded = decode_image(saved(first, file_format, save_all=True, append_images=[second]))
    assert decoded[4, 4].tolist() == pytest.approx(RED, abs=6)


@pytest.mark.parametrize("orientation", range(1, 9))
@pytest.mark.parametrize("file_format", ["PNG", "JPEG", "WEBP", "AVIF", "TIFF"])
def test_exif_orientation_is_applied(tmp_path, file_format, orientation):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    path = tmp_path / "photo"
    path.write_bytes(saved(Image.fromarray(noise(24, 8)), file_format, exif=exif))
    with Image.open(path) as stored:
        np.testing.assert_array_equal(decode_image(path.read_bytes()), ImageOps.exif_transpose(stored))
    with Image.open(path) as unloaded:
        np.testing.assert_array_equal(to_upright_rgb(unloaded), decode_image(path.read_bytes()))


def test_damaged_exif_data_is_ignored():
    assert decode_image(saved(Image.new("RGB", (8, 4)), exif=b"Exif\0\0nonsense")).shape == (4, 8, 3)


@pytest.mark.parametrize(
    ("mode", "colour", "file_format", "options", "expected"),
    [
        ("RGBA", (0, 0, 0, 0), "PNG", {}, WHITE),
        ("RGBA", (255, 0, 0, 128), "PNG", {}, (255, 127, 127)),
        ("RGBA", (0, 0, 0, 0), "WEBP", {}, WHITE),
        ("LA", (0, 0), "PNG", {}, WHITE),
        ("RGB", (1, 2, 3), "PNG", {"transparency": (1, 2, 3)}, WHITE),
        ("P", RED, "PNG", {}, RED),
        ("P", RED, "GIF", {"transparency": 0}, WHITE),
        ("1", 1, "PNG", {}, WHITE),
        ("L", 90, "JPEG", {}, (90, 90, 90)),
        ("CMYK", (0, 255, 255, 0), "JPEG", {}, RED),
        ("I;16", 0x4000, "PNG", {}, (64, 64, 64)),
        ("I;16", 0x4000, "PNG", {"transparency": 0x4000}, WHITE),
    ],
)
def test_every_mode_becomes_rgb_over_white(mode, colour, file_format, options, expected):
    decoded = decode_image(saved(Image.new(mode, (8, 300), colour), file_format, **options))
    assert decoded.shape == (300, 8, 3)
    assert decoded[0, 0].tolist() == decoded[-1, -1].tolist() == pytest.approx(expected, abs=2)


def test_16_bits_of_colour_are_scaled():
    assert tuple(decode_image(png(1, 1, b"\0\xff\xff\x40\x00\x00\x00", bits=16))[0, 0]) == (255, 64, 0)


def label(*inks):
    image = Image.new("RGBA", (96, 32 * len(inks)))
    for line, ink in enumerate(inks):
        ImageDraw.Draw(image).text((4, 4 + 32 * line), "GATE 12", fill=ink, font_size=20)
    return image


@pytest.mark.parametrize("file_format", ["PNG", "WEBP", "GIF", "TIFF"])
@pytest.mark.parametrize(
    ("inks", "background"), [(["black"], 255), (["red"], 255), (["white"], 0), (["white", "black"], 128)]
)
def test_the_background_hides_no_letters(file_format, inks, background):
    assert decode_image(saved(label(*inks), file_format))[0, 0].tolist() == [background] * 3


def test_small_white_letters_stay_visible_beside_a_large_logo():
    image = Image.new("RGBA", (400, 300))
    image.paste("red", (100, 10, 390, 290))
    image.paste(label("white"))
    assert np.ptp(decode_image(saved(image))[:32, :96]) == 255


@pytest.mark.parametrize(
    ("dtype", "darkest", "lightest"),
    [
        *(("int32", 0, lightest) for lightest in (255, 65535, 2**30)),
        *(("float32", 0, lightest) for lightest in (0.001, 1, 1.5, 255)),
        ("int32", -1000, 3000),
        ("uint16", 0, 4095),
        (">u2", 0, 65535),
    ],
)
def test_a_high_bit_depth_keeps_its_shades(dtype, darkest, lightest):
    gradient = Image.fromarray(np.linspace([darkest], [lightest], 600).astype(dtype))
    for pixels in (np.asarray(to_upright_rgb(gradient)), decode_image(saved(gradient, "TIFF"))):
        np.testing.assert_allclose(pixels[:, 0, 0], np.linspace(0, 255, 600), atol=1.5)


def test_values_that_are_not_finite_spoil_no_others():
    image = Image.fromarray(np.array([[np.nan, np.inf, 0.5]], np.float32))
    assert np.asarray(to_upright_rgb(image))[0, :, 0].tolist() == [0, 255, 128]


@pytest.mark.parametrize("mode", Image.MODES)
def test_every_mode_of_a_pil_image_is_converted(mode):
    assert to_upright_rgb(Image.new(mode, (4, 4))).mode == "RGB"


@pytest.mark.parametrize("options", [{}, {"progressive": True}, {"restart_marker_rows": 1}])
@pytest.mark.parametrize("trailer", [b"", b"\0\0\0\x18ftypmp42\xff\x17 video"])
def test_a_jpeg_needs_all_its_pixels_but_no_end_marker(options, trailer):
    file = saved(Image.fromarray(noise(64, 48)), "JPEG", **options)
    np.testing.assert_array_equal(decode_image(file[:-2] + trailer), decode_image(file))
    with pytest.raises(ImageError, match="damaged or incomplete"):
        decode_image(file[: len(file) // 2] + trailer)
    for length in range(20, len(file) - 20, 97):
        with pytest.raises(ImageError, match="damaged or incomplete"):
            decode_image(file[:length])


def grey_jpeg(width, height):
    """Return a large JPEG without drawing it. With optimised tables, each block of mid-grey is two zero bits."""
    file = saved(Image.new("L", (8, 8), 128), "JPEG", optimize=True)
    size_offset = file.index(b"\xff\xc0") + 5
    headers = file[:size_offset] + struct.pack(">HH", height, width) + file[size_offset + 4 : -3]
    return headers + bytes(width * height // 256) + file[-2:]


@pytest.mark.parametrize("size", [(8160, 6120), (16320, 12240)], ids=["50 megapixels", "200 megapixels"])
def test_a_large_photo_is_never_decoded_at_its_full_size(monkeypatch, size):
    photo = grey_jpeg(*size)
    allocated_sizes = []
    allocate = ImageFile.ImageFile.load_prepare

    def record(image):
        allocated_sizes.append(image.size)
        allocate(image)

    monkeypatch.setattr(ImageFile.ImageFile, "load_prepare", record)
    pillows_limit = Image.MAX_IMAGE_PIXELS
    assert decode_image(photo).shape == (3060, 4080, 3)
    assert pillows_limit == Image.MAX_IMAGE_PIXELS
    assert allocated_sizes == [(4080, 3060)]


def test_scaling_in_bands_equals_scaling_the_whole():
    opaque = Image.fromarray(noise(31, 1601))
    decoded = decode_image(saved(opaque.convert("RGBA")), max_pixels=6000)
    np.testing.assert_array_equal(decoded, opaque.reduce(3))


@pytest.mark.parametrize("file_format", FORMATS)
def test_a_truncated_file_is_refused(file_format):
    file = saved(Image.fromarray(noise(64, 64)), file_format)
    for length in (20, len(file) // 2):
        with pytest.raises(ImageError, match="damaged or incomplete"):
            decode_image(file[:length])


@pytest.mark.parametrize("file_format", FORMATS)
def test_changed_bytes_give_pixels_or_an_image_error(file_format):
    original = saved(Image.fromarray(noise(16, 16)), file_format)
    random = np.random.default_rng(1)
    outcomes = set()
    for _ in range(100):
        file = bytearray(original)
        file[random.integers(len(file))] = random.integers(256)
        try:
            outcomes.add(decode_image(bytes(file)).shape[2])
        except ImageError:
            outcomes.add("refused")
    assert outcomes <= {3, "refused"}
    assert "refused" in outcomes


def jpeg_with_repeated_scans():
    file = saved(Image.new("L", (8, 8)), "JPEG", progressive=True)
    return file[:-2] + file[file.rindex(b"\xff\xda") : -2] * 100 + file[-2:]


def gif_of_size(width, height):
    file = plain_file(file_format="GIF")
    return file[:6] + struct.pack("<HH", width, height) + file[10:]


@pytest.mark.parametrize(
    ("make_file", "message"),
    [
        (lambda: b"", "not a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"),
        (lambda: b"<svg xmlns='http://www.w3.org/2000/svg'/>", "not a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"),
        (lambda: b"\0\0\0\x18ftypheic\0\0\0\0mif1heic", "not a PNG, JPEG, WebP, GIF, AVIF, BMP or TIFF"),
        (lambda: plain_file().ljust(MAX_FILE_BYTES + 1), "larger than 64 MiB"),
        (lambda: png(8193, 8192), "8193 x 8192 pixels"),
        (lambda: png(1, 40_000), "32,768 on a side"),
        (lambda: gif_of_size(10_000, 10_000), "10000 x 10000 pixels"),
        (lambda: gif_of_size(60_000, 60_000), "at most 67,108,864 pixels"),
        (lambda: png(1, 1, b"\0abc", chunks=png_chunk(b"juNk", b"") * 20_000), "damaged"),
        (lambda: grey_jpeg(16384, 12296), "at most 201,326,592 pixels"),
        (lambda: grey_jpeg(24000, 24000), "at most 201,326,592 pixels"),
        (lambda: saved(label("red"), "TIFF", save_all=True, append_images=[label("blue")]), "several pages"),
        (lambda: saved(label("red"), "TIFF", tiffinfo={ExifTags.Base.NewSubfileType: 1}), "begins with a preview"),
        (jpeg_with_repeated_scans, "more than 100 scans"),
    ],
)
def test_a_file_past_a_limit_is_refused_before_it_is_decoded(monkeypatch, make_file, message):
    file = make_file()
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda image: pytest.fail("pixels were decoded"))
    with pytest.raises(ImageError, match=message):
        decode_image(file)
