"""The order in which the planner spends memory, on random models and machines.

The order and the bytes are computed here from the plan's results, without the planner's own ranking or arithmetic.
"""

from collections import Counter
from copy import replace
from dataclasses import dataclass
from random import Random

import pytest

from dspark.models.engines.device import EngineDevice
from dspark.models.engines.footprint import Footprint, Offload, OffloadedPart
from dspark.startup.layout import NO_DRAFTER, DrafterCost
from dspark.startup.memory_use import GIB, MemoryAmount
from dspark.startup.plan import make_plan
from dspark.startup.request import AUTO
from dspark.startup.settings import ModelOptions

LAYERS = 16
ACTIVATION_BYTES = 200_000
BARE = ModelOptions()


@dataclass(frozen=True)
class Model:
    """A model of equal layers on one `kind` of machine. By default 16,384 tokens take 1 GiB, or half of it in int8."""

    kind: str = "card"
    dense_gib: float = 8
    experts_gib: float = 0
    position_bytes: int = 1 << 16
    state_gib: float = 0
    head_gib: float = 0
    maps_experts: bool = False

    def gpus(self, vram_gib):
        kinds = {"card": ("gpu", "CUDA"), "mac": ("gpu", "MTL"), "igpu": ("igpu", "Vulkan"), "rpc": ("gpu", "RPC")}
        if self.kind not in kinds:
            return []
        kind, backend = kinds[self.kind]
        return [EngineDevice("GPU0", "a GPU", kind, int(vram_gib * GIB), int(vram_gib * GIB), backend)]

    def footprint(self, vram_gib):
        weight_bytes = (self.dense_gib + self.experts_gib) * GIB
        offload = Offload(
            self.gpus(vram_gib),
            [OffloadedPart(weight_bytes * layers / LAYERS, layers / LAYERS) for layers in range(LAYERS + 1)],
            expert_bytes=[self.experts_gib * GIB // LAYERS] * LAYERS if self.experts_gib else [],
            moe_micro_batch_tokens=2048 if self.experts_gib else 0,
        )
        return Footprint(
            max_context=1 << 17,
            weight_bytes=weight_bytes,
            pageable_bytes=self.experts_gib * GIB if self.maps_experts else 0,
            position_bytes=self.position_bytes,
            slot_bytes=self.state_gib * GIB,
            saved_state_bytes=self.state_gib * GIB,
            activation_bytes=ACTIVATION_BYTES,
            has_kv_pool=self.kind != "torch",
            cache_grows=self.kind == "cpu",
            on_gpu=self.kind == "torch",
            offload=offload if offload.gpus else None,
        )

    def plan(self, host_gib, vram_gib=0, request=BARE):
        target = self.footprint(vram_gib)
        head = Footprint(max_context=1 << 17, weight_bytes=self.head_gib * GIB, on_gpu=target.on_gpu)
        if target.offload:
            parts = [OffloadedPart(), OffloadedPart(head.weight_bytes, 1)]
            head = replace(head, offload=Offload(target.offload.gpus, parts), vram_overhead_share=0)
        drafter = DrafterCost(workers=[head], is_optional=True, is_target_specific=True)
        int8_target = replace(target, position_bytes=self.position_bytes // 2)
        free = MemoryAmount(host_gib * GIB, vram_gib * GIB)
        return make_plan(target, free, request, drafter if self.head_gib else NO_DRAFTER, lambda: int8_target)


def order(model, plan):
    """Return the documented order of defaults as a tuple, in which greater is better."""
    layers = plan.gpu_layers
    has_experts_on_host = bool(layers and model.experts_gib and layers.cpu_moe_layers)
    return (
        min(plan.shape.max_context, 16_384),
        min(plan.prefix_cache_gib // model.state_gib, 2) if model.state_gib else 2,
        layers.offloaded if layers else 0,
        plan.shape.slots > 1,
        plan.keeps_chat_cached,
        plan.drafter_fallback is None,
        min(plan.shape.max_context, 32_768),
        not has_experts_on_host,
        not plan.has_int8_kv_cache,
        plan.draft_gpu_layers.offloaded if plan.draft_gpu_layers else 0,
        layers.micro_batch_tokens if layers else 0,
        -layers.cpu_moe_layers if layers else 0,
        plan.shape.max_context,
        plan.shape.slots,
        plan.shape.kv_cache_tokens,
    )


def check_margins(model, plan, host_gib, vram_gib):
    """With all caches full, 1 GiB stays free. On the host and on torch it may be half of what the weights leave."""
    position_bytes = model.position_bytes // 2 if plan.has_int8_kv_cache else model.position_bytes
    kv_gib = plan.shape.kv_cache_tokens * position_bytes / GIB + plan.shape.slots * model.state_gib
    head_gib = 0 if plan.drafter_fallback else model.head_gib
    weights_gib = model.dense_gib + model.experts_gib + head_gib

    if layers := plan.gpu_layers:
        expert_layers = min(layers.offloaded, LAYERS - layers.cpu_moe_layers)
        gpu_weights_gib = (layers.offloaded * model.dense_gib + expert_layers * model.experts_gib) / LAYERS
        if plan.draft_gpu_layers and plan.draft_gpu_layers.offloaded:
            gpu_weights_gib += head_gib
        gpu_kv_gib = kv_gib * layers.offloaded / LAYERS
        buffers_gib = (layers.micro_batch_tokens - 512) * ACTIVATION_BYTES / GIB
        assert gpu_weights_gib + gpu_kv_gib + buffers_gib <= max(vram_gib - 1, 0)
        if model.kind == "card":
            weights_gib -= gpu_weights_gib
            kv_gib -= gpu_kv_gib
    elif model.kind == "torch":
        assert vram_gib - weights_gib - kv_gib >= min(1, (vram_gib - weights_gib) / 2) >= 0
        weights_gib = kv_gib = 0

    left_gib = (max(host_gib, vram_gib) if model.kind == "mac" else host_gib) - weights_gib
    assert left_gib - kv_gib - plan.prefix_cache_gib >= min(1, left_gib / 2) >= 0


def random_model(random):
    return Model(
        kind=random.choice(["card", "card", "card", "mac", "igpu", "cpu", "torch"]),
        dense_gib=random.choice([2, 4, 8]),
        experts_gib=random.choice([0, 0, 4, 16]),
        position_bytes=random.choice([1 << 14, 1 << 16, 3 << 16]),
        state_gib=random.choice([0, 1 / 16, 1 / 4, 3 / 4]),
        head_gib=random.choice([0, 0.25, 1]),
    )


@pytest.mark.expensive
@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 400), marks=pytest.mark.slow)])
def test_more_memory_never_gives_a_worse_plan_and_every_plan_keeps_its_margins(seeds):
    gains = Counter()
    for seed in seeds:
        random = Random(seed)
        model = random_model(random)
        request = replace(BARE, slots=random.choice([AUTO, AUTO, AUTO, 1, 4]))
        weights_gib = model.dense_gib + model.experts_gib
        vram_gib = weights_gib if model.kind == "torch" else random.uniform(1, weights_gib + 2)
        host_gib = max(weights_gib - vram_gib + 1, 0.5) if model.kind in ("card", "torch") else weights_gib
        previous = ()
        for _ in range(12):
            if random.random() < 0.5:
                host_gib += random.expovariate(1)
            else:
                vram_gib += random.expovariate(1)
            plan = model.plan(host_gib, vram_gib, request)
            current = order(model, plan) if plan.fits else ()
            assert current >= previous, (seed, model, host_gib, vram_gib)
            if plan.fits:
                check_margins(model, plan, host_gib, vram_gib)
            gains.update([goal for goal, before in enumerate(previous) if current[goal] != before][:1])
            previous = current
    assert len(gains) >= 12, "the walks must cross most of the goals"


@pytest.mark.parametrize(
    ("vram_gib", "layers", "slots", "tokens", "has_int8"),
    [
        (9.7, 15, 2, 24_576, True),
        (9.8, 16, 1, 16_384, True),
        (10, 16, 2, 16_384, True),
        (10.5, 16, 2, 32_768, True),
        (11.5, 16, 2, 32_768, False),
        (13.5, 16, 2, 65_536, False),
    ],
)
def test_a_card_gets_16k_tokens_then_layers_then_a_slot_then_32k(vram_gib, layers, slots, tokens, has_int8):
    plan = Model(state_gib=0.25).plan(24, vram_gib)
    assert (plan.gpu_layers.offloaded, plan.shape.slots, plan.has_int8_kv_cache) == (layers, slots, has_int8)
    assert plan.shape.max_context == tokens
    assert plan.keeps_chat_cached


def test_the_targets_own_drafter_comes_after_a_second_slot_and_before_32k():
    model = Model("cpu", state_gib=0.25, head_gib=1)
    plans = [model.plan(gib) for gib in (11.4, 11.5, 12)]
    assert [plan.drafter_fallback is None for plan in plans] == [False, True, True]
    assert [(plan.shape.max_context, plan.shape.slots) for plan in plans] == [(32_768, 2), (16_384, 2), (32_768, 2)]


MOE = Model(dense_gib=2, experts_gib=16)


@pytest.mark.parametrize(
    ("model", "vram_gib", "options", "layers", "cpu_moe_layers", "micro_batch_tokens"),
    [
        (MOE, 24, {}, 16, 0, 512),
        (MOE, 11.5, {}, 16, 10, 2048),
        (MOE, 2.3, {}, 8, 16, 512),
        (MOE, 11.5, {"n_cpu_moe": 0}, 9, 0, 512),
        (MOE, 11.5, {"fit": "off"}, 16, 0, 512),
        (replace(MOE, kind="rpc"), 11.5, {}, 9, 0, 512),
    ],
)
def test_experts_leave_the_gpu_before_layers(model, vram_gib, options, layers, cpu_moe_layers, micro_batch_tokens):
    placed = model.plan(24, vram_gib, replace(BARE, **options)).gpu_layers
    assert (placed.offloaded, placed.cpu_moe_layers) == (layers, cpu_moe_layers)
    assert placed.micro_batch_tokens == micro_batch_tokens


def test_a_busy_mac_gets_32k_tokens_from_its_working_set_and_no_more():
    assert [Model("mac").plan(host_gib, 27).shape.max_context for host_gib in (3, 24)] == [32_768, 65_536]
    assert not Model("igpu").plan(3, 27).fits


@pytest.mark.parametrize("kind", ["cpu", "card", "mac"])
def test_mapped_experts_need_no_ram_and_keep_what_32k_tokens_leave(kind):
    assert not replace(MOE, kind=kind).plan(10, 7).fits
    plan = replace(MOE, kind=kind, maps_experts=True).plan(10, 7)
    assert (plan.fits, plan.shape.max_context, plan.prefix_cache_gib) == (True, 32_768, 0)


def test_torch_does_not_spend_unified_memory_twice():
    target = Model("torch").footprint(0)
    for is_unified in (False, True):
        plan = make_plan(target, MemoryAmount(14 * GIB, 14 * GIB, is_unified), ModelOptions())
        assert (plan.peak_usage.gpu_bytes / GIB + plan.prefix_cache_gib <= 13) == is_unified
