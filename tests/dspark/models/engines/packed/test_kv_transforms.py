"""An 8-bit KV cache stays precise where a few channels of the keys are far larger than the others."""

from copy import replace
from unittest.mock import patch

import numpy as np
import pytest

from dspark.bench.text_scoring import OWN_TEXT
from dspark.models.config import DecoderConfig, IndexerConfig, RopeScaling
from dspark.models.engines.packed.network import PackedNetwork
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.segments import Segment, TokenTree
from dspark.native import step_library
from dspark.targets.source import open_target
from tests.dspark.models.engines.packed import qwen4_targets
from tests.dspark.parallel.families import relative_error, tensors_of
from tests.dspark.parallel.threads import groups_of, on_all, own_library

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
each_instruction_set = pytest.mark.parametrize("instructions", step_library.usable_instructions())

LENGTH = 640
TOKENS = np.random.default_rng(0).integers(64, size=600).tolist()  # more than a split, and than a ring buffer
PLAIN = DecoderConfig(64, 64, 1, 4, 2, 32, 64, 1e-5, LENGTH, False)
BIASED = replace(PLAIN, qkv_bias=True)
NORMED = replace(PLAIN, qk_norm=True)
WINDOWED = replace(BIASED, layers=2, windows=(41, 0), window_rope_theta=1e5, sinks=True)
CONFIGS = {
    "projection": PLAIN,
    "norm": NORMED,
    "bias": BIASED,
    "ring buffer and sinks": WINDOWED,
    "scaled RoPE": replace(BIASED, rope_scaling=RopeScaling((4.0,) * 16, 1.3)),
    "partial RoPE and a gate": replace(BIASED, head_dim=64, rotary_dim=16, rope_theta=1e5, attention_gate=True),
    "no RoPE": replace(BIASED, unrotated_layers=(0,)),
    "shared KV layers": replace(NORMED, layers=4, windows=(33, 0, 33, 0), window_heads=(1, 64), reusing_layers=2),
    "keys as values": replace(NORMED, values_from_keys=True, value_norm=True),
    # All blocks are selected, since rounding must not change the selection.
    "row-major": replace(qwen4_targets.DENSE, indexer=IndexerConfig(2, 32, block_tokens=4, budget_tokens=LENGTH)),
}
TOLERANCE = 0.03


def with_outliers(config):
    """Return random tensors with a huge pair of channels in the keys, which the queries read.

    It comes from the bias if there is one, else from the norm, else from the projection. Only a norm gives it to more
    than the last KV head.
    """
    stored = tensors_of(config)
    for name, tensor in stored.items():
        if ".self_attn." not in name:
            continue
        layer = config.layer(int(name.split(".")[2]))
        rotary_dim = config.rotary_dim or layer.head_dim
        pair = [rotary_dim // 2 - 1, rotary_dim - 1]
        values = as_floats(tensor)
        source = "norm" if config.qk_norm else "proj"
        if config.qkv_bias:
            if name.endswith("k_proj.bias"):
                values.reshape(-1, layer.head_dim)[-1, pair] = (300, -200)
        elif name.endswith((f"k_{source}.weight", f"q_{source}.weight")):
            heads = values.reshape(-1, layer.head_dim, *values.shape[1:])
            first_head = len(heads) * (layer.kv_heads - 1) // layer.kv_heads
            heads[first_head:, pair] *= 256 if ".k_" in name else 1 / 256
        stored[name] = from_floats(values)
    return stored


def packed(config, **options):
    return PackedTarget(config, with_outliers(config), **{"threads": 1, "kv_bytes": 1} | options)


def logits_of(model, tokens=TOKENS):
    return model.forward(model.new_cache(1, LENGTH), [Segment(0, 0, tokens)]).logits.copy()


@pytest.mark.expensive
@each_instruction_set
@pytest.mark.parametrize("config", CONFIGS.values(), ids=CONFIGS)
def test_outliers_spoil_the_logits_only_without_the_transforms(config, instructions):
    expected = logits_of(packed(config, kv_bytes=4))
    with patch.object(PackedNetwork, "add_kv_transforms", return_value=False):
        assert relative_error(logits_of(packed(config)), expected) > 2 * TOLERANCE
    found = logits_of(packed(config, instructions=instructions))
    for split in (slice(512), slice(512, None)):
        assert relative_error(found[split], expected[split]) < TOLERANCE


@pytest.mark.expensive_except("plain")
@each_instruction_set
def test_every_head_size_has_a_transform(instructions):
    for head_dim in range(32, step_library.MAX_HEAD_DIM + 1, 32):
        config = replace(BIASED, heads=1, kv_heads=1, head_dim=head_dim)
        found = logits_of(packed(config, instructions=instructions), TOKENS[:40])
        assert relative_error(found, logits_of(packed(config, kv_bytes=4), TOKENS[:40])) < TOLERANCE


@each_instruction_set
@pytest.mark.parametrize("name", ["ring buffer and sinks", "shared KV layers", "row-major"])
def test_a_row_has_the_same_bits_with_any_drafts_batch_and_threads(name, instructions):
    expected = logits_of(packed(CONFIGS[name], instructions=instructions))
    model = packed(CONFIGS[name], instructions=instructions, threads=3)
    cache = model.new_cache(2, LENGTH)
    start = 0
    for count in (31, 1, 233, 240, 1, 2, 7, 30, 4, 51):
        with_wrong_drafts = Segment(1, start, [*TOKENS[start : start + count], 5, 6])
        logits = model.forward(cache, [Segment(0, 0, [7, 8, 9]), with_wrong_drafts]).logits
        assert np.array_equal(logits[3:-2], expected[start : start + count])
        start += count


def test_the_length_of_a_slot_changes_no_bit():
    short = logits_of(packed(BIASED, max_positions=20), TOKENS[:20])
    assert np.array_equal(short, logits_of(packed(BIASED), TOKENS[:20]))


def test_a_token_tree_may_lie_in_two_splits():
    """Its tokens' centres follow their places in the KV cache, but their RoPE follows their depths."""

    def tree_logits(model):
        cache = model.new_cache(1, LENGTH)
        model.forward(cache, [Segment(0, 0, TOKENS[:508])], logit_rows=())
        tree = TokenTree(508, [507, 507, 507, 508, 509, 510, 511, 512])
        return model.forward(cache, [Segment(0, 508, TOKENS[:8], tree=tree)]).logits.copy()

    assert relative_error(tree_logits(packed(BIASED)), tree_logits(packed(BIASED, kv_bytes=4))) < TOLERANCE


@pytest.mark.system
@pytest.mark.parametrize("config", [PLAIN, BIASED, replace(BIASED, kv_heads=1)], ids=["one rank", "both", "same head"])
def test_ranks_have_the_bits_of_a_single_one(config, tmp_path):
    with groups_of(2, "tcp") as groups:
        models = []
        for group in groups:
            with own_library(tmp_path / f"library{group.rank}"):
                models.append(packed(config, share=RankShare.of(config, group)))
        found = np.concatenate(on_all(models, logits_of), axis=1)
    assert np.array_equal(found, logits_of(packed(config)))


def test_only_an_8_bit_cache_with_key_biases_or_outliers_has_transforms():
    assert PackedTarget(BIASED, tensors_of(BIASED), kv_bytes=1).has_kv_transforms
    assert not PackedTarget(NORMED, tensors_of(NORMED), kv_bytes=1).has_kv_transforms
    assert not packed(BIASED, kv_bytes=2).has_kv_transforms


@pytest.mark.parametrize("weight", [0, np.inf, np.nan])
def test_the_logits_are_finite_exactly_if_the_keys_weights_are(weight):
    stored = with_outliers(BIASED)
    stored["model.layers.0.self_attn.k_proj.weight"] = from_floats(np.full((64, 64), weight, np.float32))
    logits = logits_of(PackedTarget(BIASED, stored, kv_bytes=1, threads=1), TOKENS[:9])
    assert np.isfinite(logits).all() == np.isfinite(weight)


@pytest.mark.slow
@pytest.mark.parametrize("variant", ["unread-biases", "biases", "channels-times-32"])
def test_a_published_model_with_outliers_keeps_its_perplexity(variant, tmp_path):
    from tests.dspark.models.engines.packed import planted_outliers  # it imports torch

    ids = open_target(planted_outliers.MODEL).tokenizer().encode(OWN_TEXT.read_text("utf-8"))[:512]
    folder = planted_outliers.write_variant(variant, tmp_path / variant)
    (_, untransformed_divergence), (perplexity_rise, divergence) = planted_outliers.measure(folder, ids)
    assert perplexity_rise < 0.005
    assert divergence < 0.0015 < untransformed_divergence
