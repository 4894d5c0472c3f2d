"""Targets of random weights that have no files."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np

from dspark.models.files.stored_tensor import from_floats
from dspark.models.shapes import target_shapes


def source_of(config):
    rng = np.random.default_rng(0)
    values = {}
    for name, shape in target_shapes(config).items():
        mean = 1 if "norm" in name else 0
        values[name] = mean + 0.1 * rng.standard_normal(shape, np.float32)
    return SimpleNamespace(
        name="random",
        path=Path("random"),
        config=config,
        stored=lambda only=None: [(name, from_floats(value)) for name, value in values.items()],
        close=lambda: None,
    )
