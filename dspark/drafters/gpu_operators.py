"""Chooses the operators of a drafter on a worker's GPU: the kernels of the engine `cuda`, or their reference."""

import logging
from collections.abc import Collection

import torch

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_cuda import trial
from dspark.models.engines.on_cuda.engine import find_gpu_obstacle, find_unsupported_feature
from dspark.models.engines.on_cuda.paged_attention import PagedOperators
from dspark.models.engines.on_torch.kept_formats import MatrixFormat

logger = logging.getLogger(__name__)


def choose_operators(
    device: str, dtype: torch.dtype, config: DecoderConfig, formats: Collection[MatrixFormat] = (MatrixFormat.FLOATS,)
) -> PagedOperators:
    """Return the kernels if they can compute layers like those of `config` here. Otherwise say why they cannot."""
    if dtype is not torch.bfloat16:
        obstacle: str | None = "the kernels compute in bf16 only"
    elif feature := find_unsupported_feature(config):
        obstacle = f"it has {feature}"
    else:
        obstacle = find_gpu_obstacle(device) or trial.find_kernel_fault(device, config, formats)
    if obstacle:
        logger.warning("the drafter runs on plain torch, which is slower, because %s", obstacle)
        return PagedOperators()
    from dspark.models.engines.on_cuda.triton_operators import TritonOperators

    return TritonOperators(torch.device(device))
