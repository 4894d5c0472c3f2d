"""The ranks' shares of a target give the logits of the whole."""

from copy import replace
from types import SimpleNamespace

import numpy as np
import pytest

from dspark.models.config import ModelConfigError
from dspark.models.engines.shares import RankShare, check_ranks
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import hf_config
from dspark.targets.loading import load_for_serving
from tests.dspark.models.random_sources import source_of
from tests.dspark.parallel.threads import groups_of, needs_native, on_all, own_library

pytestmark = pytest.mark.system

TINY = from_hf(hf_config(hidden_size=128, head_dim=32))
NINE = replace(TINY, heads=9, kv_heads=3, intermediate_size=160, vocab_size=301, layers=2)
QWEN = replace(NINE, qkv_bias=True, qk_norm=True, tied_embeddings=True)
GEMMA = replace(NINE, output_norms=True, gelu=True, embedding_scale=8.0, windows=(4, 0))
GRANITE = replace(NINE, embedding_scale=3.0, query_scale=0.5, residual_scale=0.3, logit_scale=0.25)
MUSE = replace(GEMMA, embedding_norm=True, weightless_qk_norm=True, attention_gate=True, output_norm_eps=0.5)


def logits_of(model):
    cache = model.new_cache(2, 32)
    model.forward(cache, [Segment(1, 0, list(range(0, 301, 15)))], logit_rows=[])
    return model.forward(cache, [Segment(1, 21, [149, 150]), Segment(0, 0, [300, 0, 7])]).logits


@pytest.mark.expensive_except("config0-*", "config5-*", "config11-*")
@pytest.mark.parametrize(
    ("config", "size", "backend", "dtype", "quantization", "within"),
    [
        (replace(NINE, head_dim=16), 2, "auto", "fp32", "none", 1e-4),
        (replace(QWEN, head_dim=16), 3, "gloo", "fp32", "none", 1e-4),
        (GEMMA, 5, "tcp", "fp32", "none", 1e-4),
        (NINE, 2, "auto", "bf16", "none", 0.15),
        pytest.param(GEMMA, 2, "tcp", "fp32", "none", 0, marks=needs_native),
        pytest.param(NINE, 2, "shm", "packed", "int4", 0, marks=needs_native),
        pytest.param(QWEN, 4, "tcp", "packed16", "none", 0, marks=needs_native),
        pytest.param(QWEN, 3, "gloo", "packed", "int8", 0, marks=needs_native),
        pytest.param(GRANITE, 2, "shm", "packed", "int8", 0, marks=needs_native),
        (replace(GRANITE, head_dim=16), 2, "auto", "fp32", "none", 1e-4),
        pytest.param(GEMMA, 3, "shm", "packed", "int4", 0, marks=needs_native),
        pytest.param(MUSE, 2, "shm", "packed", "int4", 0, marks=needs_native),
        pytest.param(MUSE, 4, "tcp", "fp32", "none", 0, marks=needs_native),
    ],
)
def test_shares_give_the_logits_of_the_whole(tmp_path, config, size, backend, dtype, quantization, within):
    def load(name, share):
        with own_library(tmp_path / name):
            options = {"dtype": dtype, "quantization": quantization, "share": share}
            return load_for_serving(source_of(config), device="cpu", **options)[0]

    with groups_of(size, backend) as groups:
        parts = on_all([load(str(group.rank), RankShare.of(config, group)) for group in groups], logits_of)
    np.testing.assert_allclose(np.concatenate(parts, axis=1), logits_of(load("whole", None)), rtol=0, atol=within)


@needs_native
def test_ranks_that_predict_different_rows_still_gather_the_same_ones(tmp_path):
    """As when they share out the requests. Alone, a pass drops the rows without logits within its last layer."""

    def load(name, share):
        with own_library(tmp_path / name):
            return load_for_serving(source_of(NINE), device="cpu", dtype="fp32", share=share)[0]

    def logits_at(model, row):
        return model.forward(model.new_cache(1, 8), [Segment(0, 0, [300, 0, 7])], logit_rows=[row]).logits[0].copy()

    with groups_of(2, "shm") as groups:
        models = [load(str(group.rank), RankShare.of(NINE, group)) for group in groups]
        first, second = on_all(range(2), lambda rank: logits_at(models[rank], 1 + rank))
    whole = load("whole", None)
    assert np.array_equal(first, logits_at(whole, 1)[: len(first)])
    assert np.array_equal(second, logits_at(whole, 2)[len(first) :])


def test_every_query_head_is_on_one_rank_beside_its_keys():
    for size in range(1, 10):
        shares = [RankShare.of(NINE, SimpleNamespace(rank=rank, size=size)) for rank in range(size)]
        assert [head for share in shares for head in share.heads] == list(range(9))
        assert all({head // 3 for head in share.heads} == set(share.kv_heads) != set() for share in shares)
    with pytest.raises(ModelConfigError, match="give at most 9"):
        check_ranks(NINE, 10)


def test_shares_follow_the_weights_and_leave_no_rank_empty():
    def sizes(weights):
        shares = [RankShare.of(NINE, SimpleNamespace(rank=rank, size=2), weights=weights) for rank in range(2)]
        return [(len(share.heads), len(share.mlp), len(share.lm_head_rows)) for share in shares]

    assert sizes((3, 2)) == [(6, 96, 181), (3, 64, 120)]
    assert sizes((1, 1000)) == [(3, 32, 1), (6, 128, 300)]
    assert sizes((7, 7)) == sizes(None)
    for weights in ((1, 0), (1,), (0.5, 0.5)):
        with pytest.raises(ValueError, match="positive integer"):
            sizes(weights)


def test_packed_weights_refuse_more_ranks_than_blocks():
    with pytest.raises(ModelConfigError, match="fewer ranks"):
        RankShare.of(NINE, SimpleNamespace(rank=0, size=5)).packed({})
