"""Divides a model's columns and attention heads among tensor-parallel ranks, in proportion to their speeds (weights).

The results are *bounds*: rank r gets `range(bounds[r], bounds[r + 1])`. Only integers are used, so that every machine
computes the same bounds.

Each part of a layer is divided so that the slowest rank finishes as early as possible:

- Attention, with its gate, sinks and KV cache, is divided by whole GQA groups. With more ranks than KV heads, a KV head
  is replicated.
- Gated DeltaNet is divided by key heads, with their value heads, convolution channels and states.
- The dense MLP, the shared expert and every routed expert are divided by intermediate columns, so that the work is
  balanced whichever experts a token chooses.
- The embedding and the LM head are divided by token ids, unless `--tp-sampler` says otherwise.
- Routers and norms, and Qwen4's hyper-connections, n-gram embeddings and sparse attention's indexer, are not divided.
"""

from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate


def part_of(count: int, rank: int, size: int, unit: int = 1) -> range:
    """Return a rank's equal part of `count` items among `size` ranks, in multiples of `unit`.

    Rank 0 also does other work, so it never gets a larger part than another rank.
    """
    units = count // unit
    return range(units * rank // size * unit, units * (rank + 1) // size * unit)


def divide(count: int, weights: Sequence[int], units: Sequence[int] = ()) -> list[int]:
    """Return the bounds that minimise the time of the slowest rank, if `weights` are the ranks' speeds.

    The parts are multiples of the first of `units` that divides `count` and leaves no rank empty.
    """
    rank_count = len(weights)
    unit = next((unit for unit in units if count % unit == 0 and count >= rank_count * unit), 1)
    unit_count = count // unit
    if len(set(weights)) == 1 or unit_count < rank_count:
        return [0, *(part_of(count, rank, rank_count, unit).stop for rank in range(rank_count))]
    units_by_rank = [max(1, (unit_count - rank_count) * weight // sum(weights)) for weight in weights]
    while sum(units_by_rank) < unit_count:
        next_rank = min(reversed(range(rank_count)), key=lambda rank: Fraction(units_by_rank[rank] + 1, weights[rank]))
        units_by_rank[next_rank] += 1  # with one more unit, this rank would finish first
    return [bound * unit for bound in accumulate(units_by_rank, initial=0)]


def divide_heads(heads: int, weights: Sequence[int], group_sizes: Sequence[int]) -> list[int]:
    """Return the bounds of query heads, such that each rank has whole GQA groups, or a part of a single group.

    `group_sizes` holds the query heads per KV head of each kind of layer, and each is a multiple of the next. With more
    ranks than groups, several ranks divide one group's queries, and each of them holds a copy of its KV head.
    """
    if not group_sizes or len(weights) * group_sizes[0] <= heads:
        return divide(heads, weights, group_sizes)
    group_size, *smaller_sizes = group_sizes
    group_count = heads // group_size
    bounds = [0]
    for group in range(group_count):
        holder_weights = [weights[rank] for rank in part_of(len(weights), group, group_count)]
        bounds += [group * group_size + bound for bound in divide_heads(group_size, holder_weights, smaller_sizes)[1:]]
    return bounds
