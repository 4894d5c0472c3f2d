"""How long a context is where nobody says: the model's own, as far as memory allows.

Memory must hold every slot at full length, and the prefixes that are saved beyond them, so that no load can exhaust it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.draft_model import ModelSpec
from dspark.drafters.kind import DrafterSpec, Kind, Loading
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.mtp import network
from dspark.drafters.small_model.contexts import LINE_STATES
from dspark.errors import UserError
from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.description import Description
from dspark.models.engines.engine import LLAMA, ModelEngine, Options
from dspark.models.engines.llama_cpp import offload
from dspark.models.shapes import target_shapes
from dspark.process.host_memory import free_bytes

LEAST = 2048
"""Memory never makes the default shorter than this."""
GIB = 1 << 30
MOST_SAVED_GIB = 8.0
"""Of the default for saved prefixes."""
STATES_PER_SLOT = 4
"""What a chat keeps of a recurrent target: behind its system prompt, its last question, its prompt and its answer."""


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
class Heads:
    """What the MTP heads of local workers take together, of the GPU's memory or else of the host's."""

    fixed_bytes: float = 0
    position_bytes: int = 0
    on_gpu: bool = False

    def bytes_with(self, slots: int, tokens: int) -> float:
        return self.fixed_bytes + slots * tokens * self.position_bytes


NO_HEADS = Heads()


def heads_of(spec: mtp.MtpSpec, target: Description, options: Options, count: int) -> Heads:
    """Each worker has its own copy of the target's embedding and last matrix, and on a GPU a process's buffers."""
    config, on_gpu = replace(mtp.sizes(spec.location), tied_embeddings=target.tied_embeddings), options.device != "cpu"
    weight_bytes, position_bytes = network.footprint(config, options)
    return Heads(count * (weight_bytes + on_gpu * offload.MARGIN), count * position_bytes, on_gpu)


def has_room(target: ModelEngine, heads: Heads, memory: float, slots: int, wanted: int) -> bool:
    """Whether heads fit into the memory of their device, beside what the target has there with the least context.

    wanted: the context, if it is given. A cache that does not grow needs all of that at once.
    """
    own = target.description
    least = min(LEAST, wanted or own.max_context)
    tokens = least if own.cache_grows else wanted or least
    needed = offload.Part(0, target.weight_bytes(), 1).bytes_with(target, slots, tokens)
    if target.gpus:
        offloaded = offload.part(target).bytes_with(target, slots, tokens)
        if heads.on_gpu:  # they must push no layer off it
            needed, memory = offloaded, offload.room(target)
        elif not offload.shares_memory(target):
            needed -= min(offloaded, offload.room(target))
    elif heads.on_gpu:
        needed += offload.MARGIN
    return needed + heads.bytes_with(slots, tokens) <= memory


def check(wanted: int, config: Description) -> None:
    """Raises ModelConfigError for a context that the target does not have."""
    if wanted > config.max_context:
        raise ModelConfigError(
            f"--max-context {wanted} is longer than the target's context: give at most {config.max_context}"
        )


def check_caches(models: Sequence[ModelEngine], slots: int, tokens: int) -> None:
    """Raises ModelConfigError if the host lacks the memory for llama.cpp's caches. Their layers must be settled.

    The system grants such a cache and then kills the process that clears it. Weights count for at most half of the
    memory, because larger ones are mapped and can give way.
    """
    if all(model.name != LLAMA for model in models):
        return
    memory, parts = free_memory("cpu"), [(model, offload.host_part(model)) for model in models]
    needed = sum(
        replace(part, weight_bytes=0).bytes_with(model, slots, min(tokens, model.description.max_context))
        for model, part in parts
        if model.name == LLAMA
    )
    left = memory - min(sum(part.weight_bytes for _, part in parts), memory / 2)
    if needed > left:
        raise ModelConfigError(
            f"llama.cpp cannot make a cache for {slots} requests of {tokens:,} tokens (it would take "
            f"{needed / GIB:.1f} GiB of the host's memory, and {left / GIB:.1f} GiB are free beside the weights): "
            "give fewer --slots, or a smaller --max-context"
        )


def check_drafter(spec: DrafterSpec, loading: Loading) -> None:
    """`check_caches` for a worker whose length and layers are settled."""
    if isinstance(spec, ModelSpec):
        check_caches([spec.engine(loading.options)], loading.slots, loading.length)


def of_target(
    target: ModelEngine,
    memory: float,
    *,
    slots: int,
    kv_cache_tokens: int | None = None,
    beside: Sequence[ModelEngine] = (),
    heads: Heads = NO_HEADS,
    tap_bytes: int = 0,
    host_memory: float | None = None,
    spare: int = 0,
) -> Context:
    """memory: bytes for the whole model and its cache, on all ranks together. beside: draft models that share them.

    tap_bytes: what a token's taps take of that memory, or of `host_memory` where the model is on a GPU.
    spare: further slots, which no request gets.
    """
    own, models = target.description, (target, *beside)
    context = _longest(own, kv_cache_tokens)
    memory -= heads.fixed_bytes
    token_bytes = heads.position_bytes + sum(_token_bytes(model) for model in models)
    if host_memory is None:
        token_bytes += tap_bytes
    else:
        context = _within(context, host_memory / 2, slots, tap_bytes)
    budget = (memory - sum(model.weight_bytes() for model in models)) * _share(target.options.device, own.cache_grows)
    states = sum(_state_bytes(model, slots) for model in models)
    return _within(context, budget * slots / (slots + spare) - states, slots, token_bytes)


def of_offloaded(
    target: ModelEngine,
    host_memory: float,
    *,
    slots: int,
    wanted: int = 0,
    kv_cache_tokens: int | None = None,
    beside: Sequence[ModelEngine] = (),
    heads: Heads = NO_HEADS,
    tap_bytes: int = 0,
) -> Context:
    """As `of_target`, where llama.cpp puts layers on GPUs. wanted: the context, if it is given.

    It also settles how many layers `auto` means, in the options of each engine: the drafters get their room first,
    and layers count for more than a context beyond the least.
    """
    own, models = target.description, (*beside, target)
    context = Context(wanted, own.max_context) if wanted else _longest(own, kv_cache_tokens)
    least, on_gpu = wanted or min(LEAST, context.tokens), heads if heads.on_gpu else NO_HEADS
    taken = on_gpu.bytes_with(slots, least)
    for model in models:
        offload.fit(model, slots, least, taken)
        taken += offload.part(model).bytes_with(model, slots, least) + offload.margin(model)
    if wanted:
        return context
    parts, first = [(model, offload.part(model)) for model in models], next(one for one in models if one.gpus)
    fixed, with_a_token = (
        on_gpu.bytes_with(slots, n) + sum(part.bytes_with(model, slots, n) for model, part in parts) for n in (0, 1)
    )
    gpu_token_bytes = round((with_a_token - fixed) / slots)
    margins = sorted(map(offload.margin, models))[:-1]  # each is a process, and `room` leaves the margin of one
    context = _within(context, offload.room(first) - fixed - sum(margins), slots, gpu_token_bytes)
    host_memory -= heads.fixed_bytes + sum(model.weight_bytes() + _state_bytes(model, slots) for model in models)
    token_bytes = tap_bytes + heads.position_bytes + sum(_token_bytes(model) for model in models)
    if not offload.shares_memory(first):
        host_memory += fixed
        token_bytes = tap_bytes + heads.position_bytes - on_gpu.position_bytes
        for model in models:
            if share := offload.host_part(model).cache:
                token_bytes += round(share * model.description.position_bytes) + offload.score_bytes(model)
    return _within(context, host_memory * _share("cpu", own.cache_grows), slots, token_bytes)


def _longest(own: Description, kv_cache_tokens: int | None) -> Context:
    if kv_cache_tokens and kv_cache_tokens < own.max_context:
        return Context(kv_cache_tokens, own.max_context, "which is what --kv-cache-tokens holds")
    return Context(own.max_context, own.max_context)


def check_saved(gib: float, memory: float) -> None:
    """Raises UserError if so much is asked for saved prefixes, and only `memory` bytes are free beside the weights."""
    if gib and not 0 < gib * GIB <= memory:
        raise UserError(
            f"--prefix-cache-gib {gib:g}: only {max(memory, 0) / GIB:.1f} GiB of memory are free beside the weights: "
            "give less, or leave it out"
        )


def saved_gib(models: Sequence[ModelEngine], memory: float, slots: int, tokens: int, tap_bytes: int) -> float:
    """The default for saved prefixes: a quarter of what the weights and full slots leave, so it shortens no context."""
    slot = tokens * (tap_bytes + sum(_token_bytes(model) for model in models))
    left = memory - sum(model.weight_bytes() + _state_bytes(model, slots) for model in models) - slots * slot
    return min(MOST_SAVED_GIB, int(max(left, 0) / 4 / GIB * 10) / 10)


def states_gib(own: Description, memory: float, slots: int) -> float:
    """The least default for saved prefixes, since a recurrent target has few hits without saved states.

    memory: the host's bytes beside the weights. Unlike the rest of that default, this may shorten the context.
    """
    wanted = min(STATES_PER_SLOT * slots * own.slot_bytes, max(memory, 0) / 4) if own.saves_states else 0
    return min(MOST_SAVED_GIB, math.ceil(wanted / GIB * 10) / 10)


def of_drafter(kind: Kind, spec: DrafterSpec, loading: Loading, memory: float) -> Context:
    """For a worker; one that is given a length keeps it, as far as the drafter reaches."""
    if loading.length:
        return Context(min(loading.length, spec.max_context), spec.max_context)
    slots, spare = loading.slots, int(loading.device != "cpu")  # a further slot takes the padding of its rounds
    if isinstance(spec, ModelSpec):
        return of_target(spec.engine(loading.options), memory, slots=slots, spare=spare)
    context, sizes = Context(spec.max_context, spec.max_context), kind.sizes(spec.location)
    if spec.tail is not None:  # it keeps a window, and only its table of rotations grows with the context
        return _within(context, memory / 100, 1, 8 * sizes.head_dim)
    assert isinstance(sizes, DecoderConfig | DrafterConfig)  # every other network keeps a window
    width = 4 if loading.dtype == "fp32" else 2
    budget = (memory - width * parameters(sizes)) * _share(loading.device, loading.options.packed)
    token_bytes = 2 * sizes.layers * sizes.kv_heads * sizes.head_dim * width
    return _within(context, budget * slots / (slots + spare), slots, token_bytes)


def with_layers(spec: DrafterSpec, loading: Loading) -> tuple[Context, Loading] | None:
    """For a worker whose draft model goes to llama.cpp's GPUs: its context, and its loading with the layers settled."""
    if not isinstance(spec, ModelSpec) or not (engine := spec.engine(loading.options)).gpus:
        return None
    context = of_offloaded(engine, free_memory("cpu"), slots=loading.slots, wanted=loading.length)
    return context, replace(loading, engine_options=engine.options)


def free_memory(device: str, *, steady: bool = False) -> int:
    """Bytes that a process can still take, also in a container. steady: all of them, which every node can agree on."""
    if device != "cpu":
        import torch

        return torch.cuda.mem_get_info(torch.device(device))[steady]
    return free_bytes(steady=steady)


def _within(context: Context, budget: float, slots: int, token_bytes: int) -> Context:
    fitting = int(max(budget, 0)) // (slots * token_bytes) if token_bytes else context.tokens
    if max(fitting, LEAST) >= context.tokens:
        return context
    # A power of two, so that a little more or less free memory at the next start changes nothing.
    tokens = 1 << max(fitting, LEAST).bit_length() - 1
    bound = f"as memory allows for {slots} requests at once: for more give fewer --slots, or --max-context"
    return Context(tokens, context.own, bound)


def _token_bytes(model: ModelEngine) -> int:
    return model.description.position_bytes + offload.score_bytes(model)


def _state_bytes(model: ModelEngine, slots: int) -> int:
    """Of all slots, and beside them. The states that a target saves count as saved prefixes."""
    saves = model.description.saves_states and model.options.role == "draft model"
    return slots * model.description.slot_bytes * (1 + LINE_STATES * saves) + model.description.spare_bytes


def _share(device: str, cache_grows: bool) -> float:
    """Of the memory beside the weights; the rest is for activations, a drafter and other programs.

    A cache that does not grow takes all its memory at once, from a host that has other uses.
    """
    return 0.25 if device == "cpu" and not cache_grows else 0.5


def parameters(sizes: DecoderConfig | DrafterConfig) -> int:
    """The numbers in its matrices."""
    if isinstance(sizes, DecoderConfig):
        return sum(math.prod(shape) for shape in target_shapes(sizes).values() if len(shape) == 2)
    layer = 2 * (sizes.heads + sizes.kv_heads) * sizes.head_dim + 3 * sizes.intermediate_size
    return sizes.hidden_size * (sizes.layers * layer + 2 * sizes.vocab_size)
