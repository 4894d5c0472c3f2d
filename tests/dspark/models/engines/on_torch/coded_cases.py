"""Random coded matrices, and what their products are in float64."""

import numpy as np
import torch

from dspark.models.engines.on_torch.coded.formats import decode_fp4

LIMIT = 1.5


def fp8(outputs, inputs, tile=128):
    random = np.random.default_rng([outputs, inputs])
    codes = random.integers(0, 256, (outputs, inputs), np.uint8)
    codes[codes & 127 == 127] = 1
    return codes, random.integers(115, 119, (-(-outputs // tile), -(-inputs // tile)), np.uint8)


def experts(count, width, inner):
    random = np.random.default_rng([count, width, inner])

    def fp4(outputs, inputs):
        codes = random.integers(0, 256, (outputs, inputs // 2), np.uint8)
        return codes, random.integers(120, 124, (outputs, inputs // 32), np.uint8)

    return [(fp4(inner, width), fp4(inner, width), fp4(width, inner)) for _ in range(count)]


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(sum(shape)))


def routed(rows, width, count, k):
    """x, chosen, weights."""
    return normal(rows, width), normal(rows, count).topk(k).indices, normal(rows, k).abs()


def expected(held, first, x, chosen, weights):
    decoded = {number: [decode_fp4(*matrix).double() for matrix in expert] for number, expert in enumerate(held, first)}
    total = torch.zeros(x.shape, dtype=torch.float64)
    for row, place in np.ndindex(*chosen.shape):
        if matrices := decoded.get(int(chosen[row, place])):
            gate, up = (w @ x[row].double() for w in matrices[:2])
            gate = gate.clamp(max=LIMIT)
            total[row] += weights[row, place] * (matrices[2] @ (gate * gate.sigmoid() * up.clamp(-LIMIT, LIMIT)))
    return total


def distance(found, wanted):
    assert found.shape == wanted.shape
    return float((found.double() - wanted).norm() / wanted.norm())
