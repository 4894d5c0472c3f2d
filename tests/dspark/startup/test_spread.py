"""Whether a model fits, and which of its layers go to lenders."""

from copy import replace
from random import Random

import pytest

from dspark.models.engines.device import RAM, RPC, EngineDevice
from dspark.models.engines.footprint import Footprint, Offload, OffloadedPart
from dspark.startup import spread
from dspark.startup.memory_use import GIB, MARGIN_BYTES, MemoryAmount
from dspark.startup.plan import make_plan
from dspark.startup.settings import ModelOptions

REQUEST = ModelOptions()


def device(gib, kind="gpu", backend=RPC):
    return EngineDevice("one", "one", kind, int(gib * GIB), int(gib * GIB), backend)


def model(*gpus):
    """An embedding, 39 layers and a head of 1 GiB each, and 4 GiB of cache for 32,768 tokens."""
    parts = [OffloadedPart(n * GIB, max(n - 1, 0) / 39) for n in range(41)]
    offload = Offload(gpus, parts) if gpus else None
    return Footprint(
        max_context=1 << 17, weight_bytes=41 * GIB, position_bytes=1 << 17, has_kv_pool=True, offload=offload
    )


@pytest.mark.parametrize(
    ("host", "gpus", "counts"),
    [
        (33, [device(31, RAM)], [21]),
        (33, [device(91, RAM)], [31]),
        (33, [device(24)], [20]),
        (33, [device(80)], [40]),
        (16, [device(31, RAM), device(24, backend="CUDA")], [14, 20]),
        (32, [device(32), device(24, backend="MTL")], [20, 20]),
        (20, [device(32), device(24, backend="MTL")], [25, 15]),
        (23, [device(23, RAM)], [21]),
        (21, [device(22, RAM)], None),
    ],
)
def test_gpus_are_filled_and_memories_share_the_rest(host, gpus, counts):
    assert spread.divide(model(*gpus), host * GIB, REQUEST) == counts


def test_no_division_overfills_a_machine_with_the_plan_that_follows():
    dice, divided = Random(1), 0
    for _ in range(200):
        gpus = [device(dice.uniform(0.5, 40), kind) for kind in (RAM, "gpu") if dice.random() < 0.7] or [device(30)]
        own, host = model(*gpus), dice.uniform(4, 40) * GIB
        if counts := spread.divide(own, host, REQUEST):
            own = replace(own, offload=replace(own.offload, layers=sum(counts), split=tuple(counts)))
            plan, divided = make_plan(own, MemoryAmount(host), REQUEST), divided + 1
            assert plan.peak_usage.host_bytes <= host
            cache = plan.peak_usage.gpu_bytes - sum(counts) * GIB
            for gpu, count in zip(gpus, counts, strict=True):
                assert not count or count * (GIB + cache / sum(counts)) <= gpu.free - MARGIN_BYTES / 2
    assert 50 < divided < 200


def test_a_card_adds_to_what_fits_and_shared_memory_does_not():
    assert spread.needed_bytes(model(), REQUEST) == 41.25 * GIB
    assert spread.needed_bytes(model(), replace(REQUEST, max_context=32768)) == 45 * GIB
    has = [
        spread.local_capacity_bytes(model(*gpus), 32 * GIB) / GIB
        for gpus in ([], [device(24, backend="MTL")], [device(24, backend="CUDA")])
    ]
    assert has == [31, 31, 54]


@pytest.mark.parametrize(("free_gib", "reserve_gib"), [(44, 0), (49, 2), (90, 8)])
def test_a_lender_of_ram_has_a_drafter_only_in_what_its_layers_leave(free_gib, reserve_gib):
    whole = model(device(free_gib, RAM))
    divided = replace(whole, offload=replace(whole.offload, layers=40, split=(40,)))
    assert spread.drafter_reserves(divided, REQUEST) == {"one": reserve_gib * GIB}
