"""Start-up runs one way: locate, describe, choose, fit, download, load. Each step takes the result of the one before.

`targets.source.locate` is the first, and `dspark_spark.build` the last. Until `download`, a model of the hub has only
its headers here, so the user learns of a refusal, and of the plan, before waiting for its weights.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from dspark.drafters.mtp import companion
from dspark.drafters.reach import cached_taps, held_taps
from dspark.models.config import ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import PACKED, Options
from dspark.models.segments import FINAL_NORM
from dspark.startup import admission, memory
from dspark.startup.pair import Described, Pair, find_pair
from dspark.startup.plan import GIB, Memory, Wishes, make_plan
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.outline import SourceOutline
from dspark.targets.source import LocatedTarget

Say = Callable[[str], None]


def describe(located: LocatedTarget, options: Options) -> Described:
    """The first engine that takes the files says what the target is. Raises ModelConfigError."""
    with located.files.named():
        engine = register.choose(located.source, options)
        outline = SourceOutline(located.source, engine.description, awaited=located.files)
        if outline.gguf is not None and companion.is_one(outline.gguf):
            raise ModelConfigError(f"{located.name} is an MTP head and no model: name its model, and this as --drafter")
        if not located.files.is_whole:
            outline.tokenizer()
    return Described(located, engine, outline)


def choose(
    target: Described, wanted: SpeculativeConfig, say: Say, *, has_workers: bool | None = None, local: int = 0
) -> Pair:
    """What drafts for it. See `find_pair`."""
    with target.located.files.named():
        return find_pair(target, wanted, say, has_workers=has_workers, local=local)


def fit(
    pair: Pair,
    wishes: Wishes,
    say: Say,
    workers: Options | None = None,
    count: int = 0,
    memories: int = 1,
    free: Memory | None = None,
) -> Pair:
    """The pair with its plan, and without a drafter for which there is no room. Raises UserError.

    workers, count: options and number of those that will run the drafter on this machine. memories: see `memory_for`.
    free: of another machine.
    """
    if free is None:
        admit(pair.target, memories)
    own = pair.engine.footprint()
    described = pair.engine.description
    drafter = pair.drafter
    # Workers and taps are not split: the one rank beside them must have room for all of them.
    drafters = [drafter.config.footprint(workers)] * count * memories if drafter and workers and count else []
    caches = wishes.caches_prefixes and described.copies_prefixes
    if not (caches and (described.saves_prefixes or described.saves_states)):
        wishes = replace(wishes, saved_gib=0.0)
    if drafter:
        # Taps are in bf16. With the cache, as many again are kept of requests that have ended.
        tap_bytes = 2 * drafter.config.tap_width * (1 + caches) * (1 if own.on_gpu else memories)
        if drafter.config.reach:
            held = held_taps(drafter.config, own.max_context)
            cached = cached_taps(drafter.config, own.max_context, described.saves_states) if caches else held
            wishes = replace(wishes, tap_context=(held + cached) // 2)
        # The DSpark drafters that ship are tiny. A head that shares the target's matrices goes only if the plan is
        # cramped.
        is_large = not pair.in_process.is_inside if pair.in_process else drafter.in_passes
        wishes = replace(wishes, tap_bytes=tap_bytes, drafter_may_go=not pair.is_named and is_large)
    free = free or memory.memory_for([own, *drafters], pair.engine.options.device, memories)
    plan = make_plan(own, free, wishes, drafters)
    is_alone = pair.engine.options.ranks == 1  # ranks on other nodes would not hear of another cache
    if wishes.cache_may_narrow and plan.is_cramped and is_alone and pair.engine.dtype.startswith(PACKED):
        with suppress(ModelConfigError):  # not every engine and model has such a cache
            options = replace(pair.engine.options, engine=pair.engine.name, kv_cache_dtype="int8")
            narrow = describe(pair.target.located, options)
            if (other := make_plan(narrow.engine.footprint(), free, wishes, drafters)).rank > plan.rank:
                pair, plan = replace(pair, target=narrow), replace(other, narrows_cache=True)
    if plan.is_cramped and pair.in_process and not pair.is_named:
        alone = make_plan(pair.engine.footprint(), free, replace(wishes, tap_bytes=0))
        plan = replace(alone, drops_drafter=True, narrows_cache=plan.narrows_cache) if alone.rank > plan.rank else plan
    if plan.drops_drafter and pair.has_others:
        say("only other machines will draft, because a drafter here would take memory from the target")
        return fit(replace(pair, drafts_here=False), wishes, say, workers, 0, memories, free)
    if plan.drops_drafter:
        assert drafter is not None
        name = "mtp" if FINAL_NORM in drafter.config.target_layer_ids else drafter.directory
        pair = pair.with_copies(
            f"the drafter ({count * drafters[0].weight_bytes / GIB:.1f} GiB and its cache) would take memory from the "
            f"target's layers or context: run `dspark worker` elsewhere, or insist with --drafter {name}",
            say,
        )
    say(str(plan))
    return replace(pair, plan=plan)


def admit(target: Described, memories: int = 1) -> None:
    """The part of `fit` that a caller without a plan needs too."""
    if not target.located.files.is_whole:
        engine = target.engine
        admission.admit(target, memory.memory_for([engine.footprint()], engine.options.device, memories, steady=True))


def download_target(target: Described) -> Described:
    """Raises ModelConfigError."""
    if target.located.files.is_whole:
        return target
    target.located.download()
    return describe(target.located, target.engine.options)


def download(pair: Pair, say: Say) -> Pair:
    """The pair on whole files, with the layers of its plan: ready to be loaded. Raises ModelConfigError."""
    try:
        if pair.drafter:
            pair.drafter.config.download()
    except ModelConfigError as error:
        if pair.is_named:
            raise
        pair = pair.with_copies(str(error), say)
    if (target := download_target(pair.target)) is not pair.target:
        # The choice stands. But a drafter that lies in the target's files was read from their headers.
        again = partial(find_pair, target, pair.speculative, lambda line: None, has_workers=True, local=pair.local)
        pair = replace(pair, target=target)
        try:
            pair = replace(pair, drafter=pair.drafter and again().drafter)
        except ModelConfigError as error:  # a companion file is downloaded only now
            if pair.is_named:
                raise
            pair = pair.with_copies(str(error), say)
    if pair.plan and pair.plan.layers is not None:
        pair.engine.options = replace(pair.engine.options, n_gpu_layers=pair.plan.layers)
    if pair.in_process and pair.in_process.is_inside:
        pair.engine.options = replace(pair.engine.options, with_head=True)
    return pair
