"""The images that a script gives to `LLM.chat` reach the server's reader of image parts unchanged."""

import base64
import io

import numpy as np
import pytest
from PIL import ExifTags, Image

from dspark.images import decoding
from dspark.images.decoding import decode_image
from dspark.images.interface import ImageError
from dspark.offline.images import inline_images
from dspark_spark.chat.conversation import chat_conversation
from dspark_spark.requests.schema import ChatRequest
from tests.support.image_files import data_url, saved

PIXELS = np.random.default_rng(0).integers(0, 256, (32, 64, 3), dtype=np.uint8)
IMAGE = Image.fromarray(PIXELS)


def received_file(part):
    messages = [{"role": "user", "content": [part, {"type": "text", "text": "What?"}]}]
    inlined = inline_images(messages)
    assert messages[0]["content"][0] is part, "the caller's messages were changed"
    request = ChatRequest.model_validate({"messages": inlined})
    (received,) = chat_conversation(request, request.messages, image_refusal=None).image_parts
    return received.read_file()


@pytest.mark.parametrize(
    "part",
    [
        {"type": "image_pil", "image_pil": IMAGE},
        {"image_pil": IMAGE.convert("RGBA")},
        {"image_url": data_url(saved(IMAGE))},
        {"type": "image_url", "image_url": {"url": data_url(saved(IMAGE))}},
        {"type": "image", "image": IMAGE},
        {"type": "image", "image": saved(IMAGE)},
    ],
)
def test_every_form_keeps_the_pixels(part):
    np.testing.assert_array_equal(decode_image(received_file(part)), PIXELS)


def test_a_path_object_is_read_but_a_text_is_not(tmp_path):
    (path := tmp_path / "image.png").write_bytes(saved(IMAGE))
    assert received_file({"type": "image", "image": path}) == path.read_bytes()
    with pytest.raises(ImageError, match="inline"):
        received_file({"type": "image", "image": str(path)})


@pytest.mark.parametrize("mode", ["RGB", "CMYK"])
def test_an_open_photo_is_rotated_once(mode):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    photo = saved(IMAGE.convert(mode), "JPEG", exif=exif)
    received = decode_image(received_file({"image_pil": Image.open(io.BytesIO(photo))}))
    np.testing.assert_array_equal(received, decode_image(photo))


def test_an_image_that_is_too_large_as_png_goes_as_jpeg(monkeypatch):
    monkeypatch.setattr("dspark.images.formats.MAX_FILE_BYTES", PIXELS.size)
    assert decoding.check_file(received_file({"image_pil": IMAGE})) == "image/jpeg"


def test_other_uses_are_explained():
    with pytest.raises(TypeError, match="got a ndarray"):
        received_file({"image_pil": PIXELS})


@pytest.mark.parametrize("file_format", ["PNG", "JPEG", "WEBP", "TIFF"])
def test_an_image_that_is_only_opened_does_not_keep_its_pixels(file_format):
    file = saved(IMAGE, file_format)
    opened = Image.open(io.BytesIO(file))
    received = decode_image(received_file({"image_pil": opened}))
    assert opened._im is None
    np.testing.assert_array_equal(received, opened)


@pytest.mark.parametrize(
    ("file_format", "change"),
    [
        ("PNG", lambda image: image.paste("red", (0, 0, 9, 9))),
        ("TIFF", lambda image: image.paste("red", (0, 0, 9, 9))),
        ("TIFF", lambda image: image.seek(1)),
        ("MPO", lambda image: image.draft("RGB", (16, 8))),
        ("MPO", lambda image: image.getexif().update({ExifTags.Base.Orientation: 6})),
    ],
)
def test_changes_to_an_opened_image_arrive(file_format, change):
    opened = Image.open(io.BytesIO(saved(IMAGE, file_format, save_all=True, append_images=[IMAGE.rotate(180)])))
    change(opened)
    received = decode_image(received_file({"image_pil": opened}))
    np.testing.assert_array_equal(received, decoding.to_upright_rgb(opened))


def test_ollama_s_field_takes_image_objects():
    (message,) = inline_images([{"role": "user", "content": "What?", "images": [IMAGE, "dGV4dA=="]}])
    np.testing.assert_array_equal(decode_image(base64.b64decode(message["images"][0])), PIXELS)
    assert message["images"][1] == "dGV4dA=="
