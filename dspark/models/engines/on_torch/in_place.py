"""Copies new weights into the tensors of a network on a GPU, so that no address changes and no VRAM is allocated.

Invariant: the layers of such a network keep only views of its `placed_weights`. `placing` gives each its final form.
"""

from collections.abc import Callable, Iterator, Mapping

import torch
from torch import Tensor

from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.decoder import TargetModel
from dspark.models.engines.on_torch.kept_formats import MatrixFormat
from dspark.models.engines.on_torch.loading import read_target_weights
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.placing import joined_weights
from dspark.models.files.target_source import TargetSource


def stage_copy(network: TargetModel, source: TargetSource) -> Callable[[], None]:
    """Read the weights of `source` into host memory, and return the function that copies them into `network`.

    Raises ModelConfigError unless each tensor has the format and the shape of the one that it is to overwrite.
    """
    weights = read_target_weights(source, network.share, keeps_all=network.operators.takes_all_formats)
    on_host = dict(_list_tensors(joined_weights(network.config, weights, torch.device("cpu"), network.dtype)))
    on_device = dict(_list_tensors(network.placed_weights))
    host_forms, device_forms = (
        {(key, tensor.shape, tensor.dtype) for key, tensor in tensors.items()} for tensors in (on_host, on_device)
    )
    if differing_names := [name for (name, _, _), _, _ in host_forms ^ device_forms]:
        raise ModelConfigError(
            f"{min(differing_names)} is quantised differently than the loaded one: save it in the same format"
        )

    @torch.inference_mode()
    def copy() -> None:
        for key, tensor in on_device.items():
            tensor.copy_(on_host[key])
        torch.cuda.synchronize(network.device)  # the next pass may run in another stream

    return copy


def _list_tensors(weights: Mapping[str, Tensor | Matrix]) -> Iterator[tuple[tuple[str, MatrixFormat, str], Tensor]]:
    """Yield every tensor of these weights, under its name, its format and its part of a quantised matrix."""
    for name, weight in weights.items():
        matrix = weight if isinstance(weight, Matrix) else Matrix(weight)
        for part, tensor in {"codes": matrix.codes, "scales": matrix.scales, "factors": matrix.factors}.items():
            if tensor is not None:
                yield (name, matrix.format, part), tensor
