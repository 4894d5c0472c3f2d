"""What Qwen4 keeps on torch, on a CPU and on a GPU: index keys and n-grams survive rollbacks, copies and restarts."""

from copy import replace

import numpy as np
import pytest
import torch

from dspark.models.config import MAX_REPLAY_TOKENS, HyperConnections, IndexerConfig, NgramConfig
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.sparse_attention import SparseAttention
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.segments import Segment
from dspark.random_models import tiny_experts
from tests.dspark.models.random_sources import table_of

pytestmark = pytest.mark.system

CONFIG = replace(
    tiny_experts.LIKE_QWEN_3_5,
    max_context=320,
    hyper_connections=HyperConnections(streams=3, rank=12),
    ngrams=NgramConfig(layer=2, size=3, heads_per_size=2, head_dim=10, convolution=4, end_id=11, image_id=11),
    indexer=IndexerConfig(heads=4, head_dim=12, block_tokens=4, budget_tokens=8),
)
"""Its sizes fill no vector of any processor. With four heads, many blocks tie at a score of zero."""
TEXT = [(37 * n * n + 11) % 96 for n in range(300)]
WRONG = [95 - token for token in TEXT]


def target(device, dtype=torch.float32):
    weights = tiny_experts.random_weights(CONFIG)
    return TorchTarget(TargetModel(CONFIG, weights, device=device, dtype=dtype, ngram_table=table_of(CONFIG)))


@pytest.fixture(params=["cpu", "cuda"])
def model(request):
    if request.param == "cuda":
        request.getfixturevalue("gpu")
    return target(request.param)


@pytest.fixture(scope="module")
def wanted():
    model = target("cpu")
    return model.forward(model.new_cache(1, 300), [Segment(0, 0, TEXT)]).logits


@pytest.fixture
def run(model, wanted):
    """Feed TEXT[start:end] and some wrong drafts after it to a slot, and check the logits of the text."""

    def run(start, end, wrong=0, slot=0):
        found = model.forward(run.cache, [Segment(slot, start, TEXT[start:end] + WRONG[end : end + wrong])])
        np.testing.assert_allclose(found.logits[: end - start], wanted[start:end], atol=1e-4)

    run.cache = model.new_cache(3, 301)
    return run


def test_a_rejection_at_every_place_in_a_block(run):
    run(0, 20)
    for start in range(20, 35, 3):
        run(start, start + 3, wrong=5)
    run(35, 36)


def test_the_longest_rollback(run):
    run(0, 42, wrong=MAX_REPLAY_TOKENS)
    run(42, 70)


def test_a_new_text_takes_nothing_from_the_previous_one(model, run):
    model.forward(run.cache, [Segment(0, 0, WRONG[:50])])
    run(0, 1)
    run(1, 14)


def test_a_prefix_that_ends_within_a_block_goes_on_in_any_slot(model, run):
    run(0, 271, wrong=5)
    state = model.save_state(run.cache, 0, 270)
    pieces = {start: model.save_kv(run.cache, 0, count, start) for start, count in ((0, 256), (256, 270))}
    assert sum(part.nbytes for part in state[1:]) == model.description.saved_state_bytes
    assert model.saved_bytes(run.cache, 256) == 256 * model.description.position_bytes
    run(271, 300)
    for start, count in (0, 256), (256, 270):
        model.copy_kv(run.cache, 0, 1, count, start)
        model.restore_kv(run.cache, pieces[start], 2, count, start)
    for slot in range(3):
        model.restore_state(run.cache, state, slot)
        run(270, 285, slot=slot)


def test_a_state_without_its_tokens_is_refused(model, run):
    run(0, 9)
    state = model.save_state(run.cache, 0, 9)
    for damaged in state[:2], [*state[:2], state[2][4:]]:
        with pytest.raises(ValueError, match="saved"):
            model.restore_state(run.cache, damaged, 0)
    run(9, 12)


def test_on_a_cpu_drafts_and_other_requests_change_no_bit():
    model = target("cpu")
    cache = model.new_cache(3, 75)
    model.forward(cache, [Segment(0, 0, TEXT[:40])])
    alone = [model.forward(cache, [Segment(0, at, TEXT[at : at + 1])]).logits.copy() for at in range(40, 55)]
    model.forward(cache, [Segment(2, 0, WRONG[:3]), Segment(1, 0, TEXT[:40])])
    for start, end in (40, 41), (41, 50), (50, 55):
        segments = [Segment(2, 0, WRONG[:7]), Segment(1, start, TEXT[start:end] + WRONG[:4])]
        found = model.forward(cache, segments).logits[7:-4]
        assert np.array_equal(found, np.concatenate(alone[start - 40 : end - 40]))


@pytest.mark.parametrize("start", [0, 199], ids=["in a chunk", "alone"])
def test_of_equal_scores_the_lower_blocks_win_and_a_token_may_not_see_itself(start):
    cache = target("cpu").new_cache(1, 200)
    keys = torch.zeros(200, CONFIG.kv_heads, CONFIG.head_dim)
    values = torch.arange(200.0)[:, None, None].expand_as(keys)
    cache.values[1][0, :, :200] = values.transpose(0, 1)
    rows = 200 - start
    attention = SparseAttention(CONFIG.indexer, cache, [Segment(0, start, TEXT[start:200])], torch.ones(rows, 4, 12))
    attended = attention(1, torch.zeros(rows, CONFIG.heads, CONFIG.head_dim), (keys[start:], values[start:]), None)
    assert attended[-1].tolist() == pytest.approx([np.mean(range(8))] * attended.shape[1])


def test_bf16_stays_near_fp32(wanted):
    model = target("cpu", dtype=torch.bfloat16)
    cache = model.new_cache(1, 32)
    found = [model.forward(cache, [Segment(0, a, TEXT[a:b])]).logits.copy() for a, b in ((0, 29), (29, 30), (30, 32))]
    assert np.median(np.abs(np.concatenate(found) - wanted[:32])) < 0.05 * wanted.std()


def test_a_pass_waits_once_and_the_cache_is_as_large_as_described(gpu):
    model = target("cuda")
    before = gpu.memory
    cache = model.new_cache(3, 128)
    described_bytes = 3 * (128 * model.description.position_bytes + model.description.slot_bytes)
    assert gpu.memory - before == pytest.approx(described_bytes, abs=1024)  # the n-grams' tokens are on the host
    for segments in [Segment(0, 0, TEXT[:30])], [Segment(0, 30, [6]), Segment(1, 0, range(90))]:
        gpu.reset()
        model.forward(cache, segments)
        assert (gpu.counts.uploads, gpu.counts.blocking) == (1, 1)
