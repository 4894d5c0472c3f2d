"""Puts together the runner of a target on the engine `cuda`, with its drafter if that runs in the round."""

import logging
from collections.abc import Callable
from copy import replace
from typing import cast

import torch

from dspark.drafters.in_round.loading import load_proposer
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.engines.on_torch.triton_trial import describe_triton_error
from dspark.models.segments import Target
from dspark.sampling.on_device.check import check_kernels
from dspark.startup.speculative import ResolvedDrafter
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import TargetOutline
from dspark_spark.cuda_runner.rank_leader import PagedGroupTarget, RankRunner
from dspark_spark.cuda_runner.runner import CudaRunner

logger = logging.getLogger(__name__)


def load_runner(
    model: Target,
    outline: TargetOutline,
    drafter: ResolvedDrafter | None,
    max_prefill_tokens: int,
    *,
    has_workers: bool = False,
    favours_repetition: bool = True,
    shortlist: int | None = None,
) -> CudaRunner:
    """Load the drafter, unless workers run it, and make room for it in the KV caches. Raises ModelConfigError."""
    target = cast(PagedTarget, model)
    make_runner: Callable[..., CudaRunner] = CudaRunner
    if isinstance(model, PagedGroupTarget):
        target = model.local_target
        make_runner = RankRunner
    has_sampler_kernels = target.decoder.operators.uses_kernels and _try_sampler(target.decoder.network.device)
    if drafter is None or has_workers:
        return make_runner(max_prefill_tokens, has_sampler_kernels, drafter)
    proposer = load_proposer(
        drafter.config, outline, target.decoder, favours_repetition=favours_repetition, shortlist=shortlist
    )
    target.drafter_shapes += proposer.kv_shapes
    if layout := model.description.layout:  # a stored prefix has this drafter's entries too
        identity = drafter.config.compatibility(outline, tokenizer_hash(outline.tokenizer())).draft_identity
        model.description = replace(model.description, layout=f"{layout}; drafter {identity!r}")
    return make_runner(max_prefill_tokens, has_sampler_kernels, drafter, proposer)


def _try_sampler(device: torch.device) -> bool:
    """Return whether the sampler's kernels agree with the CPU's sampler on this GPU, and warn if they do not."""
    logger.info("checking the GPU's sampler, which a first start has to compile")
    try:
        fault = check_kernels(device)
    except Exception as error:  # Triton's compiler, the C compiler and the driver each raise their own types
        fault = describe_triton_error(error)
    if fault:
        logger.warning("tokens are sampled on the host, which is much slower, because %s", fault)
    return fault is None
