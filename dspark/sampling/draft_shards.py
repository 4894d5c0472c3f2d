"""Draft logits when the draft vocabulary is split over a worker's ranks: the global top-k merge.

The best k of every shard contain the best k of all, ties to the lowest id included. So a sparse row made of the merged
logits is the row of the whole vocabulary, count for count, and only the leader ever computes a count.
"""

import numpy as np

from dspark.sampling.collectives import SamplingRankGroup
from dspark.sampling.dyadic import Float32s, top_indices
from dspark.sampling.target_shards import VocabularyShards


def merge_best(
    group: SamplingRankGroup, shards: VocabularyShards, logits: Float32s, count: int, also: int, out: Float32s
) -> None:
    """Fill ``out`` [vocab] with the ``count`` best logits of every shard, and ``-inf`` elsewhere. One collective.

    Args:
        logits: float32[n] of this rank's ids, after the Markov bias.
        count: 0 takes all, for a dense row, which the leader sends whole anyway.
        also: an id whose logit is wanted however low it is, or -1.
    """
    spans = [shards.of(rank) for rank in range(group.size)]
    held = spans[group.rank]
    if count == 0:
        padded = np.zeros(max(map(len, spans)))
        padded[: logits.size] = logits
        for span, part in zip(spans, group.all_gather(padded), strict=True):
            out[span.start : span.stop] = part[: len(span)]
        return
    # Ids and logits are both exact in FP64. A NaN would not survive a selection, and the leader must refuse its row.
    peak = logits.argmax(0, keepdims=True)
    places = peak if np.isnan(logits[peak[0]]) else top_indices(logits, count)
    mine = np.full((count + 1, 2), -1.0)
    mine[: places.size, 0] = places + held.start
    mine[: places.size, 1] = logits[places]
    if also in held:
        mine[count] = also, logits[also - held.start]
    merged = group.all_gather(mine)
    ids, values = merged[merged[..., 0] >= 0].T
    out.fill(-np.inf)
    out[ids.astype(np.intp)] = values
