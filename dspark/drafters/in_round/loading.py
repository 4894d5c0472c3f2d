"""Loads a drafter into the process of a target on the engine `cuda`."""

import torch

from dspark.drafters.blocks.checkpoint_network import find_tensors
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.draft_model import ModelSpec
from dspark.drafters.in_round.block_proposer import BlockProposer
from dspark.drafters.in_round.model_proposer import ModelProposer
from dspark.drafters.in_round.proposer import DRAFTER_NETWORK, Proposer
from dspark.drafters.kind import DrafterSpec
from dspark.models.config import add_path_to_errors
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS
from dspark.models.engines.on_torch.loading import load_target, load_tensors
from dspark.targets.outline import TargetOutline


def load_proposer(
    spec: DrafterSpec, outline: TargetOutline, target: PagedDecoder, *, favours_repetition: bool
) -> Proposer:
    """Load a DSpark or DFlash checkpoint, or a draft model with the target's tokens. Raises ModelConfigError."""
    device = target.network.device
    dtype = target.network.dtype
    max_positions = target.network.max_positions + LOOKAHEAD_TOKENS
    if isinstance(spec, ModelSpec):
        with add_path_to_errors(spec.source.path):
            model = load_target(
                spec.source, device=str(device), dtype=dtype, max_positions=max_positions, operators=target.operators
            )
        return ModelProposer(PagedDecoder(model, target.operators, DRAFTER_NETWORK), spec.shared_vocab_size)
    assert isinstance(spec, CheckpointSpec)
    checkpoint = StoredDrafter(spec.location)
    config, stored = find_tensors(checkpoint, outline)
    network = DrafterNetwork(config, load_tensors(stored, str(device), dtype), max_positions=max_positions)
    draft_ids = torch.from_numpy(checkpoint.draft_ids).to(device, torch.int64)
    return BlockProposer(network, target.operators, draft_ids, spec.draft_window, favours_repetition=favours_repetition)
