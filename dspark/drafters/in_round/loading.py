"""Loads a drafter into the process of a target on the engine `cuda`."""

from copy import replace
from itertools import chain

import torch

from dspark.drafters.blocks.checkpoint_network import find_tensors
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.blocks.on_device.paged_proposer import PagedBlockProposer
from dspark.drafters.blocks.on_device.repetition import RepetitionBonus
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.draft_model import ModelSpec
from dspark.drafters.in_round.mtp_proposer import MtpProposer
from dspark.drafters.in_round.shortlist_head import ShortlistHead
from dspark.drafters.kind import DrafterSpec
from dspark.drafters.mtp.kind import MtpSpec
from dspark.drafters.mtp.on_torch import HeadLayers, StreamHeadLayers, place_weights
from dspark.drafters.mtp.round_cost import estimate_logit_cost
from dspark.drafters.proposer import Proposer
from dspark.drafters.small_model.proposer import ModelProposer
from dspark.drafters.small_model.shortlist import Shortlists
from dspark.models.config import add_path_to_errors
from dspark.models.engines.on_cuda.paged_decoder import PagedDecoder
from dspark.models.engines.on_cuda.sizes import LOOKAHEAD_TOKENS
from dspark.models.engines.on_torch.layer_weights import EMBEDDING
from dspark.models.engines.on_torch.linear import Linear
from dspark.models.engines.on_torch.loading import as_tensor, load_target, load_tensors
from dspark.models.engines.on_torch.matrix import Matrix
from dspark.models.engines.on_torch.rotation import RopeTable
from dspark.models.shapes import HEAD
from dspark.targets.outline import TargetOutline


def load_proposer(
    spec: DrafterSpec, outline: TargetOutline, target: PagedDecoder, *, favours_repetition: bool, shortlist: int | None
) -> Proposer:
    """Load a DSpark or DFlash checkpoint, an MTP head, or a draft model. Raises ModelConfigError.

    `shortlist` is an MTP head's `LoadSettings.shortlist`.
    """
    device = target.network.device
    dtype = target.network.dtype
    max_positions = target.network.max_positions + LOOKAHEAD_TOKENS
    if isinstance(spec, ModelSpec):
        with add_path_to_errors(spec.source.path):
            model = load_target(
                spec.source, device=str(device), dtype=dtype, max_positions=max_positions, operators=target.operators
            )
        return ModelProposer(PagedDecoder(model, target.operators, is_drafter=True), spec.shared_vocab_size)
    if isinstance(spec, MtpSpec):
        return _load_mtp_head(spec, target, max_positions, shortlist)
    assert isinstance(spec, CheckpointSpec)
    checkpoint = StoredDrafter(spec.location)
    config, stored = find_tensors(checkpoint, outline)
    weights = load_tensors(stored, str(device), dtype)
    network = DrafterNetwork(config, weights, paged_operators=target.operators, max_positions=max_positions)
    draft_ids = torch.from_numpy(checkpoint.draft_ids).to(device, torch.int64)
    bonus = RepetitionBonus(draft_ids, config.vocab_size, network.uses_kernels) if favours_repetition else None
    return PagedBlockProposer(network, draft_ids, bonus, spec.draft_window)


def _load_mtp_head(spec: MtpSpec, target: PagedDecoder, max_positions: int, shortlist: int | None) -> MtpProposer:
    """Load a head's layer. It shares the target's embedding and LM head, even if its file has copies of those."""
    network = target.network
    config = replace(spec.sizes, tied_embeddings=True)
    stored = spec.find_head().tensors()
    tensors = ((name, as_tensor(tensor)) for name, tensor in stored.items() if name not in (EMBEDDING, HEAD))
    weights = place_weights(config, chain([(EMBEDDING, network.embed)], tensors), network.device, network.dtype)
    rope = RopeTable(
        config.rotated_numbers, config.rope_theta, max_positions, network.device, network.dtype, config.rope_scaling
    )
    layers = (
        StreamHeadLayers(config, weights, rope, target.operators)
        if config.hyper_connections
        else HeadLayers(config, weights, target.operators)
    )
    lm_head = _choose_lm_head(spec, target, shortlist)
    return MtpProposer(config, layers, lm_head, rope, target.operators, spec.draft_window)


def _choose_lm_head(spec: MtpSpec, target: PagedDecoder, shortlist: int | None) -> Linear | ShortlistHead:
    """Return the target's LM head, for shortlists unless each would be the whole vocabulary."""
    network = target.network
    logit_cost = estimate_logit_cost(spec.sizes, network.config.layers, spec.default_depth)
    shortlists = Shortlists(spec.vocab_size, shortlist, logit_cost=logit_cost)
    if shortlists.minimal.pages.all():
        return network.lm_head
    weight = network.embed if network.config.tied_embeddings else network.placed_weights[HEAD]
    matrix = weight if isinstance(weight, Matrix) else Matrix(weight)
    return ShortlistHead(matrix, shortlists, uses_kernels=target.operators.uses_kernels)
