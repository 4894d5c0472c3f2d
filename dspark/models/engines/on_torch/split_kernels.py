"""Flash decoding in two Triton kernels: a request's keys are split into *parts*, which attend in parallel.

A program of `attend_to_parts` takes a tile of one request's queries at one KV head, and one part of its keys, which it
reads in place from the KV cache. It computes an online softmax: the largest score (*peak*), the sum of the weights
(*mass*), and the weighted sum of the values. `merge_parts` then combines the parts of each query.

Positions are read on the device, so a program whose part lies after its request's end does nothing, and no mask tensor
is needed. The kernels' less obvious arguments are:

- `slots`: each token's slot in the KV cache, which has `length` positions. `latest`: the last key that it attends to.
- `bounds`: the index of each request's first token. `q_row`: the stride of a token in `q`. `part`: the keys in a part.
- `GROUP`: the query heads per KV head. `WIDE`: the head size, rounded up to a power of two. `QUERIES`, `KEYS`: a tile.
"""

import torch
import triton
import triton.language as tl
from torch import Tensor

MAX_PARTS = 64
TARGET_PROGRAM_COUNT = 1024
"""The number of programs that a call aims for, which is several for each multiprocessor of the largest GPUs."""
MIN_KEYS_PER_QUERY = 8
"""The fewest keys in a part, per query of a tile. The part's results are then at most a quarter of its keys' bytes."""
OPTIONS = {"enable_fp_fusion": True, "num_stages": 2}
"""The launch options. Triton warns without `enable_fp_fusion`, and more stages overflow a small GPU's shared memory."""


# One compilation for each tile, at load, serves every call.
@triton.jit(
    do_not_specialize=["q_row", "length", "window", "part"],
    do_not_specialize_on_alignment=["q", "slots", "latest", "bounds"],
)
def attend_to_parts(
    q, keys, values, slots, latest, bounds, sums, peaks, masses, q_row, length, window, part, scale,
    KV_HEADS: tl.constexpr, GROUP: tl.constexpr, HEAD_DIM: tl.constexpr, WIDE: tl.constexpr,
    QUERIES: tl.constexpr, KEYS: tl.constexpr,
):  # fmt: skip
    """Compute, for each token, head and part, the largest score and the sums of weights and of weighted values."""
    kv_head = tl.program_id(0) % KV_HEADS
    query_indices = tl.program_id(0) // KV_HEADS * QUERIES + tl.arange(0, QUERIES)
    first_row = tl.load(bounds + tl.program_id(2))
    rows = first_row + query_indices // GROUP
    heads = kv_head * GROUP + query_indices % GROUP
    is_query = rows < tl.load(bounds + tl.program_id(2) + 1)
    dims = tl.arange(0, WIDE)[None, :]
    last_key = tl.load(latest + rows, is_query, -1).to(tl.int32)
    start = tl.maximum(tl.min(tl.where(is_query, last_key, length)) - window + 1, 0) + tl.program_id(1) * part
    stop = tl.minimum(start + part, tl.max(last_key) + 1)
    queries = tl.load(q + (rows * q_row + heads * HEAD_DIM)[:, None] + dims, is_query[:, None] & (dims < HEAD_DIM), 0.0)
    cache_row = (tl.load(slots + first_row) * KV_HEADS + kv_head) * length
    # A query may see no key of a part, and -inf would then give NaN.
    peak = tl.full((QUERIES,), -1e30, tl.float32)
    mass = tl.zeros((QUERIES,), tl.float32)
    total = tl.zeros((QUERIES, WIDE), tl.float32)
    for step in range(start, stop, KEYS):
        key_positions = step + tl.arange(0, KEYS)
        offsets = (cache_row + key_positions)[:, None] * HEAD_DIM + dims
        in_part = (key_positions < stop)[:, None] & (dims < HEAD_DIM)
        scores = tl.dot(queries, tl.trans(tl.load(keys + offsets, in_part, 0.0)), input_precision="ieee") * scale
        distance = last_key[:, None] - key_positions[None, :]
        scores = tl.where((distance >= 0) & (distance < window), scores, -float("inf"))
        new_peak = tl.maximum(peak, tl.max(scores, 1))
        weights = tl.exp(scores - new_peak[:, None])
        rescale = tl.exp(peak - new_peak)
        value_tile = tl.load(values + offsets, in_part, 0.0)
        total = tl.dot(weights.to(value_tile.dtype), value_tile, total * rescale[:, None], input_precision="ieee")
        peak = new_peak
        mass = mass * rescale + tl.sum(weights, 1)
    output_index = (rows * (KV_HEADS * GROUP) + heads) * tl.num_programs(1) + tl.program_id(1)
    tl.store(peaks + output_index, peak, is_query)
    tl.store(masses + output_index, mass, is_query)
    tl.store(
        sums + output_index[:, None] * HEAD_DIM + dims, total, (is_query & (mass != 0))[:, None] & (dims < HEAD_DIM)
    )


@triton.jit(do_not_specialize=["parts"])
def merge_parts(
    sums, peaks, masses, sinks, out, parts,
    HEAD_DIM: tl.constexpr, WIDE: tl.constexpr, MAX_PARTS: tl.constexpr, AT_ONCE: tl.constexpr,
):  # fmt: skip
    """Merge the parts of one token and head. The head's attention sink is one more score, which has no value."""
    output_index = tl.program_id(0).to(tl.int64) * tl.num_programs(1) + tl.program_id(1)
    dims = tl.arange(0, WIDE)
    all_parts = tl.arange(0, MAX_PARTS)
    sink = tl.load(sinks + tl.program_id(1))
    peak = tl.maximum(tl.max(tl.load(peaks + output_index * parts + all_parts, all_parts < parts, -1e30)), sink)
    total = tl.zeros((WIDE,), tl.float32)
    mass = tl.exp(sink - peak)
    for step in range(0, parts, AT_ONCE):
        part_indices = step + tl.arange(0, AT_ONCE)
        input_indices = output_index * parts + part_indices
        part_scales = tl.exp(tl.load(peaks + input_indices, part_indices < parts, -1e30) - peak)
        part_masses = tl.load(masses + input_indices, part_indices < parts, 0.0)
        is_written = (part_masses != 0)[:, None] & (dims < HEAD_DIM)[None, :]
        total += tl.sum(
            tl.load(sums + input_indices[:, None] * HEAD_DIM + dims[None, :], is_written, 0.0) * part_scales[:, None], 0
        )
        mass += tl.sum(part_masses * part_scales)
    tl.store(out + output_index * HEAD_DIM + dims, total / mass, dims < HEAD_DIM)


def sizes(kv_heads: int, group: int, head_dim: int, number_bytes: int, width: int) -> dict[str, int]:
    """Return the constants of `attend_to_parts`. Large heads get small tiles, to fit registers and shared memory.

    `number_bytes` is the size of one query element, and `width` the most tokens of a request.
    """
    wide = max(16, triton.next_power_of_2(head_dim))
    max_tile = max(16, min(64, (1 << 14) // (wide * number_bytes)))
    tiles = {"QUERIES": max(16, min(max_tile, triton.next_power_of_2(width * group))), "KEYS": max_tile}
    return {"KV_HEADS": kv_heads, "GROUP": group, "HEAD_DIM": head_dim, "WIDE": wide, **tiles}


def merge_sizes(head_dim: int, wide: int) -> dict[str, int]:
    """Return the constants of `merge_parts`. `wide` is the `WIDE` that `sizes` returns."""
    return {"HEAD_DIM": head_dim, "WIDE": wide, "MAX_PARTS": MAX_PARTS, "AT_ONCE": 8}


def divide_keys(programs: int, key_count: int, queries: int, keys: int) -> tuple[int, int]:
    """Return the number and size of the parts that `key_count` keys are split into.

    A tile is `queries` by `keys`, and each part takes `programs` programs.
    """
    part_count = max(1, min(MAX_PARTS, TARGET_PROGRAM_COUNT // programs, key_count // (MIN_KEYS_PER_QUERY * queries)))
    keys_per_part = triton.cdiv(key_count, part_count * keys) * keys
    return triton.cdiv(key_count, keys_per_part), keys_per_part


# The wrapper shows this call to torch function modes, which record or count the calls of a pass.
@torch.overrides.wrap_torch_function(lambda q, *others: (q,))
def attend(
    q: Tensor, keys: Tensor, values: Tensor, sinks: Tensor, runs: tuple[Tensor, Tensor, Tensor, int, int], window: int,
    scale: float,
) -> Tensor:  # fmt: skip
    """Launch both kernels. `SplitKeys.__call__` describes the shapes."""
    rows, heads, head_dim = q.shape
    _, kv_heads, length, _ = keys.shape
    slots, latest, bounds, width, span = runs
    constants = sizes(kv_heads, heads // kv_heads, head_dim, q.element_size(), width)
    tiles = kv_heads * triton.cdiv(width * constants["GROUP"], constants["QUERIES"])
    requests = len(bounds) - 1
    window = min(window or span, span)
    part_count, keys_per_part = divide_keys(
        tiles * requests, min(span, window + width - 1), constants["QUERIES"], constants["KEYS"]
    )
    peaks, masses, sums = (q.new_empty((rows, heads, part_count, n), dtype=torch.float32) for n in (1, 1, head_dim))
    out = q.new_empty((rows, heads * head_dim))
    with torch.cuda.device(q.device):  # Triton launches on the current one
        tensors = q, keys, values, slots, latest, bounds, sums, peaks, masses
        attend_to_parts[tiles, part_count, requests](
            *tensors, q.stride(0), length, window, keys_per_part, scale, **constants, **OPTIONS
        )
        merge_parts[rows, heads](
            sums, peaks, masses, sinks, out, part_count, **merge_sizes(head_dim, constants["WIDE"]), **OPTIONS
        )
    return out
