"""A pass on a GPU attends in few calls, and gives what a CPU gives request by request."""

import random
from copy import replace

import numpy as np
import pytest
import torch

from dspark.models.engines.on_torch.batched_attention import BatchedAttention, group_into_batches
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import hf_config, target_weights

pytestmark = pytest.mark.system

PLAIN = from_hf(hf_config(num_hidden_layers=2, max_position_embeddings=20_000))
SLIDING = from_hf(hf_config("MistralForCausalLM", num_hidden_layers=2, sliding_window=7))


def model_on(device, config=PLAIN, weights=None):
    return TorchTarget(TargetModel(config, weights or target_weights(config), device=device))


def attentions(gpu):
    calls = []
    gpu.hooks.append(lambda call: call.name == "scaled_dot_product_attention" and calls.append(call.args))
    return calls


@pytest.mark.parametrize("config", [PLAIN, SLIDING, replace(PLAIN, embedding_scale=1.7)])
def test_random_passes_are_those_of_the_cpu(gpu, config):
    rng, models, lengths = random.Random(1), [model_on(device, config) for device in ("cpu", "cuda")], [0] * 7
    caches = [model.new_cache(7, 500) for model in models]
    for _ in range(10):
        segments = []
        for slot in rng.sample(range(7), rng.randint(1, 7)):
            start = max(0, lengths[slot] - rng.choice([0, 0, 3, 99]))  # rejected drafts, and a new request
            segments.append(Segment(slot, start, rng.choices(range(288), k=rng.choice([1, 1, 4, 6, 33, 45]))))
            lengths[slot] = start + len(segments[-1].tokens)
        count = sum(len(segment.tokens) for segment in segments)
        rows = rng.choice([None, [], rng.choices(range(count), k=5)])
        wanted, found = (
            m.forward(c, segments, tap_layers=[0], logit_rows=rows) for m, c in zip(models, caches, strict=True)
        )
        np.testing.assert_allclose(found.logits, wanted.logits, atol=2e-4)
        taps = [(result.taps.astype(np.uint32) << 16).view(np.float32) for result in (found, wanted)]
        np.testing.assert_allclose(*taps, rtol=0.01, atol=1e-4)


def test_decode_rows_share_one_call_that_reads_the_cache_in_place_and_a_chunk_has_its_own(gpu):
    model, calls = model_on("cuda"), attentions(gpu)
    cache = model.new_cache(32, 512)
    segments = [Segment(slot, 20 * slot, [1] * (1 + slot % 6)) for slot in range(16) if slot != 8]
    for _ in range(2):
        calls.clear()
        gpu.reset()
        model.forward(cache, [*segments, Segment(8, 0, [2] * 200)], logit_rows=[0])
    assert [(tuple(q.shape), tuple(k.shape)) for q, k, _ in calls] == 2 * [
        ((16, 2, 2 * 6, 16), (16, 2, 304, 16)),
        ((1, 2, 2 * 200, 16), (1, 2, 200, 16)),
    ]
    assert all(k.untyped_storage() is cache.keys[0].untyped_storage() for _, k, _ in calls)
    assert (gpu.counts.uploads, gpu.counts.blocking, gpu.counts.pinned_allocations) == (1, 1, 0)


@pytest.mark.parametrize("requests", [1, 2])
def test_no_mask_is_one_that_the_kernel_would_copy_in_every_layer(gpu, requests):
    model, masks = model_on("cuda"), []
    gpu.hooks.append(lambda call: "attn_mask" in call.kwargs and masks.append(call.kwargs["attn_mask"]))
    model.forward(model.new_cache(2, 64), [Segment(slot, 15, [1] * 6) for slot in range(requests)])
    assert [(mask.shape[-1], mask.stride(-2)) for mask in masks] == 2 * [(21, 32)]


def test_short_contexts_are_not_padded_to_a_very_long_one():
    segments = [Segment(slot, 100_000 if slot == 15 else 50 + 250 * slot, [1] * 6) for slot in range(16)]
    assert [block.slots for block in group_into_batches(segments)] == [range(15), range(15, 16)]


@pytest.mark.parametrize(("copied", "saved"), [(False, False), (True, False), (True, True)])
def test_nan_that_an_earlier_request_left_reaches_no_later_one(gpu, copied, saved):
    weights = target_weights(PLAIN)
    weights["model.embed_tokens.weight"][9] = torch.nan
    model = model_on("cuda", weights=weights)
    later = [Segment(0, 0, [1] * 12), Segment(1 + copied, 0, [1, 2])]
    wanted, cache = model.forward(model.new_cache(3, 16), later).logits.copy(), model.new_cache(3, 16)
    failed = model.forward(cache, [later[0], Segment(1, 0, [1, 2, 3, 9, 4])]).logits
    assert np.isfinite(failed[:12]).all()
    assert np.isnan(failed[-1]).all()
    if saved:
        model.restore_kv(cache, model.save_kv(cache, 1, 5), 2, 5)
    else:
        model.copy_kv(cache, 1, 2, 5)
    assert np.array_equal(model.forward(cache, later).logits, wanted)


def test_rows_are_saved_on_the_host_and_come_back(gpu):
    model = model_on("cuda")
    cache = model.new_cache(2, 16)
    model.forward(cache, [Segment(0, 0, [5, 6, 7, 8]), Segment(1, 0, [1, 2, 3, 4])])
    saved = model.save_kv(cache, 0, 4)
    assert {type(part) for part in saved} == {np.ndarray}
    wanted = model.forward(cache, [Segment(0, 3, [2])]).logits.copy()
    model.restore_kv(cache, saved, 1, 3)
    assert np.array_equal(model.forward(cache, [Segment(1, 3, [2])]).logits, wanted)


@torch.inference_mode()
def test_slots_and_positions_may_be_unknown_to_the_host(gpu):
    model = model_on("cuda").network
    cache = model.new_cache(4, 32)
    model.forward(cache, [Segment(2, 0, [5, 6, 7]), Segment(0, 0, [8])])
    wanted = model_on("cpu").network
    plain = wanted.forward(wanted.new_cache(2, 8), [Segment(0, 0, [5, 6, 7, 1]), Segment(1, 0, [8, 2])], tap_layers=[1])
    ids, slots, positions = torch.tensor([[1, 2, 0, 0], [2, 0, 3, 3], [3, 1, 0, 0]], device="cuda")  # two are padding
    gpu.reset()
    x, _ = model.run_layers(ids, positions, BatchedAttention(cache, slots, positions, 32), ())
    assert (gpu.counts.blocking, gpu.counts.uploads) == (0, 0)
    assert torch.allclose(x[:2].cpu(), plain.taps[[3, 5]].float(), rtol=0.01, atol=1e-4)
