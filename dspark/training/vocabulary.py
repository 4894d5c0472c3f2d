"""Implements `dspark train --renew-vocab`, which adapts a drafter's reduced vocabulary to a new corpus."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from dspark.models.shapes import EMBED, HEAD

OLD_TOKEN_BONUS = 1.0
"""What is added to the count of each token of the old draft vocabulary, because its weights are already trained."""
_WEIGHTS_BY_DRAFT_ID = (HEAD, "markov_head.markov_w2.weight")


def renewed_ids(old_ids: Tensor, counts: Tensor, always: Sequence[int]) -> Tensor:
    """Choose a new draft vocabulary of the same size by `Corpus.expected_counts`. It includes the ids `always`."""
    scores = counts.clone()
    scores[old_ids] += OLD_TOKEN_BONUS
    scores[list(always)] = torch.inf
    return scores.topk(len(old_ids)).indices.sort().values


def renewed_weights(weights: Mapping[str, Tensor], old_ids: Tensor, new_ids: Tensor) -> dict[str, Tensor]:
    """Return the weights for the draft vocabulary `new_ids`. Tokens that stay keep their rows.

    A new token's rows are predicted from its embedding, by a least-squares fit on the old tokens.
    """
    embedding = weights[EMBED].float()
    renewed = dict(weights)
    stays = torch.isin(new_ids, old_ids)
    for name in _WEIGHTS_BY_DRAFT_ID:
        old = weights[name].float()
        # gelsd gives the same bits every time, which a resumed run needs: the head is not saved.
        embedding_to_row = torch.linalg.lstsq(embedding[old_ids].double(), old.double(), driver="gelsd").solution
        renewed[name] = embedding[new_ids] @ embedding_to_row.float()
        renewed[name][stays] = old[torch.isin(old_ids, new_ids)]
    return renewed
