"""Prints the plans of seeded random models and machines, to compare this checkout with the release 09af47bd.

Run this file with each installation's Python, and compare the outputs. It covers `steps.fit` and `spread.divide`.
"""

from dataclasses import replace
from random import Random
from types import SimpleNamespace

from dspark.errors import UserError
from dspark.models.engines import footprint as footprints
from dspark.models.engines.device import RAM, RPC, Device
from dspark.models.engines.engine import Options
from dspark.models.engines.footprint import Footprint, Offload
from dspark.startup import pair as pairs
from dspark.startup import plan as plans
from dspark.startup import spread, steps
from dspark.startup.speculative import SpeculativeConfig

GIB = 1 << 30
IS_RELEASE = hasattr(plans, "Wishes")
RELEASE_NAMES = {
    "DescribedTarget": "Described",
    "OffloadedPart": "Part",
    "draft_window": "reach",
    "has_kv_pool": "pools",
    "max_cached_taps": "cached_taps",
    "max_running_taps": "held_taps",
    "ring_positions": "ring",
    "vram_overhead_share": "margins",
}


def installed_name(name):
    """Translate one of today's names to that of the running installation."""
    return RELEASE_NAMES.get(name, name) if IS_RELEASE else name


def construct(cls, **fields):
    return cls(**{installed_name(name): value for name, value in fields.items()})


DescribedTarget = getattr(pairs, installed_name("DescribedTarget"))
OffloadedPart = getattr(footprints, installed_name("OffloadedPart"))


def random_footprint(random, max_gib, gpus, on_gpu):
    weight_bytes = random.uniform(0.1, max_gib) * GIB
    offload = None
    if gpus:
        layers = random.randint(2, 40)
        parts = [OffloadedPart(0.95 * weight_bytes * count / layers, count / layers) for count in range(layers + 1)]
        split = random.choice([(), (), (3, 1)])
        offload = Offload(gpus, parts, random.choice([None, None, None, random.randint(0, layers)]), split)
    state_bytes = random.choice([0, 0, 1 << 26, 1 << 29])
    return construct(
        Footprint,
        max_context=random.choice([1024, 8192, 40960, 131072, 262144]),
        weight_bytes=weight_bytes,
        position_bytes=random.randrange(1, max_gib << 13),
        slot_bytes=state_bytes,
        saved_state_bytes=state_bytes,
        spare_bytes=random.choice([0, 1 << 25]),
        ring_positions=random.choice([0, 4096]),
        cache_grows=random.random() < 0.4,
        has_kv_pool=random.random() < 0.7,
        cache_is_cleared=random.random() < 0.4,
        score_bytes=random.choice([0, 4096]),
        table_bytes=random.choice([0, 0, 4096]),
        states_per_slot=random.choice([0, 0, 2]),
        on_gpu=on_gpu,
        vram_overhead_share=random.choice([1, 0.25]),
        offload=offload,
    )


def random_pair(random):
    kinds = [("gpu", "CUDA"), ("gpu", "CUDA"), ("gpu", "MTL"), (RAM, RPC)]
    gpus = []
    for kind, backend in random.choices(kinds, k=random.choice([0, 0, 1, 1, 2])):
        free_bytes = random.randrange(GIB, 32 * GIB)
        gpus.append(Device("gpu", "gpu", kind, free_bytes, free_bytes, backend))
    on_gpu = not gpus and random.random() < 0.3
    target = random_footprint(random, 24, gpus, on_gpu)
    description = SimpleNamespace(
        copies_prefixes=random.random() < 0.9, saves_prefixes=random.random() < 0.9, saves_states=target.slot_bytes > 0
    )

    def describe(located, options):
        divisor = 2 if options.kv_cache_dtype == "int8" else 1
        footprint = replace(target, position_bytes=target.position_bytes // divisor)
        engine = SimpleNamespace(
            name="e", dtype="packed", options=options, description=description, footprint=lambda: footprint
        )
        return DescribedTarget(located, engine, None)

    steps.describe = describe
    worker = random_footprint(random, 3, random.choice([gpus, []]), on_gpu)
    spec = construct(
        SimpleNamespace,
        footprint=lambda options: worker,
        tap_width=random.choice([0, 4096]),
        draft_window=random.choice([None, 2048]),
        target_layer_ids=(),
        beside=random.random() < 0.4,
        is_inside=random.random() < 0.6,
    )
    drafter = SimpleNamespace(config=spec, in_passes=random.random() < 0.7, directory="drafter")
    described = describe(None, Options(ranks=random.choice([1, 1, 1, 2])))
    return pairs.Pair(
        described, SpeculativeConfig(), drafter if random.random() < 0.85 else None, random.random() < 0.2
    )


def plan_case(random):
    pair = random_pair(random)
    free = plans.Memory(random.uniform(2, 48) * GIB, random.uniform(4, 48) * GIB)
    slots = random.choice([None, None, None, 1, 4, 16])
    context = random.choice([None] * 6 + [1000, 8192, 65536])
    pool = random.choice([None] * 4 + [5000, 200_000])
    prefix_gib = random.choice([None] * 4 + [0, 2])
    caches, allows_int8, has_remote = (random.random() < share for share in (0.9, 0.8, 0.3))
    workers = 1 if pair.in_process else random.choice([0, 1, 1, 2])
    devices = pair.engine.options.ranks
    target = pair.engine.footprint()
    if IS_RELEASE:
        request = plans.Wishes(
            slots=slots or 8,
            slots_may_go=not slots,
            context=context or 0,
            kv_cache_tokens=pool,
            saved_gib=prefix_gib,
            caches_prefixes=caches,
            cache_may_narrow=allows_int8,
        )
        pair = steps.fit(replace(pair, has_others=has_remote), request, len, Options(), workers, devices, free)
        plan = pair.plan
        sizes = [plan.pool, plan.saved_gib, *plan.takes, plan.layers, plan.draft_layers, pair.drafts_here]
    else:
        given = {"slots": slots, "max_context": context, "kv_cache_tokens": pool, "prefix_cache_gib": prefix_gib}
        given = {name: value for name, value in given.items() if value is not None}
        request = plans.MemoryRequest(**given, enable_prefix_caching=caches, allows_int8_kv_cache=allows_int8)
        pair, plan = steps.fit(
            pair,
            request,
            len,
            worker_options=Options(),
            worker_count=workers,
            has_remote_workers=has_remote,
            device_count=devices,
            free=free,
        )
        layers = [one.offloaded if one and one.is_planned else None for one in (plan.gpu_layers, plan.draft_gpu_layers)]
        pool = plan.kv_pool_tokens if plan.is_pool_shared else None
        sizes = [pool, plan.prefix_cache_gib, *plan.peak_usage, *layers, pair.drafts_locally]
    division = target.offload and spread.divide(target, free[0], request)
    choices = [pair.engine.options.kv_cache_dtype, pair.speculative.method, division]
    return [plan.context.tokens, plan.slots, *sizes, *choices, spread.needed_bytes(target, request)]


if __name__ == "__main__":
    pairs.GraphSpec = SimpleNamespace
    setattr(steps, installed_name("max_running_taps"), lambda spec, context: 2048)
    setattr(steps, installed_name("max_cached_taps"), lambda spec, context, has_states: 6144)
    for seed in range(10_000):
        try:
            print(seed, *plan_case(Random(seed)))
        except UserError as error:
            print(seed, error)
