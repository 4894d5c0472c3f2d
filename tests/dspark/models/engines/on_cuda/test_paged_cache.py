"""The paged KV cache beside a plain one: slots that share pages never see each other's writes, and no page leaks."""

import random

import numpy as np
import pytest
import torch

from dspark.models.engines.on_cuda import attention_plan
from dspark.models.engines.on_cuda.attention_plan import SPAN_TOKENS, HeadSizes
from dspark.models.engines.on_cuda.paged_cache import KvShape, PagedKVCache
from dspark.models.engines.on_cuda.sizes import PAGE_TOKENS
from tests.lab.fake_cuda import FakeCuda

pytestmark = pytest.mark.system

LENGTH = 700


@pytest.fixture(autouse=True)
def gpu():
    with FakeCuda() as device:
        yield device


def new_cache(pool_tokens=None):
    return PagedKVCache(
        [KvShape(2, 1, 2), KvShape(1, 2, 4)], 3, LENGTH, pool_tokens, torch.device("cuda"), torch.float32
    )


def locate(cache, slot, start, end):
    cache.upload_block_tables()
    positions = torch.arange(start, end, device="cuda")
    return cache.block_tables[slot, positions // PAGE_TOKENS].long(), positions % PAGE_TOKENS


@pytest.mark.parametrize("seed", range(3))
def test_random_operations_keep_every_slot_whole(seed):
    choose = random.Random(seed)
    cache = new_cache()
    texts = [[], [], []]
    for step in range(1, 120):
        slot, source = choose.sample(range(3), 2)
        count = choose.randint(0, len(texts[source]))
        start = choose.randint(0, min(count, len(texts[slot]))) // 256 * 256
        match choose.choice(["write", "write", "share", "restore", "free"]):
            case "write":
                start = choose.randint(len(texts[slot]) // 2, len(texts[slot]))
                end = min(LENGTH, start + choose.randint(1, 300))
                cache.reserve(slot, start, end)
                pages, offsets = locate(cache, slot, start, end)
                for network in cache.networks:
                    network[:, pages, :, :, offsets] = float(step)
                texts[slot][start:] = [step] * (end - start)
            case "share":
                cache.share(source, slot, count, start)
                texts[slot][start:] = texts[source][start:count]
            case "restore":
                saved = cache.save(source, count, start)
                assert saved[1].nbytes == cache.saved_bytes(count - start)
                cache.restore(saved, slot, count, start)
                texts[slot][start:] = texts[source][start:count]
            case "free":
                cache.free(source, count)
                del texts[source][count:]
        for slot, text in enumerate(texts):
            pages, offsets = locate(cache, slot, 0, len(text))
            assert all(network[-1, pages, -1, -1, offsets, -1].tolist() == text for network in cache.networks)
    for slot in range(3):
        cache.free(slot)
    assert cache.used_page_count == 0


def test_sharing_takes_no_page_and_a_full_pool_says_so():
    cache = new_cache(pool_tokens=LENGTH)
    cache.reserve(0, 0, LENGTH)
    used_pages = cache.used_page_count
    cache.share(0, 1, LENGTH)
    assert cache.used_page_count == used_pages
    with pytest.raises(MemoryError, match="no free page"):
        cache.reserve(2, 0, LENGTH)


@pytest.mark.parametrize("seed", range(8))
def test_the_work_items_cover_each_token_and_span_once_within_the_scratch_memory(seed):
    choose = np.random.default_rng(seed)
    sizes = HeadSizes(*[(32, 8, 128), (9, 3, 64), (8, 1, 256)][seed % 3])
    token_counts = choose.choice([1, 8, 33, 300], 1 + 2 * seed)
    end_spans = choose.choice([2, 5, 500], len(token_counts))
    first_spans = choose.integers(2, size=len(token_counts))
    plan = attention_plan.plan_attention(sizes, token_counts, first_spans, end_spans)
    covered_spans = np.zeros(token_counts.sum(), int)
    parts = []
    for first_token, count, first_key, end_key, first_part, parts_per_token in plan.items.tolist():
        covered_spans[first_token : first_token + count] += (end_key - first_key) // SPAN_TOKENS
        if first_part >= 0:
            parts += [first_part + index * parts_per_token for index in range(count)]
    assert covered_spans.tolist() == (end_spans - first_spans).repeat(token_counts).tolist()
    assert sorted(parts) == list(range(plan.part_counts.sum()))
    assert 4 * len(parts) * sizes.heads * (sizes.head_dim + 16) <= attention_plan.SCRATCH_BYTES
    assert len(plan.items) <= token_counts.sum() + attention_plan.MAX_SPLIT_ITEMS
