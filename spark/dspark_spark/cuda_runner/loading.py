"""Puts together the runner of a target on the engine `cuda`, with its drafter if that runs in the round."""

from copy import replace
from typing import cast

from dspark.drafters.in_round.loading import load_proposer
from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.models.segments import Target
from dspark.startup.speculative import ResolvedDrafter
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import TargetOutline
from dspark_spark.cuda_runner.runner import CudaRunner


def load_runner(
    model: Target,
    outline: TargetOutline,
    drafter: ResolvedDrafter | None,
    max_prefill_tokens: int,
    *,
    favours_repetition: bool = True,
) -> CudaRunner:
    """Load the drafter, if there is one, and make room for it in the model's KV caches. Raises ModelConfigError."""
    if drafter is None:
        return CudaRunner(max_prefill_tokens)
    target = cast(PagedTarget, model)
    proposer = load_proposer(drafter.config, outline, target.decoder, favours_repetition=favours_repetition)
    target.drafter_shapes.append(proposer.kv_shape)
    if layout := model.description.layout:  # a stored prefix has this drafter's entries too
        identity = drafter.config.compatibility(outline, tokenizer_hash(outline.tokenizer())).draft_identity
        model.description = replace(model.description, layout=f"{layout}; drafter {identity!r}")
    return CudaRunner(max_prefill_tokens, drafter, proposer)
