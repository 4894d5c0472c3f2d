"""Resolves the settings that depend only on the machine, dtype and threads, and configures the process for them.

It also turns the user's `ModelOptions` into the `ModelEngineOptions` of an *engine*, the backend that computes a model:
packed (dspark's CPU kernels), torch or llama.cpp. `given_or` replaces `AUTO`, a value that the user has left to dspark.
"""

import logging
from copy import replace

from dspark.app.options import llama_options
from dspark.app.serving import cores
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.native import step_library
from dspark.startup.request import given_or
from dspark.startup.settings import ModelOptions

logger = logging.getLogger(__name__)


def resolve_dtype(options: ModelOptions) -> str:
    """Return the requested dtype, or else the dtype that suits this machine."""
    return cores.choose_dtype(options.dtype, options.device, options.engine)


def resolve_threads(options: ModelOptions) -> int:
    """Return the requested number of threads, or else the number that suits this machine."""
    return cores.choose(given_or(options.threads, None)).threads


def pin_runtime(options: ModelOptions) -> ModelOptions:
    """Return options that make a child process use this process's dtype and threads."""
    return replace(options, dtype=resolve_dtype(options), threads=resolve_threads(options))


def prepare(options: ModelOptions) -> None:
    """Configure this process's threads and allocator. Call it before torch is imported.

    Raises UserError for options that no engine accepts together, so that they are refused before any download.
    """
    cores.prepare(cores.choose(given_or(options.threads, None)))
    register.candidates(engine_options(options))
    slow_reason = step_library.why_slow() if options.device == "cpu" else None
    if slow_reason:
        logger.warning(slow_reason)


def engine_options(options: ModelOptions) -> ModelEngineOptions:
    """Return the options by which a model engine is chosen and configured."""
    return ModelEngineOptions(
        engine=options.engine,
        device=options.device,
        dtype=resolve_dtype(options),
        threads=resolve_threads(options),
        may_use_efficiency_cores=cores.may_use_efficiency_cores(),
        allows_zero_weights=options.allow_zero_weights,
        quantization=options.quantization,
        kv_cache_dtype=options.kv_cache_dtype,
        max_num_batched_tokens=given_or(options.max_num_batched_tokens, None),
        ubatch_size=given_or(options.ubatch_size, None),
        n_gpu_layers=options.n_gpu_layers,
        tensor_split=options.tensor_split,
        n_cpu_moe=given_or(options.n_cpu_moe, 0),
        moe_cache_mib=options.moe_cache_mib,
        mmap_experts=options.mmap_experts,
        cache_type_k=options.cache_type_k,
        cache_type_v=options.cache_type_v,
        flash_attn=options.flash_attn,
        pooling=options.pooling,
        rpc=options.rpc,
    )


def draft_engine_options(options: ModelOptions) -> ModelEngineOptions:
    """Return the engine options of a server's local drafter."""
    return engine_options(llama_options.for_local_worker(options))
