"""Targets of random weights that have no files."""

from pathlib import Path
from types import SimpleNamespace

import numpy as np

from dspark.models.files.ngram_table import NgramHash, NgramTable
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
        ngram_table=lambda: table_of(config),
        find_hole=lambda: "",
        close=lambda: None,
    )


def table_of(config):
    """Return a random n-gram table in which each head has 53 rows, or None if the config has no n-grams."""
    if (ngrams := config.ngrams) is None:
        return None
    rng = np.random.default_rng(1)
    multipliers = (2 * rng.integers(1 << 44, size=ngrams.size) + 1).tolist()
    constants = NgramHash(multipliers, [53] * ngrams.heads, range(0, 53 * ngrams.heads, 53))
    rows = rng.standard_normal((53 * ngrams.heads, ngrams.head_dim), np.float32)
    return NgramTable(ngrams, constants, [from_floats(rows)])
