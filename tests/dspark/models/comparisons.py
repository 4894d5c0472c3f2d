"""Compares two files of one model by their weights and by their logits."""

import numpy as np

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.files.stored_tensor import as_floats
from dspark.models.segments import Segment

TOKENS = [(37 * n * n + 11) % 256 for n in range(20)]


def logits(source, **options):
    model = register.choose(source, ModelEngineOptions(threads=1, **options)).load(32)
    return model.forward(model.new_cache(1, 32), [Segment(0, 0, TOKENS)]).logits.copy()


def error(found, wanted):
    """Return the median token's error relative to the largest logit, since rounding may change a token's experts."""
    return np.median(np.abs(found - wanted).max(1)) / np.abs(wanted).max()


def assert_same_values(found, wanted):
    assert found.keys() == wanted.keys()
    for name, tensor in wanted.items():
        assert found[name].shape == tensor.shape
        assert np.array_equal(as_floats(found[name]).reshape(-1), as_floats(tensor).reshape(-1)), name
