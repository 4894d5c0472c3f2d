"""An MoE layer has the same bits however its tasks are joined into spans (`expert_span` in layers/moe.h).

A single thread claims all tasks at once, so only MAX_SPAN_COLUMNS and the end of an expert cut its spans. With more
threads, the claims cut them too: after at most 32 tasks in decoding, and after at most 4 in a prefill.
"""

import gguf
import numpy as np
import pytest

from dspark.models.config import DecoderConfig, MoeConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import StoredTensor
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.random_blocks import RandomBlocks
from tests.dspark.models.random_sources import source_of

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

CONFIG = DecoderConfig(
    vocab_size=32,
    hidden_size=544,  # the down projection's outputs: one span of MAX_SPAN_COLUMNS, and a single block
    layers=1,
    heads=1,
    kv_heads=1,
    head_dim=32,
    intermediate_size=0,
    rms_eps=1e-6,
    max_context=32,
    tied_embeddings=False,
    experts=MoeConfig(count=3, active=2, width=768, biases=True),  # one and a half times MAX_SPAN_COLUMNS
)
PASS_ROWS = (20, 1, 3)


@pytest.fixture(scope="module")
def stored():
    """Return random weights with a down projection in Q4_K, whose inputs lie in pairs of blocks that a span may cut."""
    tensors = dict(source_of(CONFIG).stored())
    name = "model.layers.0.mlp.experts.down_proj.weight"
    outputs, inputs = tensors[name].shape
    kind = gguf.GGMLQuantizationType.Q4_K
    pieces = RandomBlocks().matrix(kind, np.full(outputs, 0.1, np.float32), inputs)
    blocks = np.concatenate(list(pieces))
    tensors[name] = StoredTensor(int(kind), blocks.reshape(outputs, -1), (outputs, inputs))
    return tensors


def compute_logits(stored, instructions, threads):
    """Return the logits of a prefill and of two decoding passes."""
    target = PackedTarget(CONFIG, stored, instructions=instructions, threads=threads)
    cache = target.new_cache(1, CONFIG.max_context)
    logits = []
    start = 0
    for rows in PASS_ROWS:
        tokens = list(range(start, start + rows))
        logits.append(target.forward(cache, [Segment(0, start, tokens)]).logits.copy())
        start += rows
    return np.concatenate(logits)


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_spans_that_claims_cut_have_the_bits_of_the_longest_spans(stored, instructions):
    expected = compute_logits(stored, instructions, threads=1)
    for threads in (2, 3, 7):
        assert np.array_equal(compute_logits(stored, instructions, threads), expected), f"{threads} threads"
