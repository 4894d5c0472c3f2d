"""Computes the training loss of a DSpark drafter, which aims at the acceptance rate of its drafts.

A *block* is the drafts after one position, and a *row* is one of those drafts. p is the target's distribution and q the
drafter's. CE and BCE are cross-entropies.

    acceptance = sum_v min(p_target, q_draft)
    LK         = l * KL(p || q) + (1 - l) * (1 - acceptance),    l = exp(-3 * the batch's mean acceptance in this row)
    loss       = c * CE(label) + (1 - c) * LK + BCE(confidence, acceptance)

The LK loss (arXiv 2602.23881) follows KL while the drafter is poor and acceptance has hardly a gradient, and acceptance
itself later. c is 0 on sampled answers. On greedy answers the label is the target's argmax, and whether the draft's
argmax equals it is all that counts.

A row is weighted by the probability that verification reaches it (as in D-PACE, arXiv 2605.18810). What follows a
rejected draft is never verified, and is also the hardest to learn.

p is known for the target's likeliest tokens only, and counts as 0 elsewhere and outside the draft vocabulary. So
acceptance is a lower bound, and KL covers only the known part of p.
"""

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

CE_WEIGHT_GREEDY = 0.3
LK_DECAY = 3.0
MIN_SURVIVAL_FACTOR = 0.15
"""The share of their weight that rows keep after a rejected draft, since a better drafter will reach some."""
DESCRIPTION = (
    f"LK (no KL at the end), with {CE_WEIGHT_GREEDY:g} CE on greedy answers; BCE(confidence); rows weighted by survival"
)


@dataclass(frozen=True, slots=True)
class TeacherLabels:
    """What N blocks of B rows should draft, in draft ids, with -1 for a token outside the draft vocabulary.

    `ids` and `probabilities` [N, B, K] are the target's K likeliest tokens, and `labels` [N, B] the tokens that it
    wrote. `valid` [N, B] is False for padding, and `greedy` [N] marks the answers at temperature 0.
    """

    ids: Tensor
    probabilities: Tensor
    labels: Tensor
    valid: Tensor
    greedy: Tensor


@dataclass(frozen=True, slots=True)
class BlockLosses:
    """The scalar `loss` of a batch, and the detached `acceptance` [N, B] of each draft."""

    loss: Tensor
    acceptance: Tensor


def position_weights(valid: Tensor, accepted: Tensor) -> Tensor:
    """Return loss weights [N, B] that sum to one, given each `valid` draft's probability of being `accepted`."""
    survival_factors = MIN_SURVIVAL_FACTOR + (1 - MIN_SURVIVAL_FACTOR) * accepted[:, :-1]
    weights = valid * F.pad(survival_factors.cumprod(dim=1), (1, 0), value=1.0)
    return weights / weights.sum().clamp(min=1e-9)


def block_losses(logits: Tensor, confidence: Tensor | None, teaching: TeacherLabels, kl: float = 1.0) -> BlockLosses:
    """Return the losses for the final `logits` [N, B, draft vocabulary] and the `confidence` logits [N, B].

    `kl` is a factor on the share l of the module's formula.
    """
    # One gather for the top tokens and the labels: each gather costs a gradient as large as the logits.
    gather_ids = torch.cat([teaching.ids, teaching.labels[..., None]], dim=-1).clamp(min=0)
    gathered = torch.log_softmax(logits, dim=-1).gather(-1, gather_ids)
    log_q = gathered[..., :-1]
    label_mask = teaching.labels >= 0
    vocabulary_mask = teaching.ids >= 0
    cross_entropy = -gathered[..., -1] * label_mask
    p = teaching.probabilities * vocabulary_mask
    known_mass = p.sum(dim=-1, keepdim=True).clamp(min=1e-9)
    divergence = (torch.xlogy(p, p / known_mass) - p * log_q).sum(dim=-1)
    overlap = torch.minimum(p, log_q.exp()).sum(dim=-1)
    acceptance = overlap.detach().clamp(max=1)
    valid = teaching.valid
    kl_share = kl * torch.exp(-LK_DECAY * (acceptance * valid).sum(dim=0) / valid.sum(dim=0).clamp(min=1))
    row_losses = kl_share * divergence + (1 - kl_share) * (1 - overlap)
    row_losses = row_losses + CE_WEIGHT_GREEDY * teaching.greedy[:, None] * (cross_entropy - row_losses)
    if confidence is not None:
        row_losses = row_losses + F.binary_cross_entropy_with_logits(confidence, acceptance, reduction="none")
    accepted = torch.where(teaching.greedy[:, None], logits.argmax(dim=-1) == teaching.labels, acceptance)
    return BlockLosses((position_weights(valid, accepted) * row_losses).sum(), acceptance)
