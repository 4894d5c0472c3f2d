"""Whether a model fits one machine, and which of its layers go to lenders if not. Arithmetic alone, as in `plan`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from dspark.models.engines.device import RAM, RPC
from dspark.models.engines.footprint import Footprint, Offload
from dspark.startup.plan import LEAST, MARGIN, WANTED, Load, Wishes, on_gpus, on_host


def needed_bytes(own: Footprint, wishes: Wishes) -> float:
    """For the weights and the least cache. One that grows need not be full."""
    load = _loads(own, replace(wishes, context=0) if own.cache_grows else wishes)[-1]
    return sum(on_host(replace(own, offload=None, on_gpu=False), load))


def own_bytes(own: Footprint, host: float) -> float:
    """What this machine could give a model, of all its memory and that of its GPUs."""
    gpus = [gpu for gpu in own.offload.gpus if gpu.backend != RPC and not gpu.shares_memory] if own.offload else []
    return host - min(MARGIN, host / 4) + sum(max(gpu.total - MARGIN, 0) for gpu in gpus)


def divide(own: Footprint, host: float, wishes: Wishes) -> list[int] | None:
    """How many layers each device of its `Offload` takes, with room for the longest context up to `WANTED`.

    GPUs are filled, the last first. Lent memory and the host's share the rest by their sizes. None if nothing fits.
    """
    assert own.offload is not None
    room = host - min(2 * MARGIN, host / 2)  # for the process, a drafter and other programs
    return next(filter(None, (_divide(own, own.offload, room, load) for load in _loads(own, wishes))), None)


def _loads(own: Footprint, wishes: Wishes) -> list[Load]:
    """The longest first."""
    sizes = [wishes.context] if wishes.context else [WANTED >> n for n in range((WANTED // LEAST).bit_length())]
    return [Load(1 if wishes.slots_may_go else wishes.slots, *[min(size, own.max_context)] * 2) for size in sizes]


def _divide(own: Footprint, offload: Offload, host: float, load: Load) -> list[int] | None:
    """llama.cpp gives the head to the last device, and the layers before those of the first one to the host."""
    scores = load.pool * own.score_bytes  # on every device that has layers
    sums = [
        sum(on_gpus(replace(own, score_bytes=0, offload=replace(offload, layers=n)), load))
        for n in range(len(offload.parts))
    ]
    # The embedding stays, also where the head is a copy of it.
    host -= scores + max(own.weight_bytes - offload.parts[-1].weight_bytes, offload.parts[1].weight_bytes)
    lent = sum(max(gpu.free - MARGIN - scores, 0) for gpu in offload.gpus if gpu.kind == RAM)
    counts = list[int]()
    given = 0
    for gpu in reversed(offload.gpus):
        room = max(gpu.free - MARGIN - scores, 0)
        costs = [total - sums[given] for total in sums[given:]]
        count = _most(costs, min(room, host) if gpu.shares_memory else room)
        if gpu.kind == RAM and room:
            share = costs[-1] * room / (lent + max(host, 0))
            lent = lent - room
            count = min(count, _most(costs, share) + 1)
        host -= costs[count] * gpu.shares_memory
        counts.insert(0, count)
        given += count
    return counts if sums[-1] - sums[given] <= host else None


def _most(costs: Sequence[float], room: float) -> int:
    return max(sum(cost <= room for cost in costs) - 1, 0)
