"""Decides whether a local draft model runs in 5 bits instead of 8.

Five bits shorten a pass by about a quarter, and the acceptance length by a few percent. That pays only where the target
waits for the drafts, and where drafting is a large enough share of a round.
"""

from __future__ import annotations

from math import prod

from gguf import GGMLQuantizationType

from dspark.models.engines.engine import ModelEngine
from dspark.startup.siblings import estimate_layer_parameters
from dspark.targets.outline import TargetOutline

MAX_SIZE_RATIO = 16
"""The target's parameters over the draft model's, up to which drafting takes at least a sixth of a round."""


def gains_from_five_bits(engine: ModelEngine, target: TargetOutline) -> bool:
    """Return whether a target that waits for the draft model of `engine` gets faster if that has 5 bits."""
    if engine.name != "packed" or engine.options.ranks > 1:
        return False
    matrices = [tensor for _, tensor in engine.source.stored() if len(tensor.shape) == 2]
    # Other floats are quantised in Python, where 5 bits would delay the start.
    if any(tensor.kind != GGMLQuantizationType.BF16 for tensor in matrices):
        return False
    return estimate_layer_parameters(target) <= MAX_SIZE_RATIO * sum(prod(tensor.shape) for tensor in matrices)
