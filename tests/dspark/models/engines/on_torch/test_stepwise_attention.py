"""Attention on torch in fp32: the same bits for a row whatever its company, and nothing beyond its rows."""

import pytest
import torch
from torch import Tensor

from dspark.models.config import DecoderConfig
from dspark.models.engines.on_torch.kv_cache import KVCache
from dspark.models.engines.on_torch.ragged_attention import STEPWISE_ROWS, RaggedAttention
from dspark.models.segments import Segment
from dspark_proto.limits import DEPTH_MAX

LENGTH = 81
# (heads, kv heads, head dim): the embedded target's, and sizes that the compiled pass does not take.
HEADS = [(9, 3, 64), (4, 2, 72), (2, 1, 8), (3, 3, 16), (2, 1, 136), (3, 1, 10), (3, 3, 10)]


def sample(*shape: int, seed: int = 0, scale: float = 1.0) -> Tensor:
    return torch.randn(*shape, generator=torch.Generator().manual_seed(seed)) * scale


def caches(kv_heads: int, dim: int, seed: int = 7) -> tuple[Tensor, Tensor]:
    return sample(kv_heads, LENGTH, dim, seed=seed), sample(kv_heads, LENGTH, dim, seed=seed + 1)


def attend(q, k, v, keys, values, start, window=0, slot=0):
    """Attend through a slot that holds `keys` and `values`, which get what is written there."""
    config = DecoderConfig(1, 1, 1, q.shape[1], k.shape[1], k.shape[2], 1, 1e-5, LENGTH, True, windows=(window,))
    cache = KVCache(config, slot + 1, LENGTH, torch.device("cpu"), torch.float32)
    held = cache.keys[0][slot, :, :LENGTH], cache.values[0][slot, :, :LENGTH]
    held[0][:], held[1][:] = keys, values
    out = RaggedAttention(cache, [Segment(slot, start, [0] * len(q))])(0, q, (k, v), None)
    keys[:], values[:] = held
    return out


def plain(q: Tensor, k: Tensor, v: Tensor, keys: Tensor, values: Tensor, start: int) -> Tensor:
    """Row by row in FP64, from the definition."""
    rows, heads, dim = q.shape
    keys, values = keys.clone(), values.clone()
    keys[:, start : start + rows], values[:, start : start + rows] = k.transpose(0, 1), v.transpose(0, 1)
    out = torch.empty(rows, heads, dim, dtype=torch.float64)
    for r in range(rows):
        for h in range(heads):
            kv = h // (heads // keys.shape[0])
            seen = keys[kv, : start + r + 1].double()
            weights = torch.softmax(seen @ q[r, h].double() / dim**0.5, dim=0)
            out[r, h] = weights @ values[kv, : start + r + 1].double()
    return out.view(rows, heads * dim).float()


@pytest.mark.parametrize("shape", HEADS)
@pytest.mark.parametrize(
    ("rows", "start"), [(1, 0), (1, 41), (6, 0), (6, 37), (STEPWISE_ROWS, 3), (40, 3), (5, LENGTH - 5)]
)
def test_equals_the_definition(shape: tuple[int, int, int], rows: int, start: int) -> None:
    heads, kv_heads, dim = shape
    q, k, v = (sample(rows, n, dim, seed=i) for i, n in enumerate((heads, kv_heads, kv_heads)))
    keys, values = caches(kv_heads, dim)
    wanted = plain(q, k, v, keys, values, start)
    torch.testing.assert_close(attend(q, k, v, keys, values, start), wanted, rtol=2e-5, atol=2e-6)


@pytest.mark.parametrize("scale", [30.0, 1e3, 1e-3])
def test_sharp_and_flat_scores(scale: float) -> None:
    """Weights that underflow are zero, equal ones stay equal; nothing overflows."""
    q, k, v = sample(4, 4, 16, scale=scale), sample(4, 2, 16, seed=1), sample(4, 2, 16, seed=2)
    keys, values = caches(2, 16)
    wanted = plain(q, k, v, keys, values, 50)
    torch.testing.assert_close(attend(q, k, v, keys, values, 50), wanted, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("window", [0, 25])
@pytest.mark.parametrize("shape", HEADS)
def test_a_row_does_not_depend_on_its_company(shape: tuple[int, int, int], window: int) -> None:
    heads, kv_heads, dim = shape
    q, k, v = (sample(DEPTH_MAX + 1, n, dim, seed=i) for i, n in enumerate((heads, kv_heads, kv_heads)))
    keys, values = caches(kv_heads, dim)
    together = attend(q, k, v, keys.clone(), values.clone(), 20, window)
    for slot, (first, last) in enumerate([(0, 1), (1, 3), (3, 9), (9, 11)]):
        run = slice(first, last)
        assert torch.equal(
            attend(q[run].clone(), k[run], v[run], keys, values, 20 + first, window, slot), together[run]
        )


def test_only_its_own_positions_are_written_and_read() -> None:
    q, k, v = sample(3, 4, 16), sample(3, 2, 16, seed=1), sample(3, 2, 16, seed=2)
    keys, values = caches(2, 16)
    clean_keys, clean_values = keys.clone(), values.clone()
    clean = attend(q, k, v, clean_keys, clean_values, 30)
    keys[:, 33:], values[:, 33:] = float("nan"), float("inf")  # what a rejected draft left behind
    before = keys.clone(), values.clone()
    assert torch.equal(attend(q, k, v, keys, values, 30), clean)
    for cache, old, new in ((keys, before[0], k), (values, before[1], v)):
        assert torch.equal(cache[:, 30:33], new.transpose(0, 1))
        assert torch.equal(cache[:, :30], old[:, :30])
        assert torch.equal(cache[:, 33:].isnan(), old[:, 33:].isnan())


def test_a_row_that_is_not_a_number_stays_one_and_alone() -> None:
    q, k, v = sample(3, 4, 16), sample(3, 2, 16, seed=1), sample(3, 2, 16, seed=2)
    keys, values = caches(2, 16)
    clean = attend(q, k, v, keys.clone(), values.clone(), 30)
    q[1] = float("nan")
    dirty = attend(q, k, v, keys, values, 30)
    assert bool(dirty[1].isnan().all())
    assert torch.equal(dirty[[0, 2]], clean[[0, 2]])


def test_views_of_one_product_are_taken_as_they_are() -> None:
    rows = sample(5, 4 + 2 + 2, 16)
    q, k, v = rows[:, :4], rows[:, 4:6], rows[:, 6:]
    keys, values = caches(2, 16)
    wanted = attend(q.clone(), k.clone(), v.clone(), keys.clone(), values.clone(), 9)
    assert torch.equal(attend(q, k, v, keys.clone(), values.clone(), 9), wanted)
