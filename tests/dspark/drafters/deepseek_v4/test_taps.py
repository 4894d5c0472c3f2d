"""llama.cpp's taps of DeepSeek-V4 and V4.1 are what their drafters were trained on.

DeepSeek's `inference/model.py` takes the mean of the hyper-connection streams: after each named layer in V4, and before
it in V4.1. Any other choice leaves the text exact, and only lowers acceptance.

V4.1's comparison needs nemo-automodel, as `test_beside_nvidia.py` describes.
"""

import random

import numpy as np
import pytest
import torch

from dspark.drafters.deepseek_v4 import kind
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.models.segments import Segment
from dspark.targets.outline import open_outline
from tests.dspark.drafters.deepseek_v4 import miniature
from tests.dspark.drafters.deepseek_v4.miniature import LAG, LETTER_IDS, TAPPED_OUTPUTS, V4, V41, WINDOW
from tests.dspark.drafters.deepseek_v4.outside_targets import compute_streams
from tests.dspark.models.engines.llama_cpp.checked import floats, load, tokens

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]

LETTER_TEXT = random.Random(0).choices(LETTER_IDS, k=64)
WRONG_REDUCTIONS = {
    "the first stream": (1, 0, 0, 0),
    "the last stream": (0, 0, 0, 1),
    "a weighted sum, as before the LM head": (0.4, 0.1, 0.3, 0.2),
}


def compute_taps(file, text, layers):
    """Return the engine's taps from a prefill and then rounds of six tokens, in which the last two are rejected."""
    model = load(str(file))
    cache = model.new_cache(1, 256)
    prompt_length = len(text) - 24
    segments = [Segment(0, 0, text[:prompt_length], prompt_length)]
    segments += [Segment(0, start, [*text[start : start + 4], 7, 7]) for start in range(prompt_length, len(text), 4)]
    taps = np.zeros((len(text) + 2, len(layers) * miniature.HIDDEN), np.float32)
    for segment in segments:
        result = model.forward(cache, [segment], tap_layers=layers)
        taps[segment.start : segment.start + len(segment.tokens)] = floats(result.taps)
    return torch.from_numpy(taps[: len(text)])


def measure_acceptance(architecture, taps):
    """Return the share of the tiny drafter's greedy drafts that are the target's choice, over `LETTER_TEXT`."""
    network = V4Network(*miniature.construct_drafter(architecture))
    contexts = network.new_contexts(1, len(LETTER_TEXT))
    is_right = []
    for end in range(WINDOW, len(LETTER_TEXT), WINDOW):
        contexts.extend(0, end - WINDOW, taps[end - WINDOW : end])
        [block] = contexts.blocks([(0, end, LETTER_TEXT[end])], [LAG])
        for row, copied in enumerate(LETTER_TEXT[end - LAG : end]):
            successor = LETTER_IDS[(LETTER_IDS.index(copied) + 1) % len(LETTER_IDS)]
            is_right.append(network.draft_logits(block, LETTER_TEXT[end : end + row + 1]).argmax() == successor)
    return np.mean(is_right)


@pytest.mark.parametrize("architecture", [V4, pytest.param(V41, marks=pytest.mark.slow)])
def test_taps_are_the_mean_of_an_outside_implementations_streams(architecture, tmp_path):
    file, checkpoint = miniature.write_pair(tmp_path, architecture)
    text = tokens(random.Random(1), 150)  # more than the window, the indexer's selection and the longest compression
    streams = compute_streams(architecture, miniature.draw_target(file, architecture), text, file)
    layers = kind.read(str(checkpoint), open_outline(str(file)).config).target_layer_ids
    taps = compute_taps(file, text, layers)

    def error_of(reduce):
        expected = torch.cat([reduce(one) for one in streams], -1)
        return ((taps - expected).norm(dim=-1) / expected.norm(dim=-1)).max()

    error = error_of(lambda one: one.mean(1))
    wrong_error = error_of(lambda one: one[:, 0])
    print(f"largest relative error of a token's taps: {error:.1e}, and {wrong_error:.1e} against the first stream")
    assert error < 0.01 < 0.1 < wrong_error  # taps are rounded to bf16, which has errors of up to 0.004


@pytest.mark.parametrize("architecture", [V4, V41])
def test_the_tiny_drafter_needs_the_right_layers(architecture, tmp_path):
    file, _ = miniature.write_pair(tmp_path, architecture)
    earlier_layers = [layer - 1 for layer in TAPPED_OUTPUTS]
    assert measure_acceptance(architecture, compute_taps(file, LETTER_TEXT, TAPPED_OUTPUTS)) == 1
    assert measure_acceptance(architecture, compute_taps(file, LETTER_TEXT, earlier_layers)) < 0.3


@pytest.mark.parametrize("architecture", [V4, pytest.param(V41, marks=pytest.mark.slow)])
def test_the_tiny_drafter_needs_the_mean_of_the_streams(architecture, tmp_path):
    file = tmp_path / "target.gguf"
    streams = compute_streams(architecture, miniature.construct_target(file, architecture), LETTER_TEXT, file)

    def acceptance_with(stream_weights):
        reduced = [torch.tensor(stream_weights, dtype=torch.float32) @ one for one in streams]
        return measure_acceptance(architecture, torch.cat(reduced, -1))

    assert acceptance_with([0.25] * 4) == 1
    for name, stream_weights in WRONG_REDUCTIONS.items():
        assert acceptance_with(stream_weights) < 0.3, name


@pytest.mark.parametrize("architecture", [V4, V41])
def test_a_gguf_that_announces_a_missing_mtp_head_fits_its_drafter(architecture, tmp_path):
    """Some published GGUFs have kept that key from the checkpoint's config."""
    file, checkpoint = miniature.write_pair(tmp_path, architecture)
    weights = miniature.construct_target(file, architecture)
    miniature.write_target(file, architecture, weights, {"nextn_predict_layers": 1})
    layers = kind.read(str(checkpoint), open_outline(str(file)).config).target_layer_ids
    assert measure_acceptance(architecture, compute_taps(file, LETTER_TEXT, layers)) == 1
