"""What a server's memory allows: its context, its saved prefixes, and an MTP head beside the target."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from dspark.app import binding, llama_options
from dspark.app.console import say
from dspark.app.settings import Machine
from dspark.models.engines.engine import ModelEngine, Options
from dspark.process.device_health import check_device

if TYPE_CHECKING:
    from dspark.app.placement import Place
    from dspark.startup.context_length import Context, Heads
    from dspark.startup.pair import Pair
    from dspark.startup.speculative import ResolvedDrafter


def within_memory(machine: Machine, pair: Pair, speculative: str, place: Place | None = None, workers: int = 0) -> Pair:
    """The pair with copies in place of an MTP head that nobody has named and that local workers have no room for."""
    from dspark.startup import context_length
    from dspark.startup.speculative import SUFFIX, parse

    wanted, memories = parse(speculative), place.memories(machine.device) if place else 1
    if wanted.method or wanted.model or not (heads := _heads(machine, pair, workers * memories)).fixed_bytes:
        return pair
    check_device(machine.device)
    memory = context_length.free_memory(machine.device) * memories
    if context_length.has_room(pair.engine, heads, memory, machine.slots, machine.max_context):
        return pair
    say(
        "warning: drafts are copied from each request's own text instead, because the target leaves no room for the "
        f"MTP head ({heads.fixed_bytes / memories / context_length.GIB:.1f} GiB and its cache): give fewer --slots, "
        "run `dspark worker` elsewhere, or insist with --drafter mtp"
    )
    return replace(pair, speculative=wanted.model_copy(update={"method": SUFFIX}), drafter=None)


def _heads(machine: Machine, pair: Pair, count: int) -> Heads:
    """Of so many workers of this machine; nothing for other drafters."""
    from dspark.drafters.mtp.kind import MtpSpec
    from dspark.startup import context_length

    spec = pair.drafter and pair.drafter.config
    if not count or not isinstance(spec, MtpSpec):
        return context_length.NO_HEADS
    options = binding.fill(Options, llama_options.of_local_worker(machine))
    return context_length.heads_of(spec, pair.engine.description, options, count)


def with_context(machine: Machine, pair: Pair, place: Place | None = None, workers: int = 0) -> Machine:
    """A prepared machine with its context and its memory for saved prefixes chosen, if nobody has. Says what they are;
    raises UserError for wrong ones.

    workers: how many will run the drafter on the same device, with the same context.
    """
    from dspark.startup import context_length

    own = pair.engine.description
    context_length.check(machine.max_context, own)
    model = draft_model(machine, pair.drafter) if workers else None
    on_cpu = machine.device == "cpu"
    context = context_length.Context(machine.max_context, own.max_context)
    caches = machine.enable_prefix_caching and own.copies_prefixes
    saved = machine.prefix_cache_gib if caches and (own.saves_prefixes or own.saves_states) else 0.0
    # Workers and taps are not split: the one rank beside them must have room for all of them.
    memories = place.memories(machine.device) if place else 1
    heads, beside = _heads(machine, pair, workers * memories), [model] * workers * memories if model else []
    for_states = 0.0
    if saved is None and own.saves_states:
        weights = heads.fixed_bytes + sum(one.weight_bytes() for one in (pair.engine, *beside)) if on_cpu else 0
        for_states = context_length.states_gib(own, context_length.free_memory("cpu") - weights, machine.slots)
    offloads = pair.engine.gpus or (model and model.gpus and on_cpu)
    if saved is None and (machine.kv_cache_tokens or offloads or not on_cpu):
        saved = 0.0  # the user has bounded the cache; or a copy from the GPU would hold up all requests unasked
    if offloads:
        context = _offloaded_context(machine, pair, [model] * workers if model else [], heads, saved or for_states)
        machine = replace(machine, n_gpu_layers_draft=model.options.n_gpu_layers) if model else machine
    elif not machine.max_context or saved != 0:
        check_device(machine.device)
        tap_bytes = 2 * pair.drafter.config.tap_width * (memories if on_cpu else 1) if pair.drafter else 0
        tap_bytes *= 2 if caches else 1  # as many again are kept of requests that have ended
        host = context_length.free_memory("cpu") * (memories if on_cpu else 1)
        if saved:
            context_length.check_saved(saved, host - (pair.engine.weight_bytes() if on_cpu else 0))
            host -= int(saved * context_length.GIB)
        if not machine.max_context:
            left = host - for_states * context_length.GIB
            context = context_length.of_target(
                pair.engine,
                left if on_cpu else context_length.free_memory(machine.device) * memories,
                slots=machine.slots,
                kv_cache_tokens=machine.kv_cache_tokens,
                beside=beside,
                heads=heads,
                tap_bytes=tap_bytes,
                host_memory=None if on_cpu else left,
            )
        if saved is None:
            left = host - heads.bytes_with(machine.slots, context.tokens)
            saved = context_length.saved_gib([pair.engine, *beside], left, machine.slots, context.tokens, tap_bytes)
    context_length.check_caches([pair.engine, *beside], machine.slots, context.tokens)
    saved = max(saved or 0.0, for_states)
    say(str(context))
    if saved:
        say(f"up to {saved:g} GiB of memory keep cached prefixes beyond the slots (--prefix-cache-gib)")
    return replace(machine, max_context=context.tokens, prefix_cache_gib=saved)


def _offloaded_context(
    machine: Machine, pair: Pair, beside: list[ModelEngine], heads: Heads, saved_gib: float
) -> Context:
    """Where llama.cpp uses GPUs. This also settles, in each engine's options, how many layers `auto` means."""
    from dspark.startup import context_length

    host = context_length.free_memory("cpu")
    context_length.check_saved(saved_gib if machine.prefix_cache_gib else 0.0, host)
    return context_length.of_offloaded(
        pair.engine,
        host - saved_gib * context_length.GIB,
        slots=machine.slots,
        wanted=machine.max_context,
        kv_cache_tokens=machine.kv_cache_tokens,
        beside=beside,
        heads=heads,
        tap_bytes=4 * pair.drafter.config.tap_width if pair.drafter else 0,
    )


def draft_model(machine: Machine, drafter: ResolvedDrafter | None) -> ModelEngine | None:
    """The engine that a worker of this machine takes for a draft model; None for other drafters. Raises UserError."""
    from dspark.drafters.draft_model import ModelSpec

    spec = drafter and drafter.config
    options = binding.fill(Options, llama_options.of_local_worker(machine))
    return spec.engine(options) if isinstance(spec, ModelSpec) else None
