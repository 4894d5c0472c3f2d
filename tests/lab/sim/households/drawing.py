"""Draws a household: a model, a server, some guests, and what happens to those during an hour."""

import math
from dataclasses import dataclass
from enum import Enum, auto
from random import Random

from dspark.app.pairing.compute.layouts import LayoutPlanner
from dspark.app.pairing.compute.model_sizes import LayoutObstacles, ModelSizes
from dspark.app.pairing.compute.probes import LinkSpeed, MachineSpeed
from dspark.app.pairing.compute.speedups import PassWork, estimate_baseline
from dspark.models.engines.layer_ranges import LayerCost, ModelCosts
from dspark.startup.cache_limits import CacheLimits
from dspark.startup.memory_use import GIB, CacheShape
from dspark.startup.stage_caches import CacheSizes
from tests.lab.sim.randomness import branch

EVENTFUL_S = 3600.0
HOST_SPEED = MachineSpeed(weights_per_s=8e10, products_per_s=5e11)
HEADER_BYTES = 20 << 20
"""What each download has beside its tensors. The planner does not know of it."""
_LINKS = (LinkSpeed(0.08e-3, 1170e6), LinkSpeed(0.25e-3, 117e6), LinkSpeed(5e-3, 30e6), LinkSpeed(30e-3, 1.2e6))
_OBSTACLES_BY_MODE = {
    "auto": LayoutObstacles(None, None),
    "auto with images": LayoutObstacles("ranks take no images", None),
    "stages": LayoutObstacles("the server was started with --compute stages", None),
    "ranks": LayoutObstacles(None, "the server was started with --compute ranks"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Guest:
    """A machine as it really is. Its speeds are over the host's."""

    name: str
    free_bytes: int
    disk_bytes: int
    knows_disk: bool
    """Whether its offer states `disk_bytes`. Otherwise only its refusals show that."""
    probed_speed: float
    real_speed: float
    link: LinkSpeed

    @property
    def key(self) -> bytes:
        return self.name.encode()


class Happening(Enum):
    JOINS = auto()
    LEAVES = auto()
    """Its user stops it, and it computes for a little longer."""
    VANISHES = auto()


@dataclass(frozen=True, slots=True)
class Event:
    at_s: float
    guest: Guest
    happening: Happening


@dataclass(frozen=True, slots=True, kw_only=True)
class Household:
    """One evening's machines. `planner` has the model, the server's memory and its options."""

    planner: LayoutPlanner
    events: tuple[Event, ...]
    request_s: float
    """The duration of each request. One runs during every other such period."""


def draw_household(seed: int, number: int) -> Household:
    random = branch(seed, "household", number)
    costs = _draw_costs(random)
    weight_bytes = costs.ends.weight_bytes + sum(layer.weight_bytes for layer in costs.layers)
    fits_host = random.random() < 0.4
    sizes = ModelSizes(
        costs=costs,
        work=PassWork(overhead_tokens=4, doubling_tokens=60_000, chunk_tokens=256),
        caches=_draw_cache_sizes(random, fits_host=fits_host),
        rank_bytes_per_token=11_000 * len(costs.layers),
        stage_bytes_per_token=20_480,
    )
    mode = random.choices(list(_OBSTACLES_BY_MODE), weights=(4, 3, 2, 1))[0]
    planner = LayoutPlanner(
        sizes=sizes,
        baseline=estimate_baseline(sizes.work, costs, HOST_SPEED),
        obstacles=_OBSTACLES_BY_MODE[mode],
        is_forced=mode in ("stages", "ranks"),
        host_bytes=math.inf if fits_host else random.uniform(sizes.min_host_bytes, weight_bytes),
    )
    guests = [_draw_guest(random, f"guest{index}", weight_bytes) for index in range(random.randint(1, 4))]
    events = [event for guest in guests for event in _draw_visits(random, guest)]
    return Household(
        planner=planner,
        events=tuple(sorted(events, key=lambda event: event.at_s)),
        request_s=random.choice((7.0, 50.0, 400.0)),
    )


def _draw_costs(random: Random) -> ModelCosts:
    """Draw a model of about 16 GiB. It has few and large layers, so that trying every cut stays quick."""
    layer_count = random.randint(6, 12)
    is_hybrid = random.random() < 0.4
    layers = []
    for index in range(layer_count):
        weight_bytes = int(random.uniform(0.8, 1.2) * 16 * GIB / layer_count)
        is_recurrent = is_hybrid and index % 3 != 2
        layer = LayerCost(
            products=1.6 * weight_bytes,
            weight_bytes=weight_bytes,
            position_bytes=0 if is_recurrent else 16_384,
            slot_bytes=32 << 20 if is_recurrent else 0,
            file_bytes=weight_bytes,
        )
        layers.append(layer)
    return ModelCosts(layers, ends=LayerCost(1e9, GIB, file_bytes=GIB))


def _draw_cache_sizes(random: Random, *, fits_host: bool) -> CacheSizes:
    """Draw the result of the memory plan, which for an oversized model depended on the guests that came first."""
    max_context = random.choice((2048, 8192, 32_768))
    slots = random.choice((1, 2, 8))
    kv_cache_tokens = random.randint(1, slots) * max_context
    planned = CacheLimits(max_context, kv_cache_tokens, random.choice((0, GIB, 8 * GIB)), slots)
    if fits_host:
        one_context = CacheShape(slots, max_context, max_context)
        return CacheSizes(smallest=one_context, preferred=one_context, planned=planned, largest=planned)
    longest_tokens = random.choice((max_context, 131_072))
    return CacheSizes(
        smallest=CacheShape(1, 2048, 2048),
        preferred=CacheShape(slots, max_context, kv_cache_tokens),
        planned=planned,
        largest=CacheLimits(longest_tokens, 8 * longest_tokens, 8 * GIB, slots=8),
    )


def _draw_guest(random: Random, name: str, model_bytes: float) -> Guest:
    speed = 2 ** random.uniform(-2.5, 1.5)
    has_small_disk = random.random() < 0.35
    return Guest(
        name=name,
        free_bytes=int(model_bytes * 2 ** random.uniform(-3.5, 1.5)),
        disk_bytes=int(model_bytes * (random.uniform(0, 1) if has_small_disk else 10)),
        knows_disk=random.random() < 0.7,
        probed_speed=speed,
        real_speed=speed / 3 if random.random() < 0.15 else speed,
        link=random.choice(_LINKS),
    )


def _draw_visits(random: Random, guest: Guest) -> list[Event]:
    """Draw a guest's arrivals and departures. Some follow each other within seconds, and most guests stay at last."""
    events = []
    at_s = random.uniform(0, 100)
    for index in range(random.choice((1, 1, 2, 3, 5, 7))):
        is_arrival = index % 2 == 0
        happening = Happening.JOINS if is_arrival else random.choice((Happening.LEAVES, Happening.VANISHES))
        events.append(Event(at_s, guest, happening))
        at_s += random.uniform(1, random.choice((20, 100, EVENTFUL_S / 8)))
    return events
