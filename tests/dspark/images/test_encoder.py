"""libmtmd in its child processes, with tiny vision towers: results, crashes, hangs, and the end with the server."""

import hashlib
import os
import signal
from contextlib import closing
from copy import replace

import numpy as np
import pytest
from PIL import Image

from dspark import system
from dspark.images import encoder as encoder_module
from dspark.images.encoder import MtmdEncoder
from dspark.images.interface import EncoderError, ImageError, ImageTile
from dspark.images.settings import TowerSettings
from dspark.process.calls.parent import ChildProcess
from tests.support.image_files import plain_file, saved
from tests.support.indexer_models import write_indexer_model
from tests.support.processes import wait_until
from tests.support.tiny_gguf import HIDDEN, write_gguf
from tests.support.tiny_vision import QWEN_TOKEN_PIXELS, write_idefics_target, write_mmproj

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


@pytest.fixture(scope="module")
def settings(tmp_path_factory):
    folder = tmp_path_factory.mktemp("encoder")
    mmproj = write_mmproj(folder / "mmproj.gguf")
    return TowerSettings(mmproj=str(mmproj), target=write_idefics_target(folder / "model.gguf"))


@pytest.fixture(scope="module")
def encoder(settings, with_llama_cpp):
    with closing(MtmdEncoder(settings)) as opened:
        yield opened


def tiles_of(image):
    return [piece for piece in image.pieces if isinstance(piece, ImageTile)]


def embed(encoder, file):
    return np.concatenate(encoder.prepare(file).encode().result())


def test_embeddings_and_digests_follow_the_image_and_the_weights(encoder, settings, tmp_path):
    red, blue = (encoder.prepare(plain_file(colour)) for colour in ("red", "blue"))
    assert tiles_of(red) == [ImageTile(4, 1)] * 3  # two tiles and the overview
    assert red.pieces == blue.pieces
    assert red.digest != blue.digest
    assert [tile.shape for tile in red.encode().result()] == [(4, HIDDEN)] * 3
    assert np.array_equal(embed(encoder, plain_file("red")), embed(encoder, plain_file("red", file_format="GIF")))
    assert not np.allclose(embed(encoder, plain_file("red")), embed(encoder, plain_file("blue")))

    retrained = replace(settings, mmproj=str(write_mmproj(tmp_path / "mmproj.gguf", seed=1)))
    identities = {MtmdEncoder(one)._identity for one in (settings, retrained, replace(settings, max_tokens=9))}
    assert len(identities) == 3


def test_a_known_file_asks_no_child_until_it_is_forgotten(encoder, monkeypatch):
    monkeypatch.setattr(encoder_module, "MAX_REMEMBERED_FILES", 1)
    encoder._layouts.clear()
    encoder.prepare(plain_file("green"))
    first = encoder.prepare(plain_file("red"))
    monkeypatch.setattr(ChildProcess, "connect", lambda _: pytest.fail("a child is asked"))
    assert encoder.prepare(plain_file("red")).digest == first.digest
    with pytest.raises(pytest.fail.Exception):
        encoder.prepare(plain_file("green"))


def test_a_released_file_fails_only_its_own_encoding(encoder):
    with memoryview(plain_file()) as file:
        released = encoder.prepare(file)
    failing, following = (image.encode() for image in (released, encoder.prepare(plain_file())))
    assert isinstance(failing.exception(), EncoderError)
    assert len(following.result()) == 3


def test_a_file_is_known_only_within_its_scope(encoder, monkeypatch):
    encoder.prepare(plain_file(), "one")
    monkeypatch.setattr(ChildProcess, "connect", lambda _: pytest.fail("a child is asked"))
    encoder.prepare(memoryview(plain_file()), "one")
    with pytest.raises(pytest.fail.Exception):
        encoder.prepare(plain_file(), "two")


@pytest.mark.parametrize(("ink", "is_on_white"), [("black", True), ("white", False)])
def test_a_stored_prefix_of_an_image_on_white_is_found_only_if_it_is_still_on_white(encoder, ink, is_on_white):
    image = Image.new("RGBA", (32, 16))
    image.paste(ink, (4, 4, 12, 12))
    digest_on_white = hashlib.sha256(encoder._identity + hashlib.sha256(saved(image)).digest()).digest()
    assert (encoder.prepare(saved(image)).digest == digest_on_white) is is_on_white


@pytest.mark.parametrize(
    ("file", "message"),
    [(plain_file()[:60], "damaged"), (b"text", "not a PNG"), (plain_file(size=(1, 201)), "crop or pad")],
    ids=["damaged", "text", "thin"],
)
def test_a_bad_file_is_refused_and_no_child_ends(encoder, file, message):
    encoder.prepare(plain_file())
    children = [encoder.decoder.connect(), encoder.tower.connect()]
    with pytest.raises(ImageError, match=message):
        encoder.prepare(file)
    assert all(child.is_alive for child in children)


@pytest.mark.skipif(not system.IS_LINUX, reason="the test reads /proc")
def test_the_decoder_has_a_limit_on_memory_and_no_child_loads_torch(encoder):
    embed(encoder, plain_file())
    with open(f"/proc/{encoder.decoder.connect().pid}/limits") as limits:
        (line,) = (line for line in limits if line.startswith("Max data size"))
    assert int(line.split()[3]) < 2 << 30
    with open(f"/proc/{encoder.tower.connect().pid}/maps") as maps:
        libraries = maps.read()
    assert "libmtmd" in libraries
    assert "libtorch" not in libraries


def test_a_crash_or_a_hang_costs_one_request(encoder, monkeypatch):
    image = encoder.prepare(plain_file())
    expected = embed(encoder, plain_file())
    tower = encoder.tower.connect()
    os.kill(tower.pid, signal.SIGSTOP)
    crashing = image.encode()
    wait_until(lambda: tower._pending)
    cancelled = image.encode()
    waiting = image.encode()
    assert cancelled.cancel()
    with pytest.raises(ImageError, match="damaged"):  # it does not wait for the encoding
        encoder.prepare(plain_file()[:61])
    os.kill(tower.pid, signal.SIGKILL)
    with pytest.raises(EncoderError, match="has crashed"):
        crashing.result()
    assert np.array_equal(np.concatenate(waiting.result()), expected)

    tower = encoder.tower.connect()
    os.kill(tower.pid, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(encoder_module, "LOAD_TIMEOUT_S", 0.05)
        with pytest.raises(EncoderError, match="has not answered"):
            image.encode().result()
    assert not tower.is_alive
    assert np.array_equal(embed(encoder, plain_file()), expected)


def test_qwen_gets_a_grid_within_the_limit_of_a_span(tmp_path):
    target = str(write_indexer_model(tmp_path, "qwen4exp"))
    mmproj = str(write_mmproj(tmp_path / "mmproj.gguf", "qwen3vl_merger"))
    with closing(MtmdEncoder(TowerSettings(mmproj=mmproj, target=target, max_tokens=32, max_tile_tokens=32))) as qwen:
        image = qwen.prepare(plain_file(size=(5 * QWEN_TOKEN_PIXELS, 3 * QWEN_TOKEN_PIXELS)))
        assert tiles_of(image) == [ImageTile(5, 3)]
        assert image.encode().result()[0].shape == (15, HIDDEN)
        assert tiles_of(qwen.prepare(plain_file(size=(400, 800)))) == [ImageTile(4, 8)]
        with pytest.raises(ImageError, match="tokens in one pass"):
            qwen.prepare(plain_file(size=(1600, 8)))


def test_another_models_encoder_is_refused(settings, tmp_path):
    wide = replace(settings, mmproj=str(write_mmproj(tmp_path / "mmproj.gguf", width=96)))
    with closing(MtmdEncoder(wide)) as encoder, pytest.raises(EncoderError, match=r"does not load .*64.*96"):
        encoder.prepare(plain_file())
    unmarked = replace(settings, target=write_gguf(tmp_path / "model.gguf"))
    with closing(MtmdEncoder(unmarked)) as encoder, pytest.raises(EncoderError, match="another model's mmproj"):
        encoder.load()
