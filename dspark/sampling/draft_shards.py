"""Merges the top-k draft logits of a tensor-parallel worker, whose ranks each hold a shard of the draft vocabulary.

The top k of all shards together contain the global top k, including its ties. So the draft distribution that rank 0
makes of the merged logits is exactly that of the whole vocabulary.
"""

import numpy as np

from dspark.sampling.apportionment import top_indices
from dspark.sampling.collectives import SamplingRankGroup
from dspark.sampling.row import Float32s
from dspark.sampling.target_shards import VocabularyShards


def merge_top_k(
    group: SamplingRankGroup, shards: VocabularyShards, logits: Float32s, top_k: int, extra_id: int, out: Float32s
) -> None:
    """Fill ``out`` [vocab] with the ``top_k`` largest logits of every shard, and ``-inf`` elsewhere, in one collective.

    Args:
        logits: float32[n], the drafter's final logits for this rank's ids.
        top_k: the k of top-k, or 0 for all logits.
        extra_id: an extra id whose logit is wanted however low it is, or -1 for none.
    """
    ids_by_rank = [shards.of(rank) for rank in range(group.size)]
    local_ids = ids_by_rank[group.rank]
    if top_k == 0:
        padded = np.zeros(max(map(len, ids_by_rank)))
        padded[: logits.size] = logits
        for rank_ids, rank_logits in zip(ids_by_rank, group.all_gather(padded), strict=True):
            out[rank_ids.start : rank_ids.stop] = rank_logits[: len(rank_ids)]
        return
    # A top-k selection would drop a NaN, but rank 0 must see it to refuse the row. argmax finds a NaN first.
    argmax = logits.argmax(0, keepdims=True)
    indices = argmax if np.isnan(logits[argmax[0]]) else top_indices(logits, top_k)
    local_pairs = np.full((top_k + 1, 2), -1.0)  # (id, logit), both exact in FP64; an id of -1 is padding
    local_pairs[: indices.size, 0] = indices + local_ids.start
    local_pairs[: indices.size, 1] = logits[indices]
    if extra_id in local_ids:
        local_pairs[top_k] = extra_id, logits[extra_id - local_ids.start]
    merged = group.all_gather(local_pairs)
    ids, values = merged[merged[..., 0] >= 0].T
    out.fill(-np.inf)
    out[ids.astype(np.intp)] = values
