"""Image files as people have them become the pixels that a viewer shows, and bad files a clear error."""

import struct
import zlib

import numpy as np
import pytest
from PIL import ExifTags, Image, ImageFile, ImageOps

from dspark.images.decoding import MAX_FILE_BYTES, decode_image
from dspark.images.interface import ImageError
from tests.image_files import plain_file, saved

RED = (255, 0, 0)
WHITE = (255, 255, 255)
FORMATS = ["PNG", "JPEG", "WEBP", "GIF"]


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
@pytest.mark.parametrize("file_format", ["PNG", "JPEG", "WEBP"])
def test_exif_orientation_is_applied(tmp_path, file_format, orientation):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = orientation
    path = tmp_path / "photo"
    path.write_bytes(saved(Image.fromarray(noise(24, 8)), file_format, exif=exif))
    with Image.open(path) as stored:
        np.testing.assert_array_equal(decode_image(path.read_bytes()), ImageOps.exif_transpose(stored))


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


def test_a_48_megapixel_photo_is_never_decoded_at_its_full_size(monkeypatch):
    photo = saved(Image.new("L", (8064, 6048), 90), "JPEG")
    allocated_sizes = []
    allocate = ImageFile.ImageFile.load_prepare

    def record(image):
        allocated_sizes.append(image.size)
        allocate(image)

    monkeypatch.setattr(ImageFile.ImageFile, "load_prepare", record)
    assert decode_image(photo).shape == (3024, 4032, 3)
    assert allocated_sizes == [(4032, 3024)]


def test_scaling_in_bands_equals_scaling_the_whole():
    opaque = Image.fromarray(noise(31, 1601))
    decoded = decode_image(saved(opaque.convert("RGBA")), max_pixels=6000)
    np.testing.assert_array_equal(decoded, opaque.reduce(3))


@pytest.mark.parametrize("file_format", FORMATS)
def test_a_truncated_file_is_refused(file_format):
    file = saved(Image.fromarray(noise(64, 64)), file_format)
    for length in (14, len(file) // 2):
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
        (lambda: b"", "not a PNG, JPEG, WebP or GIF"),
        (lambda: b"<svg xmlns='http://www.w3.org/2000/svg'/>", "not a PNG, JPEG, WebP or GIF"),
        (lambda: plain_file(file_format="TIFF"), "not a PNG, JPEG, WebP or GIF"),
        (lambda: plain_file().ljust(MAX_FILE_BYTES + 1), "larger than 32 MiB"),
        (lambda: png(8193, 8192), "8193 x 8192 pixels"),
        (lambda: png(1, 40_000), "32,768 on a side"),
        (lambda: gif_of_size(10_000, 10_000), "10000 x 10000 pixels"),
        (lambda: gif_of_size(60_000, 60_000), "at most 67,108,864 pixels"),
        (lambda: png(1, 1, b"\0abc", chunks=png_chunk(b"juNk", b"") * 20_000), "damaged"),
        (jpeg_with_repeated_scans, "more than 100 scans"),
    ],
)
def test_a_file_past_a_limit_is_refused_before_it_is_decoded(monkeypatch, make_file, message):
    file = make_file()
    monkeypatch.setattr(ImageFile.ImageFile, "load", lambda image: pytest.fail("pixels were decoded"))
    with pytest.raises(ImageError, match=message):
        decode_image(file)
