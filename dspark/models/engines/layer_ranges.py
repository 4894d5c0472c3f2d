"""Cuts a decoder into pipeline stages, each a range of consecutive layers, and estimates what each layer costs.

A pipeline stage is itself a decoder, whose layers count from 0. The last stage also has everything outside the layers:
the embedding, the final norm and the LM head.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from copy import replace
from typing import NamedTuple

from dspark.models.config import DecoderConfig, ModelConfigError
from dspark.models.description import layer_of_tap
from dspark.models.shapes import target_shapes

_LAYER_PREFIX = "model.layers."


class LayerCost(NamedTuple):
    """The compute and the memory of one layer, or of everything outside the layers.

    `position_bytes` is its KV cache for one token, and `slot_bytes` is its recurrent state or sliding window for one
    request.
    """

    products: float
    """The number of weights that one token is multiplied with."""
    weight_bytes: float
    position_bytes: int = 0
    slot_bytes: int = 0
    file_bytes: int = 0
    """The disk space of its tensors, for a machine that downloads them."""


class ModelCosts(NamedTuple):
    """The costs of a model's layers, and of its `ends`: the embedding, the final norm and the LM head."""

    layers: Sequence[LayerCost]
    ends: LayerCost


def check_stages(config: DecoderConfig, stage_count: int) -> None:
    """Raise ModelConfigError unless the model can be cut into this many pipeline stages."""
    if stage_count == 1:
        return

    def refusal(reason: str, remedy: str = "give 1") -> ModelConfigError:
        return ModelConfigError(reason, option="--pipeline-parallel-size", value=stage_count, remedy=remedy)

    if config.reusing_layers:
        raise refusal("a model whose layers share their KV cache (num_kv_shared_layers) cannot be cut")
    if config.layer_input_size:
        raise refusal("a model with per-layer embeddings (hidden_size_per_layer_input) cannot be cut")
    if stage_count > config.layers:
        reason = f"the model has {config.layers} layers, and each pipeline stage needs one"
        raise refusal(reason, f"give at most {config.layers}")


def slice_config(config: DecoderConfig, layers: range) -> DecoderConfig:
    """Return the config of the pipeline stage that has these layers.

    It keeps `delta_net` even without a recurrent layer, so that all pipeline stages track rollbacks alike.
    """

    def renumber(indices: Iterable[int]) -> tuple[int, ...]:
        return tuple(index - layers.start for index in indices if index in layers)

    delta_net = config.delta_net and replace(config.delta_net, layers=renumber(config.delta_net.layers))
    ngrams = None
    if config.ngrams and config.ngrams.layer in layers:
        ngrams = replace(config.ngrams, layer=config.ngrams.layer - layers.start)
    return replace(
        config,
        layers=len(layers),
        unrotated_layers=renumber(config.unrotated_layers),
        windows=config.windows[layers.start : layers.stop],
        delta_net=delta_net,
        ngrams=ngrams,
    )


def find_layer(name: str) -> int | None:
    """Return the layer to which a tensor belongs, or None if it lies outside the layers."""
    if not name.startswith(_LAYER_PREFIX):
        return None
    return int(name.removeprefix(_LAYER_PREFIX).partition(".")[0])


def holds_tensor(config: DecoderConfig, layers: range, name: str) -> bool:
    """Return whether the pipeline stage with these layers reads the tensor of this Hugging Face name."""
    layer = find_layer(name)
    return layers.stop == config.layers if layer is None else layer in layers


def slice_tensors[Tensor](config: DecoderConfig, layers: range, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a pipeline stage's tensors, under the names that they have in `slice_config`."""
    stage_tensors = {}
    for name, tensor in tensors.items():
        if not holds_tensor(config, layers, name):
            continue
        if (layer := find_layer(name)) is not None:
            name = name.replace(f"{_LAYER_PREFIX}{layer}.", f"{_LAYER_PREFIX}{layer - layers.start}.", 1)
        stage_tensors[name] = tensor
    return stage_tensors


def select_taps(layer_count: int, layers: range, tap_layers: Iterable[int]) -> list[int]:
    """Return the entries of `tap_layers` that the pipeline stage with these layers writes.

    A layer's tap is taken at the input of the next layer, and so belongs to the next layer's pipeline stage.
    """
    return [tap for tap in tap_layers if min(layer_of_tap(tap) + 1, layer_count - 1) in layers]


def count_products(config: DecoderConfig, *, all_experts: bool = False) -> list[float]:
    """Return the number of weights that a token is multiplied with in each layer. `all_experts` counts idle experts."""
    products = [0.0] * config.layers
    for name, shape in target_shapes(config).items():
        if (layer := find_layer(name)) is None:
            continue
        active_fraction = 1.0
        if config.experts and ".mlp.experts." in name and not all_experts:
            active_fraction = config.experts.active / config.experts.count
        products[layer] += active_fraction * math.prod(shape)
    return products
