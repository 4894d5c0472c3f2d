"""A 27B on desktops, as the layout planner sees it."""

from copy import replace

from dspark.app.pairing.compute.layouts import LayoutPlanner, MeasuredGuest
from dspark.app.pairing.compute.model_sizes import LayoutObstacles, ModelSizes
from dspark.app.pairing.compute.pass_log import PassLog, TimedPass
from dspark.app.pairing.compute.probes import LinkSpeed, ProbedPassTimes
from dspark.app.pairing.compute.speedups import HostBaseline, PassWork
from dspark.app.pairing.network.host import GuestState
from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.startup.memory_use import CacheShape
from dspark.startup.stage_caches import CacheSizes
from dspark_proto.join.messages import COMPUTE

GIB = 2**30
GIGABIT = LinkSpeed(0.25e-3, 117e6)
WIFI = LinkSpeed(5e-3, 30e6)
MODEM = LinkSpeed(0.1, 0.2e6)
ANY_LAYOUT = LayoutObstacles(None, None)
SIZES = ModelSizes(
    costs=ModelCosts(
        [LayerCost(380e6, GIB / 4, position_bytes=1024, file_bytes=GIB // 4)] * 64,
        ends=LayerCost(1.3e9, 2 * GIB, file_bytes=2 * GIB),
    ),
    work=PassWork(overhead_tokens=4, doubling_tokens=60_000, chunk_tokens=256),
    caches=replace(CacheSizes.of(CacheShape(8, 16_384, 8 * 16_384)), smallest=CacheShape(1, 4096, 4096)),
    rank_bytes_per_token=700_000,
    stage_bytes_per_token=20_480,
)
WHOLE_TIMES = ProbedPassTimes(decode_s=0.33, prefill_s=3.0)


def fit_baseline(times=WHOLE_TIMES):
    log = PassLog()
    log.prefill_passes.append(TimedPass(64, 0, times.prefill_s))
    log.decode_passes.append(TimedPass(4, 0, times.decode_s))
    return HostBaseline.fit(SIZES.work, log, has_drafter=True)


def make_planner(**changes):
    return replace(LayoutPlanner(sizes=SIZES, baseline=fit_baseline(), obstacles=ANY_LAYOUT), **changes)


def make_machine(name="laptop", link=GIGABIT, speed=1.0, usable_gib=30, **others):
    speeds = {"decode_speed": speed, "prefill_speed": speed}
    return MeasuredGuest(name=name, key=name.encode(), usable_bytes=usable_gib * GIB, link=link, **speeds, **others)


def willing_guest(name, address="cable"):
    return GuestState(name, name.encode(), address, (COMPUTE,))
