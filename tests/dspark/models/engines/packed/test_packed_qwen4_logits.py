"""The indexer of the compiled pass against transformers: tied scores, long selections, and images.

`tests/dspark/models/test_qwen4_logits.py` compares the rest of the family on both engines.
"""

from functools import partial

import numpy as np
import pytest
import torch
from transformers.models.qwen4_moe import modeling_qwen4_moe

from dspark.models.engines.packed.target import PackedTarget
from dspark.models.image_positions import rotary_positions
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.models import tiny_qwen4
from tests.dspark.models.image_cases import STAND_IN, image_prompt

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
]
CLOSE = 2e-4
"""The absolute tolerance for logits, the largest of which are about 8."""


def logits_in_pieces(directory, tokens, cuts, images=()):
    source = open_target(str(directory))
    model = PackedTarget(source.config, dict(source.stored()), kv_bytes=4, threads=2, ngram_table=source.ngram_table())
    cache = model.new_cache(1, len(tokens))
    pieces = zip([0, *cuts], [*cuts, len(tokens)], strict=True)
    segments = [Segment(0, start, tokens[start:end], images=images) for start, end in pieces]
    return np.concatenate([model.forward(cache, [segment]).logits.copy() for segment in segments])


@pytest.mark.parametrize(("budget", "length"), [(32, 120), (300, 420)])
def test_of_tied_blocks_the_earlier_ones_are_selected(tmp_path, monkeypatch, budget, length):
    """With one head, half of the blocks score zero. transformers has a stable sort, but does not use it by default."""
    stable = partial(modeling_qwen4_moe.select_topk_indices, deterministic=True)
    monkeypatch.setattr(modeling_qwen4_moe, "select_topk_indices", stable)
    reference = tiny_qwen4.write(tmp_path, indexer_n_heads=1, indexer_budget=budget, num_attention_heads=10)
    tokens = np.random.default_rng(0).integers(288, size=length).tolist()
    expected = reference(torch.tensor([tokens])).logits[0].numpy()
    found = logits_in_pieces(tmp_path, tokens, [length - 10, length - 9, length - 6])
    assert np.abs(found - expected).max() < CLOSE


def test_a_block_is_rotated_like_its_first_position_also_among_images(tmp_path):
    """Passes begin inside blocks, whose first positions lie in an image, before one and after one."""
    reference = tiny_qwen4.write(tmp_path)
    tokens, images = image_prompt(64, grids=((7, 5), (3, 9)), text_lengths=(7, 4, 30))
    ids = torch.tensor([[tiny_qwen4.END_ID if token == STAND_IN else token for token in tokens]])
    embeddings = reference.model.embed_tokens(ids)
    for image in images:
        embeddings[0, image.start : image.end] = torch.from_numpy(image.embeddings)
    positions = torch.from_numpy(rotary_positions(images, 0, len(tokens)).T[:, None])
    hidden = reference.model(inputs_embeds=embeddings, ple_input_ids=ids, position_ids=positions).last_hidden_state
    expected = reference.lm_head(hidden)[0].numpy()
    found = logits_in_pieces(tmp_path, tokens, [7, 18, 43, 47, 74, 75, 81], images)
    assert np.abs(found - expected).max() < CLOSE
