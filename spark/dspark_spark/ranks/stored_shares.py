"""Moves offloaded KV entries and recurrent states between the ranks and rank 0's prefix cache on disk.

`Saved` is a list of byte arrays, and a *share* is one rank's `Saved`. The whole group's `Saved` is a header with each
rank's number of arrays, and then those arrays in rank order. So one file holds all shares of a range of tokens, and no
user's text stays on another machine's disk.
"""

import math
from collections.abc import Sequence
from itertools import accumulate, chain, pairwise

import numpy as np

from dspark.models import saved
from dspark.models.saved import Bytes, Saved
from dspark.parallel.group import RankGroup
from dspark.sampling.target_shards import ShardError
from dspark_spark.ranks.plans import MAX_SAVED_ARRAYS

CHUNK_BYTES = 1 << 20
"""The size of one collective. Sending a state of hundreds of megabytes at once could exceed the ranks' timeout."""


def collect(group: RankGroup, local_share: Saved, max_share_bytes: float = math.inf) -> Saved:
    """Send each rank's arrays to rank 0, which gets the group's `Saved`. Raises ShardError if a share is too large."""
    local_sizes = np.full(MAX_SAVED_ARRAYS, -1)  # -1 pads the list to the same length on all ranks
    local_sizes[: len(local_share)] = [array.nbytes for array in local_share]
    sizes = [[size for size in padded if size >= 0] for padded in group.all_gather(local_sizes).tolist()]
    if max(map(sum, sizes[1:])) > max_share_bytes:
        raise ShardError("another rank has announced more bytes than its share of a prefix can have")
    other_shares = [_move(group, local_share, sizes[rank], source=rank, destination=0) for rank in range(1, group.size)]
    return join_shares([local_share, *other_shares])


def join_shares(shares: Sequence[Saved]) -> Saved:
    """Return the group's `Saved` from the arrays of each rank."""
    return [saved.encode_header(*map(len, shares)), *chain.from_iterable(shares)]


def split_shares(joined: Saved, rank_count: int) -> list[Saved]:
    """Return each rank's arrays. Raises ValueError unless a group of this size has saved them."""
    counts = saved.decode_header(joined, rank_count, arrays=None)
    if not 0 < min(counts) <= max(counts) <= MAX_SAVED_ARRAYS or 1 + sum(counts) != len(joined):
        raise ValueError("these bytes were not saved by this group of ranks")
    return [joined[start:stop] for start, stop in pairwise(accumulate(counts, initial=1))]


def distribute(group: RankGroup, sizes: Sequence[Sequence[int]], shares: Sequence[Saved]) -> Saved:
    """Send each rank its arrays, and return this rank's. Only rank 0 gives `shares`. Raises ShardError."""
    if len(sizes) != group.size:
        raise ShardError(f"rank 0 has announced the shares of {len(sizes)} ranks")
    local_share = list(shares[0]) if shares else []
    for rank in range(1, group.size):
        local_share += _move(group, shares[rank] if shares else [], sizes[rank], source=0, destination=rank)
    return local_share


def _move(group: RankGroup, arrays: Saved, sizes: Sequence[int], *, source: int, destination: int) -> Saved:
    """Send `arrays` from the rank `source` to the rank `destination`. All ranks call this, and the others get []."""
    received_arrays = [saved.allocate(size) for size in sizes] if group.rank == destination else []
    for index, size in enumerate(sizes):
        for start in range(0, size, CHUNK_BYTES):
            stop = min(size, start + CHUNK_BYTES)
            chunk: Bytes = arrays[index][start:stop] if group.rank == source else np.zeros(stop - start, np.uint8)
            chunk = group.broadcast(chunk, source)
            if received_arrays:
                received_arrays[index][start:stop] = chunk
    return received_arrays
