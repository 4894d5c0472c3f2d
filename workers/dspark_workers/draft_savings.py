"""Decides whether to quantise a draft model to 5 bits, and whether to cut its LM head to a *shortlist* of token ids.

Each shortens the draft model's forward pass, and lowers the acceptance length by a few percent. That is a net gain only
where drafting takes a large enough share of a round.

- 5-bit weights are for a worker that the server has started and always waits for. The draft model must be in bf16, and
  have the target's tokenizer. The target may be at most about 16 times as large.
- A shortlist of the first 65,536 ids is used if the rest of the LM head has at least 1 % as many weights as the target,
  as with Qwen3-0.6B for Qwen3-4B or 8B.
"""

from math import prod

from gguf import GGMLQuantizationType

from dspark.drafters.draft_model import SHORTLIST, ModelSpec
from dspark.models.engines.engine import ModelEngine
from dspark.startup.siblings import estimate_layer_parameters
from dspark.targets import token_table
from dspark.targets.outline import TargetOutline

MAX_SIZE_RATIO = 16
"""The target's parameters over the draft model's, up to which drafting takes at least a sixth of a round."""
MIN_SKIPPED_SHARE = 0.01
"""The weights that a shortlist must skip, as a share of the target's. Three drafts then save 3 % of a round."""


def gains_from_shortlist(engine: ModelEngine, target: TargetOutline) -> bool:
    """Return whether the default shortlist saves the draft model of `engine` more time than it costs."""
    skipped_weights = (engine.description.vocab_size - SHORTLIST) * engine.description.hidden_size
    return skipped_weights >= MIN_SKIPPED_SHARE * estimate_layer_parameters(target)


def gains_from_five_bits(spec: ModelSpec, engine: ModelEngine, target: TargetOutline) -> bool:
    """Return whether 5-bit weights for this draft model speed up a target that waits for its drafts."""
    if engine.name != "packed" or engine.options.ranks > 1:
        return False
    # With another tokenizer, the lower acceptance cancels the time that is saved.
    if not spec.has_tokens_of(target, token_table.of_target(target).digest):
        return False
    matrices = [tensor for _, tensor in engine.source.stored() if len(tensor.shape) == 2]
    # Other floats are quantised in Python, where 5 bits would delay the start.
    if any(tensor.kind != GGMLQuantizationType.BF16 for tensor in matrices):
        return False
    return estimate_layer_parameters(target) <= MAX_SIZE_RATIO * sum(prod(tensor.shape) for tensor in matrices)
