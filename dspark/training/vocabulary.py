"""Give a trained drafter another draft vocabulary of the same size, which suits a new corpus better."""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from dspark.models.shapes import EMBED, HEAD

KEPT_COUNT = 1.0
"""A token that the drafter knows counts as expected so much more often: its rows have been trained."""
_BY_DRAFT_ID = (HEAD, "markov_head.markov_w2.weight")


def renewed_ids(old_ids: Tensor, counts: Tensor, always: Sequence[int]) -> Tensor:
    """Choose a new draft vocabulary of the same size by `Corpus.expected_counts`. It includes the ids `always`."""
    ranked = counts.clone()
    ranked[old_ids] += KEPT_COUNT
    ranked[list(always)] = torch.inf
    return ranked.topk(len(old_ids)).indices.sort().values


def renewed_weights(weights: Mapping[str, Tensor], old_ids: Tensor, new_ids: Tensor) -> dict[str, Tensor]:
    """Tokens that stay keep their rows. Those of a new one follow from its embedding, as the old ones best do."""
    embedding = weights[EMBED].float()
    renewed = dict(weights)
    stays = torch.isin(new_ids, old_ids)
    for name in _BY_DRAFT_ID:
        old = weights[name].float()
        # gelsd gives the same bits every time, which a resumed run needs: the head is not saved.
        fit = torch.linalg.lstsq(embedding[old_ids].double(), old.double(), driver="gelsd").solution
        renewed[name] = embedding[new_ids] @ fit.float()
        renewed[name][stays] = old[torch.isin(old_ids, new_ids)]
    return renewed
