"""The plan of memory: from footprints and a machine to a context, the layers on GPUs and the room for saved prefixes.

It is arithmetic alone, and neither asks a machine nor changes an engine. Memory must hold every slot at full length,
and the prefixes that are saved beyond them, so that no load can exhaust it.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from dspark.errors import UserError
from dspark.models.config import ModelConfigError
from dspark.models.engines.footprint import Footprint, Offload, Part

GIB = 1 << 30
LEAST = 2048
"""Memory never makes the default context shorter than this."""
MARGIN = GIB
"""Of a GPU's free memory, for a process's driver context and the buffers of its passes, and for the desktop.

It is a guess: llama.cpp's own programs measure those buffers, and leave as much beyond them.
"""
MOST_SAVED_GIB = 8.0
"""Of the default for saved prefixes."""
STATES_PER_SLOT = 4
"""What a chat keeps of a recurrent target: behind its system prompt, its last question, its prompt and its answer."""


class Memory(NamedTuple):
    """Bytes for all ranks together. gpu: of those that `--device` names. An `Offload` brings its own GPUs."""

    host: float
    gpu: float = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """A context of 0, and None for saved prefixes, leave the choice to the plan."""

    slots: int
    context: int = 0
    kv_cache_tokens: int | None = None
    caches_prefixes: bool = True
    saved_gib: float | None = 0.0
    spare_slots: int = 0
    """No request gets them: on a GPU, a worker has one for the padding of its rounds."""
    tap_bytes: int = 0
    """What a verifier keeps on the host for each position."""
    drafter_may_go: bool = False
    """Without room for the drafter, the target goes on alone."""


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


@dataclass(frozen=True, slots=True)
class Plan:
    """layers, draft_layers: how many go to GPUs, where that was left open."""

    context: Context
    saved_gib: float = 0.0
    layers: int | None = None
    draft_layers: int | None = None
    drops_drafter: bool = False


class _Use(NamedTuple):
    """Of one memory. states: what the slots take with no text. token: what a further position takes in all slots."""

    weights: float = 0
    states: float = 0
    token: float = 0

    def at(self, tokens: int) -> float:
        return self.weights + self.states + tokens * self.token


def make_plan(own: Footprint, memory: Memory, wishes: Wishes, drafters: Sequence[Footprint] = ()) -> Plan:
    """drafters: one for each worker that shares the memory, all alike. Raises UserError for impossible wishes."""
    check_context(wishes.context, own.max_context)
    context = _longest(own.max_context, wishes)
    least = wishes.context or min(LEAST, context.tokens)
    if wishes.drafter_may_go and drafters and not _have_room(own, drafters, memory, wishes.slots, least):
        return replace(make_plan(own, memory, replace(wishes, tap_bytes=0)), drops_drafter=True)
    models = _with_layers([*drafters, own], wishes.slots, least)
    host = _total([_Use(token=wishes.slots * wishes.tap_bytes), *(_on_host(one, wishes.slots) for one in models)])
    saved = _set_aside(models[-1], memory.host, host.weights, wishes)
    if not wishes.context:
        context = _fitted(context, models, host, memory._replace(host=memory.host - saved * GIB), wishes)
    _check_cleared_caches(models, memory.host, wishes.slots, context.tokens)
    # Unasked, prefixes get no memory where the user has bounded the cache, or a copy from a GPU would hold up all.
    if wishes.saved_gib is None and not (wishes.kv_cache_tokens or any(one.on_gpu or one.offload for one in models)):
        quarter = max(memory.host - host.at(context.tokens), 0) / 4  # of what is left, so it shortens no context
        saved = max(saved, min(MOST_SAVED_GIB, int(quarter / GIB * 10) / 10))
    return Plan(context, saved, _chosen(own, models[-1]), _chosen(drafters[0], models[0]) if drafters else None)


def check_context(wanted: int, own: int) -> None:
    """Raises ModelConfigError for a context that the target does not have."""
    if wanted > own:
        raise ModelConfigError(f"--max-context {wanted} is longer than the target's context: give at most {own}")


def _longest(own: int, wishes: Wishes) -> Context:
    if not wishes.context and wishes.kv_cache_tokens and wishes.kv_cache_tokens < own:
        return Context(wishes.kv_cache_tokens, own, "which is what --kv-cache-tokens holds")
    return Context(wishes.context or own, own)


def _have_room(own: Footprint, drafters: Sequence[Footprint], memory: Memory, slots: int, least: int) -> bool:
    """In the drafters' memory, beside the target with the least context. They may push no layer off a GPU."""
    tokens = min(LEAST, least) if own.cache_grows else least
    if drafters[0].on_gpu:
        room = _room(own.offload) if own.offload else memory.gpu - MARGIN
        models = [*drafters, own]
        return _total(_on_gpus(one, slots) for one in models).at(tokens) + _further_margins(models) <= room
    models = [*drafters, *_with_layers([own], slots, tokens)]
    return _total(_on_host(one, slots) for one in models).at(tokens) <= memory.host


def _with_layers(models: Sequence[Footprint], slots: int, tokens: int) -> list[Footprint]:
    """Each in turn gets the most layers that fit with their cache: layers count for more than a longer context."""
    settled, taken = {}, 0.0
    for model in models:
        if id(model) not in settled:  # workers are started with one option
            choices = [model]
            if (offload := model.offload) and offload.layers is None:
                every = [replace(model, offload=replace(offload, layers=n)) for n in range(len(offload.parts))]
                left = _room(offload) - taken
                choices = [every[0], *(one for one in every if _on_gpus(one, slots).at(tokens) <= left)]
            settled[id(model)] = choices[-1]
        taken += _on_gpus(settled[id(model)], slots).at(tokens) + _margin(settled[id(model)])
    return [settled[id(model)] for model in models]


def _chosen(stated: Footprint, settled: Footprint) -> int | None:
    return settled.offload.layers if settled.offload and settled is not stated else None


def _set_aside(own: Footprint, host: float, weights: float, wishes: Wishes) -> float:
    """GiB for saved prefixes that may shorten the context: those asked for, or else a recurrent target's states,
    without which it has few hits.
    """
    if (gib := wishes.saved_gib) is None:
        wanted = min(STATES_PER_SLOT * wishes.slots * own.saved_state_bytes, max(host - weights, 0) / 4)
        return min(MOST_SAVED_GIB, math.ceil(wanted / GIB * 10) / 10)
    free = host if own.on_gpu or own.offload else host - own.weight_bytes
    if gib and not 0 < gib * GIB <= free:
        raise UserError(
            f"--prefix-cache-gib {gib:g}: only {max(free, 0) / GIB:.1f} GiB of memory are free beside the weights: "
            "give less, or leave it out"
        )
    return gib


def _fitted(context: Context, models: Sequence[Footprint], host: _Use, memory: Memory, wishes: Wishes) -> Context:
    """Caches get a share of the memory beside the weights. The rest is for activations and other programs."""
    own, slots = models[-1], wishes.slots
    gpu, margins = _total(_on_gpus(one, slots) for one in models), _further_margins(models)
    if not own.on_gpu and (offload := next((one.offload for one in models if one.offload), None)):
        on_gpus = _room(offload) - margins - gpu.weights
    else:
        on_gpus = (memory.gpu - margins - gpu.weights) / 2 * slots / (slots + wishes.spare_slots)
    # A cache that does not grow takes all its memory at once, from a host that has other uses.
    on_host = (memory.host - host.weights) / (2 if own.on_gpu or own.cache_grows else 4)
    table = (memory.gpu if own.on_gpu else memory.host) / 100
    budgets = (on_gpus - gpu.states, gpu.token), (on_host - host.states, host.token), (table, own.table_bytes)
    fitting = max(LEAST, int(min((budget / token for budget, token in budgets if token), default=context.tokens)))
    if fitting >= context.tokens:
        return context
    # A power of two, so that a little more or less free memory at the next start changes nothing.
    bound = f"as memory allows for {slots} requests at once: for more give fewer --slots, or --max-context"
    return Context(1 << fitting.bit_length() - 1, context.own, bound)


def _check_cleared_caches(models: Sequence[Footprint], host: float, slots: int, tokens: int) -> None:
    """Weights count for at most half of the memory, because larger ones are mapped and can give way."""
    uses = [(one, _on_host(replace(one, states_per_slot=0), slots)) for one in models]
    needed = sum(use.at(min(tokens, one.max_context)) - use.weights for one, use in uses if one.cache_is_cleared)
    left = host - min(sum(use.weights for _, use in uses), host / 2)
    if needed > left:
        raise ModelConfigError(
            f"llama.cpp cannot make a cache for {slots} requests of {tokens:,} tokens (it would take "
            f"{needed / GIB:.1f} GiB of the host's memory, and {left / GIB:.1f} GiB are free beside the weights): "
            "give fewer --slots, or a smaller --max-context"
        )


def _part(model: Footprint) -> Part:
    """What GPUs hold. Layers that are still open count as all."""
    if offload := model.offload:
        return offload.parts[-1 if offload.layers is None else offload.layers]
    return Part(model.weight_bytes, 1) if model.on_gpu else Part()


def _on_gpus(model: Footprint, slots: int) -> _Use:
    return _use(model, _part(model), slots, len(model.offload.gpus) if model.offload else 1)


def _on_host(model: Footprint, slots: int) -> _Use:
    away = Part() if model.offload and model.offload.shares_memory else _part(model)
    use = _use(model, Part(model.weight_bytes - away.weight_bytes, 1 - away.cache), slots, 1)
    return use._replace(states=use.states + slots * model.states_per_slot * model.saved_state_bytes)


def _use(model: Footprint, part: Part, slots: int, devices: int) -> _Use:
    token = part.cache * model.position_bytes + (devices * model.score_bytes if part.cache else 0)
    return _Use(part.weight_bytes, part.cache * (slots * model.slot_bytes + model.spare_bytes), slots * token)


def _total(uses: Iterable[_Use]) -> _Use:
    return _Use(*map(sum, zip(*uses, strict=True)))


def _margin(model: Footprint) -> int:
    """What its process takes of the GPUs beside weights and cache."""
    return MARGIN * (len(model.offload.gpus) if model.offload else 1) if _part(model).weight_bytes else 0


def _further_margins(models: Sequence[Footprint]) -> int:
    """Each model is a process, and the room on a GPU leaves the margin of one."""
    return sum(sorted(map(_margin, models))[:-1])


def _room(offload: Offload) -> float:
    """For weights and cache on its GPUs. Under --tensor-split, the one that is full first ends it."""
    free = [max(gpu.free - MARGIN, 0) for gpu in offload.gpus]
    shares = offload.split[: len(free)]
    each = (one * sum(shares) / share for one, share in zip(free, shares, strict=False) if share)
    return min(each, default=sum(free))
