"""Whole passes in Q4_K_M, with matrices of unlike widths and more rows than a thread keeps close at a time."""

from copy import replace

import numpy as np
import pytest

from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models import random_gguf
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

TOKENS, SIZES = range(500, 560), {"embedding_length": 256, "attention.head_count": 4}
DELTA_RULE = {"ssm.group_count": 1, "ssm.time_step_rank": 2, "ssm.inner_size": 256}


@pytest.mark.expensive_except("dense")
@pytest.mark.parametrize(
    ("name", "sizes"),
    [
        ("qwen3.5-4b", {**DELTA_RULE, "feed_forward_length": 2816}),
        ("qwen3-30b-a3b", {"expert_feed_forward_length": 768, "expert_count": 5, "expert_used_count": 2}),
    ],
    ids=["dense", "experts"],
)
def test_a_prompt_has_the_bits_of_its_pieces_and_about_the_logits_of_wide_activations(name, sizes, tmp_path):
    model = random_gguf.published_sizes_of(name, 4)
    model = replace(model, vocab=50_000, metadata=model.metadata | SIZES | sizes)
    random_gguf.write(tmp_path / "a.gguf", model, "Q4_K_M", print)
    source = open_target(str(tmp_path / "a.gguf"))

    def logits(dtype, rows):
        target, _ = load_for_serving(source, device="cpu", dtype=dtype, max_positions=len(TOKENS))
        cache = target.new_cache(1, len(TOKENS))
        parts = (Segment(0, at, TOKENS[at : at + rows], rollback_floor=at) for at in range(0, len(TOKENS), rows))
        return np.concatenate([target.forward(cache, [part]).logits.copy() for part in parts])

    whole, wide = logits("packed", len(TOKENS)), logits("packed16", len(TOKENS))
    assert np.array_equal(whole, logits("packed", 5))
    errors = np.linalg.norm(whole - wide, axis=1) / np.linalg.norm(wide, axis=1)
    assert np.median(errors) < 0.03  # rounding may choose another expert for some rows
