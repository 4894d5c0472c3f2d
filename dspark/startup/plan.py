"""The plan of memory: from footprints and a machine to layers on GPUs, a context, slots and a pool.

It is arithmetic alone, and neither asks a machine nor changes an engine. What the user has left open is given out in
this order: all layers on the GPUs, `WANTED` tokens for one request, the drafter, a longer context, more slots, a larger
pool, saved prefixes. Memory holds all of it at once, so that no load can exhaust it.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, TypeVar

from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint, Offload, Part

GIB = 1 << 30
LEAST = 2048
"""Memory never makes the default context shorter than this."""
CRAMPED = 16_384
"""Below this context, a cache of 8 bits is the smaller loss."""
WANTED = 32_768
"""Today's models think for thousands of tokens. Up to here a cache may take nearly all memory, beyond it a share."""
MARGIN = GIB
"""Of a GPU's free memory, for a process's driver context and the buffers of its passes, and for the desktop.

It is a guess: llama.cpp's own programs measure those buffers, and leave as much beyond them.
"""
MOST_SAVED_GIB = 8.0
"""Of the default for saved prefixes."""
STATES_PER_SLOT = 4
"""What a chat keeps of a recurrent target: behind its system prompt, its last question, its prompt and its answer."""
_BY_MEMORY = "as memory allows (--max-context)"

Choice = TypeVar("Choice")


class Memory(NamedTuple):
    """Bytes for all ranks together. gpu: of those that `--device` names. An `Offload` brings its own GPUs."""

    host: float
    gpu: float = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """A context of 0, and None for saved prefixes, leave the choice to the plan."""

    slots: int
    slots_may_go: bool = False
    """`slots` is only the most."""
    context: int = 0
    kv_cache_tokens: int | None = None
    caches_prefixes: bool = True
    saved_gib: float | None = 0.0
    spare_slots: int = 0
    """No request gets them: on a GPU, a worker has one for the padding of its rounds."""
    tap_bytes: int = 0
    """What a verifier keeps on the host for each position of the pool."""
    tap_context: int | None = None
    """For so many positions of a slot at most, where the drafter has a reach."""
    drafter_may_go: bool = False
    """Without room for the drafter, the target goes on alone."""
    cache_may_narrow: bool = False
    """Where the plan `is_cramped`, its caller tries a cache of 8 bits."""


@dataclass(frozen=True, slots=True)
class Context:
    """own: the model's. bound: what keeps `tokens` below that, with the remedy."""

    tokens: int
    own: int
    bound: str = "as --max-context says"

    def __str__(self) -> str:
        if self.tokens >= self.own:
            return f"the context is {self.tokens:,} tokens, all that the model has"
        return f"the context is {self.tokens:,} of the model's {self.own:,} tokens, {self.bound}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """pool: the most positions of all slots together; None where each has room for the context.

    layers, draft_layers: how many go to GPUs, where that was left open. on_gpus: of how many layers, in any case.
    """

    context: Context
    slots: int
    takes: Memory
    """With a full pool, and without saved prefixes."""
    pool: int | None = None
    saved_gib: float = 0.0
    layers: int | None = None
    draft_layers: int | None = None
    on_gpus: tuple[int, int] | None = None
    place: str = ""
    drops_drafter: bool = False
    narrows_cache: bool = False

    @property
    def rank(self) -> tuple[bool, int]:
        """How well it meets the first two wishes."""
        return self.layers is None or self.on_gpus == (self.layers,) * 2, min(self.context.tokens, WANTED)

    @property
    def is_cramped(self) -> bool:
        return not self.rank[0] or (self.context.bound == _BY_MEMORY and self.context.tokens < CRAMPED)

    def __str__(self) -> str:
        slots = f"{self.slots} slots share {self.pool:,} tokens" if self.pool else f"there are {self.slots} slots"
        parts = [str(self.context), slots if self.slots > 1 else "there is 1 slot"]
        if self.on_gpus:
            parts.append("{} of {} layers are on {}".format(*self.on_gpus, self.place))
        if self.narrows_cache:
            parts.append("to make room, the cache has 8 bits (--kv-cache-dtype f16 keeps 16)")
        if self.saved_gib:
            parts.append(f"up to {self.saved_gib:g} GiB keep prefixes beyond the slots")
        return "; ".join(parts)


class Load(NamedTuple):
    """pool: the positions of all slots together, for the models that have one."""

    slots: int
    context: int
    pool: int


class _Use(NamedTuple):
    """Of one memory."""

    weights: float
    cache: float


class _Limit(NamedTuple):
    """What the caches may take of one memory: easily, and at most."""

    easy: float
    most: float


@dataclass(frozen=True, slots=True)
class _Models:
    """The drafters and then the target, in one machine."""

    every: Sequence[Footprint]
    memory: Memory
    wishes: Wishes

    @property
    def own(self) -> Footprint:
        return self.every[-1]

    def uses(self, load: Load) -> tuple[_Use, _Use]:
        """Of the host and of the GPUs."""
        load = load._replace(slots=load.slots + self.wishes.spare_slots)
        tapped = _positions(self.own, load._replace(context=min(load.context, self.wishes.tap_context or load.context)))
        host = [_Use(0, tapped * self.wishes.tap_bytes), *(on_host(m, load) for m in self.every)]
        return _total(host), _total([on_gpus(one, load) for one in self.every])

    def limits(self, load: Load) -> tuple[_Limit, _Limit]:
        """The rest is for activations and other programs."""
        host, gpu = self.uses(load)
        own = self.own
        left = max(self.memory.host - host.weights, 0)
        # A cache that does not grow takes all its memory at once, from a host that has other uses.
        of_host = _Limit(left / (2 if own.on_gpu or own.cache_grows else 4), max(left / 2, left - MARGIN))
        taken = gpu.weights + sum(sorted(map(_margin, self.every))[:-1])  # a GPU's room leaves one margin
        if not own.on_gpu and (offload := next((one.offload for one in self.every[::-1] if one.offload), None)):
            return of_host, _Limit(*[max(_room(offload) - taken, 0)] * 2)
        left = max(self.memory.gpu - taken, 0)
        return of_host, _Limit(left / 2, max(left / 2, left - 2 * MARGIN))

    def holds(self, load: Load) -> bool:
        """A context, for the fewest slots."""
        table = (self.memory.gpu if self.own.on_gpu else self.memory.host) / 100
        is_wanted = _positions(self.own, load) <= WANTED
        return load.context * self.own.table_bytes <= table and all(
            use.cache <= (limit.most if is_wanted else limit.easy)
            for use, limit in zip(self.uses(load), self.limits(load), strict=True)
        )

    def spares(self, more: Load, load: Load, trifle: float = 0) -> bool:
        """More than `load` has. trifle: what adds no more than this share is had even where memory is tight."""
        return all(
            new.cache <= max(use.cache, limit.easy, min(limit.most, (1 + trifle) * use.cache))
            for new, use, limit in zip(self.uses(more), self.uses(load), self.limits(load), strict=True)
        )


def make_plan(own: Footprint, memory: Memory, wishes: Wishes, drafters: Sequence[Footprint] = ()) -> Plan:
    """drafters: one for each worker that shares the memory, all alike. Raises UserError for impossible wishes."""
    check_context(wishes.context, own.max_context)
    if wishes.saved_gib:
        _check_saved(own, memory.host, wishes.saved_gib)
    stated = _Models([*drafters, own], memory._replace(host=memory.host - (wishes.saved_gib or 0) * GIB), wishes)
    models, context, load = _for_one_request(stated)
    if wishes.drafter_may_go and drafters:
        alone = make_plan(own, memory, replace(wishes, tap_bytes=0))
        layers = _chosen(own, models.own) or 0
        if min(context.tokens, WANTED) < alone.rank[1] or layers < (alone.layers or 0) or not _has_room(models, load):
            return replace(alone, drops_drafter=True)
    load = _for_more_requests(models, load)
    _check_cleared_caches(models.every, memory.host, load)
    offload = models.own.offload
    return Plan(
        context=context,
        slots=load.slots,
        takes=Memory(*map(sum, models.uses(load))),
        pool=load.pool if load.pool < load.slots * load.context else None,
        saved_gib=_saved_gib(models, load) if wishes.saved_gib is None else wishes.saved_gib,
        layers=_chosen(own, models.own),
        draft_layers=_chosen(drafters[0], models.every[0]) if drafters else None,
        on_gpus=(offload.layers or 0, len(offload.parts) - 1) if offload else None,
        place=offload.place if offload else "",
    )


def check_context(wanted: int, own: int) -> None:
    """Raises ModelConfigError for a context that the target does not have."""
    if wanted > own:
        raise ModelConfigError(f"--max-context {wanted} is longer than the target's context: give at most {own}")


def _longest(own: int, wishes: Wishes) -> Context:
    if not wishes.context and wishes.kv_cache_tokens and wishes.kv_cache_tokens < own:
        return Context(wishes.kv_cache_tokens, own, "which is what --kv-cache-tokens holds")
    return Context(wishes.context or own, own)


def _for_one_request(stated: _Models) -> tuple[_Models, Context, Load]:
    """The layers and the context. Where the GPUs cannot hold all layers in any case, they leave room for `WANTED`."""
    wishes = stated.wishes
    context = _longest(stated.own.max_context, stated.wishes)
    # Each is at most a quarter above the one before, and a little more or less free memory mostly changes nothing.
    steps = [size for power in range(32) for n in range(4, 8) if LEAST <= (size := n << power) < context.tokens]
    sizes = [*steps * (not wishes.context), context.tokens]
    loads = [Load(1 if wishes.slots_may_go else wishes.slots, size, size) for size in sizes]
    wanted = _last(loads, lambda load: load.context <= WANTED)
    models = _with_layers(stated, loads[0], wanted)
    load = _last(loads, models.holds)
    if load.context < wanted.context:  # the host may be what is short, and then more layers fit
        models = _with_layers(stated, loads[0], load)
    return models, context if load is loads[-1] else Context(load.context, context.own, _BY_MEMORY), load


def _for_more_requests(models: _Models, one: Load) -> Load:
    wishes = models.wishes
    slots = [one._replace(slots=count) for count in range(one.slots, wishes.slots + 1)]
    load = _last(slots, lambda more: models.spares(more, one, trifle=0.1))
    full = load.slots * load.context
    most = min(full, wishes.kv_cache_tokens or full)
    if not models.own.pools:
        return load._replace(pool=most)
    steps = range(load.context, most, max(1024, most >> 10))
    trifle = math.inf if wishes.kv_cache_tokens else 0  # a pool that is asked for may take nearly all memory
    pool = _last([*steps, most], lambda size: models.spares(load._replace(pool=size), load, trifle))
    return load._replace(pool=pool)


def _last(choices: Sequence[Choice], is_good: Callable[[Choice], bool]) -> Choice:
    """The good ones come first. If none is, the first."""
    return choices[max(bisect_left(choices, True, key=lambda one: not is_good(one)) - 1, 0)]


def _with_layers(models: _Models, least: Load, wanted: Load) -> _Models:
    """The target takes its layers first. Open layers of the drafters get what it leaves with the context `wanted`."""
    *drafters, own = models.every

    def taken(others: Sequence[Footprint], load: Load) -> float:
        return sum(sum(on_gpus(one, load)) + _margin(one) for one in others)

    def most(model: Footprint, count: int, others: Sequence[Footprint], load: Load) -> Footprint:
        if not (offload := model.offload) or offload.layers is not None:
            return model
        every = [replace(model, offload=replace(offload, layers=n)) for n in range(len(offload.parts))]
        room = _room(offload) + MARGIN * len(offload.gpus) - taken(others, load)
        return _last(every, lambda one: taken([one] * count, load) <= room)

    given = [one for one in drafters if not one.offload or one.offload.layers is not None]
    target = most(own, 1, given, least)
    if target.offload and target.offload.layers != len(target.offload.parts) - 1:
        target = most(own, 1, given, wanted)
    drafters = [most(one, len(drafters), [target], wanted) for one in drafters[:1]] * len(drafters)
    return replace(models, every=[*drafters, target])


def _chosen(stated: Footprint, settled: Footprint) -> int | None:
    return settled.offload.layers if settled.offload and settled is not stated else None


def _has_room(models: _Models, load: Load) -> bool:
    """In the drafters' memory. A cache that grows need not be full."""
    if models.own.cache_grows:
        load = Load(load.slots, *[min(LEAST, load.context)] * 2)
    where = int(models.every[0].on_gpu)
    return 0 < models.limits(load)[where].most >= models.uses(load)[where].cache


def _check_saved(own: Footprint, host: float, gib: float) -> None:
    free = host if own.on_gpu or own.offload else host - own.weight_bytes
    if not 0 < gib * GIB <= free:
        raise UserError(
            f"--prefix-cache-gib {gib:g}: only {max(free, 0) / GIB:.1f} GiB of memory are free beside the weights: "
            "give less, or leave it out"
        )


def _saved_gib(models: _Models, load: Load) -> float:
    """Of what is left, so that it shortens no context. Who has bounded the cache gets only room for states, without
    which a target that has them has few hits.
    """
    left = max(models.memory.host - sum(models.uses(load)[0]), 0)
    states = min(STATES_PER_SLOT * load.slots * models.own.saved_state_bytes, left / 2)
    texts = 0 if models.wishes.kv_cache_tokens else left / 4
    return min(MOST_SAVED_GIB, max(math.ceil(states / GIB * 10), int(texts / GIB * 10)) / 10)


def _check_cleared_caches(models: Sequence[Footprint], host: float, load: Load) -> None:
    """Weights count for at most half of the memory, because larger ones are mapped and can give way."""
    uses = [(one, on_host(replace(one, states_per_slot=0), load)) for one in models]
    needed = sum(use.cache for one, use in uses if one.cache_is_cleared)
    left = host - min(sum(use.weights for _, use in uses), host / 2)
    if needed > left:
        raise ModelConfigError(
            f"llama.cpp cannot make a cache of {load.pool:,} tokens for {load.slots} requests (it would take "
            f"{needed / GIB:.1f} GiB of the host's memory, and {left / GIB:.1f} GiB are free beside the weights): "
            "give fewer --slots, or a smaller --max-context"
        )


def _part(model: Footprint) -> Part:
    """What GPUs hold. Layers that are still open count as all."""
    if offload := model.offload:
        return offload.parts[-1 if offload.layers is None else offload.layers]
    return Part(model.weight_bytes, 1) if model.on_gpu else Part()


def on_gpus(model: Footprint, load: Load) -> _Use:
    return _use(model, _part(model), load, len(model.offload.gpus) if model.offload else 1)


def on_host(model: Footprint, load: Load) -> _Use:
    away = Part(*(size * (model.offload.apart if model.offload else 1) for size in _part(model)))
    use = _use(model, Part(model.weight_bytes - away.weight_bytes, 1 - away.cache), load, 1)
    return use._replace(cache=use.cache + load.slots * model.states_per_slot * model.saved_state_bytes)


def _use(model: Footprint, part: Part, load: Load, devices: int) -> _Use:
    position = part.cache * model.position_bytes + (devices * model.score_bytes if part.cache else 0)
    filled = min(load.context, model.max_context, model.ring) / model.ring if model.ring else 1
    states = part.cache * (load.slots * model.slot_bytes * filled + model.spare_bytes)
    return _Use(part.weight_bytes, states + _positions(model, load) * position)


def _positions(model: Footprint, load: Load) -> int:
    """The few hundred by which a step may exceed a pool lie within the margins."""
    full = load.slots * min(load.context, model.max_context)
    return min(full, load.pool) if model.pools else full


def _total(uses: Sequence[_Use]) -> _Use:
    return _Use(*map(sum, zip(*uses, strict=True)))


def _margin(model: Footprint) -> float:
    """What its process takes of the GPUs beside weights and cache."""
    gpus = len(model.offload.gpus) if model.offload else 1
    return model.margins * MARGIN * gpus if _part(model).weight_bytes else 0


def _room(offload: Offload) -> float:
    """For weights and cache on its GPUs. Under --tensor-split, the one that is full first ends it."""
    free = [max(gpu.free - MARGIN, 0) for gpu in offload.gpus]
    shares = offload.split[: len(free)]
    each = (one * sum(shares) / share for one, share in zip(free, shares, strict=False) if share)
    return min(each, default=sum(free))
