"""The compiled pass's attention over several spans, where bundles of queries share one reading of the KV cache."""

from dataclasses import replace

import numpy as np
import pytest

from dspark.models.config import DecoderConfig
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.files.stored_tensor import StoredTensor, as_floats
from dspark.models.segments import Segment
from dspark.native import step_library
from tests.models.random_sources import source_of

pytestmark = [
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
    pytest.mark.parametrize("instructions", step_library.usable_instructions()),
]
LENGTH = 1152
TOKENS = [(7 * n * n + n) % 61 for n in range(1100)]
# Five heads share a kv head, so that tiles and bundles end inside a row. The window is longer than a span.
CONFIG = DecoderConfig(64, 64, 2, 5, 1, 64, 64, 1e-5, LENGTH, True, windows=(0, 530))


def logits_of(model, cache, start, count):
    return model.forward(cache, [Segment(0, start, TOKENS[start : start + count])]).logits.copy()


def prefilled(stored, config=CONFIG, **options):
    model = PackedTarget(config, stored, threads=1, **options)
    return logits_of(model, model.new_cache(1, LENGTH), 0, len(TOKENS))


@pytest.mark.parametrize("kv_bytes", [1, 2])
def test_a_row_has_the_same_bits_with_any_drafts_chunks_and_threads(kv_bytes, instructions):
    stored = dict(source_of(CONFIG).stored())
    wanted = prefilled(stored, kv_bytes=kv_bytes, instructions=instructions)
    for threads in (1, 3):
        model = PackedTarget(CONFIG, stored, kv_bytes=kv_bytes, instructions=instructions, threads=threads)
        cache = model.new_cache(1, LENGTH)
        start = 0
        for count in (505, 1, 2, 7, 16, 477, 3, 4, 5, 6, 1, 16, 17, 40):
            model.forward(cache, [Segment(0, start, [60] * 6)], logit_rows=())  # rejected drafts
            assert np.array_equal(logits_of(model, cache, start, count), wanted[start : start + count])
            start += count
        assert start == len(TOKENS)


def test_products_of_bytes_are_close_to_those_of_floats(instructions):
    stored = dict(source_of(CONFIG).stored())
    found, wanted = (prefilled(stored, kv_bytes=kv_bytes, instructions=instructions) for kv_bytes in (1, 4))
    assert 0 < (found - wanted).std() < 0.02 * wanted.std()


def test_even_weights_on_the_largest_values_overflow_no_sum(instructions):
    """With queries of zero and equal dimensions of a value, every product has the largest codes that it can have."""
    config = replace(CONFIG, layers=1, windows=())
    stored = dict(source_of(config).stored())
    for projection, change in (("q", np.zeros_like), ("v", lambda rows: np.tile(rows[:1], (len(rows), 1)))):
        name = f"model.layers.0.self_attn.{projection}_proj.weight"
        values = change(np.array(as_floats(stored[name]), np.float32))
        stored[name] = StoredTensor(0, values.view(np.uint8), values.shape)
    results = []
    for kv_bytes in (1, 4):
        model = PackedTarget(config, stored, threads=1, kv_bytes=kv_bytes, instructions=instructions)
        results.append(model.forward(model.new_cache(1, 128), [Segment(0, 0, [9] * 70)]).logits.copy())
    found, wanted = results
    assert np.abs(found - wanted).max() < 0.02 * np.abs(wanted).max()
