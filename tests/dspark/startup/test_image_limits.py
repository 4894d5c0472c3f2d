"""The options for an image's size reach the engine and the encoder, and no combination keeps that from loading."""

from contextlib import closing
from copy import replace

import pytest

from dspark.app.serving import model_setup
from dspark.errors import UserError
from dspark.images import tower_process
from dspark.images.encoder import MtmdEncoder
from dspark.images.settings import TowerSettings
from dspark.models.engines.llama_cpp.library.mtmd import TileGrid
from dspark.startup import encoder_choice, image_limits
from dspark.startup.settings import ModelOptions
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.support.indexer_models import write_indexer_model
from tests.support.tiny_vision import write_mmproj

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    target, assistant = tiny.gemma(tmp_path_factory.mktemp("gemma"))
    assistant.unlink()
    write_mmproj(target.with_name("mmproj-F16.gguf"))
    return str(target)


@pytest.fixture(scope="module")
def qwen_mmproj(tmp_path_factory):
    return write_mmproj(tmp_path_factory.mktemp("qwen") / "mmproj.gguf", "qwen3vl_merger")


@pytest.mark.parametrize(
    ("given", "expected", "warns"),
    [
        ({}, (None, 512, 512), False),
        ({"image_max_tokens": 1120}, (None, 1120, 1120), False),
        ({"image_min_tokens": 1120, "image_max_tokens": 1120}, (1120, 1120, 1280), False),
        ({"image_max_tokens": 9000}, (None, 1120, 1120), True),
        ({"engine": "llama.cpp", "image_max_tokens": 1120}, (None, 1120, 1120), False),
        ({"engine": "llama.cpp", "ubatch_size": 2048}, (None, 1120, 2048), False),
        ({"engine": "llama.cpp", "ubatch_size": 256, "image_min_tokens": 1120}, (224, 256, 256), True),
    ],
)
def test_the_limits_of_gemma_4_follow_the_options(gemma, given, expected, warns):
    options = ModelOptions(gemma, **{"engine": "packed", **given})
    target = model_setup.describe(options)
    lines = []
    choice = encoder_choice.choose(target, options, lines.append)
    with closing(encoder_choice.open_encoder(choice, target.engine, lines.append)) as encoder:
        settings = encoder.settings
    assert (settings.min_tokens, settings.max_tokens, settings.max_tile_tokens) == expected
    assert any("is lowered to" in line for line in lines) == warns


def test_contradicting_limits_are_refused(gemma):
    with pytest.raises(UserError, match="--image-min-tokens 9 is more than --image-max-tokens 8"):
        model_setup.describe(ModelOptions(gemma, image_min_tokens=9, image_max_tokens=8))


def test_only_qwens_default_is_lowered_and_only_on_a_cpu(qwen_mmproj, tmp_path):
    def choose_max_tokens(mmproj, max_tokens=None, on_gpu=False):
        return image_limits.choose(
            ModelOptions(image_max_tokens=max_tokens), mmproj, max_span_tokens=None, on_gpu=on_gpu
        ).max_tokens

    assert choose_max_tokens(qwen_mmproj) == 1024
    assert choose_max_tokens(qwen_mmproj, max_tokens=4096) == 4096
    assert choose_max_tokens(qwen_mmproj, on_gpu=True) is None
    assert choose_max_tokens(write_mmproj(tmp_path / "smolvlm.gguf")) is None


@pytest.mark.parametrize(
    ("limit", "side"), [({"max_tokens": 4}, 2), ({"min_tokens": 64}, 8), ({"min_tokens": 6400}, 80)]
)
def test_a_given_limit_wins_over_both_of_the_encoders_own(qwen_mmproj, tmp_path, limit, side):
    """Qwen's own are 8 and 4,096 tokens, and this image would have 16."""
    default = TowerSettings(mmproj=str(qwen_mmproj), target=str(write_indexer_model(tmp_path, "qwen4exp")))
    settings = replace(default, **limit)
    assert TileGrid(side, side) in tower_process._load_tower(settings).tokenize(32, 32).pieces
    assert MtmdEncoder(settings)._identity != MtmdEncoder(default)._identity
