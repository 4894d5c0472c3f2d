"""Starts servers and their drafters without HTTP, for benchmarks, `dspark prove` and tests.

These callers usually give every size themselves, so that their results do not depend on the machine's free memory.

A `ModelPair` is a target with its drafter, and `AUTO` leaves a size to dspark.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING

from dspark.app.console import say
from dspark.app.serving import model_setup, process_setup, verifier_setup
from dspark.app.serving.model_setup import ResolvedModel
from dspark.models.engines.engine import PACKED
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark.startup.request import AUTO, given_or
from dspark.startup.settings import ModelOptions
from dspark.startup.settings.verifier import VerifierOptions
from dspark.startup.worker_origin import WorkerOrigin

if TYPE_CHECKING:
    from dspark.startup.pair import ModelPair
    from dspark.startup.speculative import ResolvedDrafter
    from dspark_spark.build import LoadedVerifier


def prepare_options(
    target: str, device: str, dtype: str, threads: int | None, slots: int, max_context: int, quantization: str = "none"
) -> ModelOptions:
    """Configure this process for a command that has only some of the model options, and return all of them.

    The prefix cache is off, because benchmarks time repeated prompts.
    """
    options = ModelOptions(
        target=target,
        device=device,
        dtype=dtype,
        threads=threads or AUTO,
        slots=slots,
        max_context=max_context,
        quantization=quantization,
        enable_prefix_caching=False,
    )
    process_setup.prepare(options)
    return process_setup.pin_runtime(options)


def open_pair(
    options: ModelOptions,
    speculative: str,
    log: Callable[[str], None] = say,
    *,
    worker_origin: WorkerOrigin = WorkerOrigin.CALLER,
) -> ModelPair:
    """Choose the drafter and download both models, without a memory plan."""
    from dspark.startup import steps
    from dspark.startup.speculative import parse

    speculative_config = parse(speculative)
    target = model_setup.describe(options)
    steps.admit(target)
    return steps.download(steps.choose(target, speculative_config, log, worker_origin=worker_origin), log)


def resolve_drafter(target: str, speculative: str) -> ResolvedDrafter | None:
    """Return the drafter that a --speculative-config selects for the target, or None if no worker is needed."""
    return open_pair(ModelOptions(target, dtype=PACKED), speculative, lambda line: None).drafter


def resolve_model(options: ModelOptions, pair: ModelPair) -> ResolvedModel:
    """Return the model with the given sizes. The memory is planned only if the context is left to dspark."""
    from dspark.startup.memory_use import CacheShape

    if options.max_context is AUTO:
        return model_setup.fit(options, pair)
    slots = given_or(options.slots, VERIFIER_SLOTS)
    kv_cache_tokens = given_or(options.kv_cache_tokens, slots * options.max_context)
    return ResolvedModel(
        requested=options,
        pair=pair,
        shape=CacheShape(slots, options.max_context, kv_cache_tokens),
        prefix_cache_gib=given_or(options.prefix_cache_gib, 0.0),
        gpu_layers=None,
        draft_gpu_layers=None,
    )


def load_spark(options: ModelOptions, verifier: VerifierOptions) -> LoadedVerifier:
    """Open the pair quietly, and load a verifier whose workers the caller has started."""
    worker_origin = WorkerOrigin.USER if verifier.has_user_workers else WorkerOrigin.NONE
    pair = open_pair(options, verifier.decoding.speculative, lambda line: None, worker_origin=worker_origin)
    model = resolve_model(options, pair)
    return verifier_setup.load_spark(model.pair, verifier_setup.spark_settings(model, verifier))
