"""The memory plan of the engine `cuda`: a pool of pages that takes what the weights and buffers leave."""

from copy import replace

import pytest

from dspark.models.engines.footprint import Footprint
from dspark.startup.layout import NO_DRAFTER, DrafterCost
from dspark.startup.memory_use import MemoryAmount
from dspark.startup.paged_plan import PagedServer, make_paged_plan
from dspark.startup.plan import ContextLimit, DrafterFallback
from dspark.startup.settings import ModelOptions
from tests.dspark.startup.large_model import GIB, LLAMA_8B, engine

TARGET = engine(name="cuda").footprint()
SMALL_TARGET = replace(TARGET, weight_bytes=GIB / 4, position_bytes=4096, max_context=8192)
DRAFTER = Footprint(max_context=131072, weight_bytes=3 * GIB, position_bytes=20480, on_gpu=True)


def planned(total_gib, *, free_gib=None, target=TARGET, drafter=NO_DRAFTER, server=None, host_gib=256, **options):
    """Plan for a card of `total_gib`. With `host_gib` None, that memory is the host's."""
    free_bytes = (free_gib or total_gib) * GIB
    free = MemoryAmount(host_gib * GIB, free_bytes) if host_gib else MemoryAmount(free_bytes, free_bytes, True)
    paged = PagedServer(vocab_size=LLAMA_8B.vocab_size, depth=7, gpu_total_bytes=total_gib * GIB, **server or {})
    return make_paged_plan(target, free, ModelOptions(**options), drafter, paged)


def gpu_gib(plan):
    return plan.peak_usage.gpu_bytes / GIB


@pytest.mark.parametrize(
    ("options", "used_gib"),
    [
        ({}, 72),
        ({"gpu_memory_utilization": 0.5}, 40),
        ({"gpu_memory_utilization": 1.0}, 80),
        ({"free_gib": 50}, 50),
        ({"gpu_memory_utilization": 0.8, "free_gib": 50}, 50),
    ],
)
def test_the_pool_takes_the_share_of_the_card_as_far_as_it_is_free(options, used_gib):
    plan = planned(80, **options)
    assert used_gib - 0.01 < gpu_gib(plan) <= used_gib
    assert (plan.fits, plan.shape.max_context, plan.shape.slots) == (True, 131072, 256)
    assert plan.pool_bytes == (plan.shape.kv_cache_tokens + 256 + 256 * 160) * TARGET.position_bytes
    assert f"in a KV cache of {plan.shape.kv_cache_tokens:,} tokens ({plan.pool_bytes / GIB:.2f} GiB)" in str(plan)


def test_the_pool_is_no_larger_than_the_slots_can_fill_or_the_user_asks():
    assert planned(80, target=SMALL_TARGET).shape == (256, 8192, 256 * 8192)
    assert planned(80, slots=3, max_context=1000).shape == (3, 1000, 3000)
    assert planned(80, kv_cache_tokens=5000).shape == (9, 5000, 5000)
    assert planned(80, kv_cache_tokens=100, max_context=100).shape == (8, 100, 100)


def test_a_small_card_spends_little_on_buffers():
    target = replace(TARGET, weight_bytes=6 * GIB, micro_batch_tokens=1024)
    plan = planned(7.6, target=target)
    assert plan.fits
    assert gpu_gib(plan) - 6 - plan.pool_bytes / GIB < 1.1


def test_slots_cost_little_context():
    assert planned(40, slots=64).shape.max_context == planned(40, slots=1).shape.max_context == 131072


def test_a_larger_card_never_gives_less_context_and_the_share_is_exceeded_only_for_a_short_one():
    plans = {gib: planned(gib) for gib in (quarters / 4 for quarters in range(64, 160))}
    contexts = [plan.shape.max_context for plan in plans.values()]
    assert contexts == sorted(contexts)
    assert {plan.fits for plan in plans.values()} == {False, True}
    for gib, plan in plans.items():
        slots, context_tokens, pool_tokens = plan.shape
        assert context_tokens <= pool_tokens <= slots * context_tokens
        assert plan.fits == (gpu_gib(plan) <= gib) == (not plan.missing_gpu_bytes)
        assert gpu_gib(plan) <= 0.9 * gib or context_tokens <= 16384
    assert plans[24].context.limited_by is ContextLimit.MEMORY


def test_a_requested_context_may_exceed_the_default_share_but_not_a_requested_share():
    assert planned(24, max_context=49152).fits
    plan = planned(24, max_context=49152, gpu_memory_utilization=0.9)
    assert not plan.fits
    assert plan.missing_gpu_bytes == pytest.approx(plan.peak_usage.gpu_bytes - 0.9 * 24 * GIB)


def test_a_drafter_inside_the_round_takes_its_part_of_every_page():
    plan = planned(80, server={"in_round_drafter": DRAFTER})
    slack_tokens = 256 + 256 * 160
    assert plan.pool_bytes == (plan.shape.kv_cache_tokens + slack_tokens) * (131072 + 20480)
    assert plan.pool_bytes == pytest.approx(planned(80).pool_bytes - DRAFTER.weight_bytes, rel=1e-3)
    assert plan.peak_usage.host_bytes == 0


@pytest.mark.parametrize("is_optional", [True, False])
def test_only_an_optional_drafter_gives_way_to_the_context(is_optional):
    plan = planned(21, server={"in_round_drafter": DRAFTER}, drafter=DrafterCost(is_optional=is_optional))
    assert plan.fits
    assert plan.drafter_fallback is (DrafterFallback.PROMPT_LOOKUP if is_optional else None)
    assert (plan.shape.max_context >= 16384) == is_optional


def test_a_worker_has_a_context_for_each_slot_and_its_taps_bound_the_pool():
    plan = planned(80, drafter=DrafterCost(workers=[DRAFTER]), max_context=32768, slots=16)
    alone = planned(80, max_context=32768, slots=16)
    worker_gib = 3 + 10 + 1  # weights, KV cache and margin
    assert (alone.pool_bytes - plan.pool_bytes) / GIB == pytest.approx(worker_gib, abs=0.01)
    assert planned(80, drafter=DrafterCost(workers=[DRAFTER])).shape.slots == 8
    tapped = planned(80, drafter=DrafterCost(tap_bytes_per_token=81920), host_gib=32)
    assert 15.9 < tapped.peak_usage.host_bytes / GIB <= 16


def test_recurrent_states_count_and_leave_the_pages_half_of_the_memory():
    hybrid = replace(TARGET, slot_bytes=GIB // 4)
    plan = planned(80, target=hybrid)
    state_bytes = plan.shape.slots * hybrid.slot_bytes
    assert state_bytes <= plan.pool_bytes <= 1.2 * state_bytes
    assert state_bytes + plan.pool_bytes + hybrid.weight_bytes < 72 * GIB
    assert not planned(80, target=hybrid, slots=256).fits


def test_recurrent_states_cost_neither_the_context_nor_the_cards_last_tenth():
    hybrid = replace(TARGET, slot_bytes=GIB // 4)
    for total_gib in 20, 22, 24, 26:
        plan, two_slots = (planned(total_gib, target=hybrid, **options) for options in ({}, {"slots": 2}))
        assert plan.shape.max_context >= min(two_slots.shape.max_context, 32768)
        assert gpu_gib(plan) <= max(0.9 * total_gib, gpu_gib(two_slots))


def test_sliding_windows_hold_far_more_tokens_and_never_cost_more_than_whole_texts():
    gemma = replace(LLAMA_8B, windows=(1024, 1024, 1024, 0) * 8)
    target = engine(gemma, name="cuda").footprint()
    plan = planned(80, target=target, slots=32)
    window_tokens = 64 + 32 * (1024 + 128) + target.micro_batch_tokens
    assert plan.pool_bytes == (plan.shape.kv_cache_tokens + 256 + 32 * 160) * 32768 + window_tokens * 98304
    assert plan.shape.kv_cache_tokens > 3.5 * planned(80, slots=32).shape.kv_cache_tokens
    assert planned(80, target=target).shape.kv_cache_tokens > 2 * planned(80).shape.kv_cache_tokens
    assert planned(30, target=target, slots=256).shape == planned(30, slots=256).shape
    assert planned(30, target=target, max_context=1024).shape == planned(30, max_context=1024).shape


def test_sliding_windows_fit_every_card_that_whole_texts_fit():
    target = engine(replace(LLAMA_8B, windows=(1024, 1024, 1024, 0) * 8), name="cuda").footprint()
    for total_gib in (sixteenths / 16 for sixteenths in range(16 * 16, 19 * 16)):
        assert planned(total_gib, target=target).fits >= planned(total_gib).fits


def test_a_model_whose_layers_all_have_a_window_gets_a_full_context_for_each_slot():
    plan = planned(80, target=engine(replace(LLAMA_8B, windows=(4096,) * 32), name="cuda").footprint())
    assert plan.fits
    assert plan.shape.slots > 64
    assert plan.shape.kv_cache_tokens == plan.shape.slots * 131072


def test_a_server_that_shares_its_gpu_leaves_room_unless_the_user_has_sized_it():
    shared = {"shares_gpu": True}
    plan = planned(80, server=shared)
    assert plan.pool_bytes / GIB <= 72 - gpu_gib(plan)
    assert planned(80, free_gib=80 - gpu_gib(plan), server=shared).shape.max_context >= 32768
    assert planned(80, target=SMALL_TARGET, server=shared).shape.kv_cache_tokens == 8 * 8192
    assert planned(80, server=shared, gpu_memory_utilization=0.9).shape == planned(80).shape


@pytest.mark.parametrize("options", [{}, {"gpu_memory_utilization": 1.0}, {"prefix_cache_gib": 20.0}])
def test_unified_memory_leaves_the_host_its_reserve_beside_the_prefix_cache(options):
    plan = planned(120, free_gib=110, host_gib=None, **options)
    assert plan.prefix_cache_gib == options.get("prefix_cache_gib", 8)
    assert 110 - gpu_gib(plan) - plan.prefix_cache_gib == pytest.approx(8, abs=0.01)
    assert plan.peak_usage.host_bytes == plan.peak_usage.gpu_bytes
