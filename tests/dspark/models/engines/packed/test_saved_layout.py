"""Saved KV entries and states have one byte layout, whatever layout an instruction set gives the cache."""

from itertools import product

import numpy as np
import pytest

from dspark.models.config import LayerSizes
from dspark.models.engines.packed.rows import PackedKvRows
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native.step_library import usable_instructions
from dspark.random_models import hashed_networks

LAYERS = [LayerSizes(2, 32, 0, 0, 1.0, 0), LayerSizes(1, 64, 0, 0, 1.0, 1)]
LENGTH = 96
FORMATS = {"fp32": (4, 1), "f16": (2, 1), "int16": (2, 2), "int8": (1, 4)}
"""The bytes of a number, and the size of a group."""


def make_rows(kv_format, columns):
    rows = PackedKvRows(LAYERS, 2, LENGTH, FORMATS[kv_format][0], columns, has_signed_keys=columns == 8)
    rows.description.is_int16 = kv_format == "int16"
    return rows


def fill(kv_format, columns):
    """Return a cache whose slot 1 has fixed entries, in the layout that `kv_cache.h` draws."""
    number_bytes, group = FORMATS[kv_format]
    rows = make_rows(kv_format, columns)
    *all_keys, values = rows.views(1, 0, LENGTH)[: len(LAYERS) + 1]
    random = np.random.default_rng(0)
    for keys in all_keys:
        heads, _, head_dim = keys.shape
        numbers = random.integers(0, 256**number_bytes, keys.shape, keys.dtype)
        if kv_format == "int8" and columns != 8:
            numbers ^= 128
        panels = numbers.reshape(heads, -1, columns, head_dim // group, group).swapaxes(2, 3)
        keys[...] = panels.reshape(keys.shape)
    numbers = random.integers(0, 256**number_bytes, (LENGTH, values.size // LENGTH), values.dtype)
    panels = numbers.reshape(LENGTH // group, group, -1, columns).transpose(2, 0, 3, 1)
    values[...] = panels.reshape(values.shape)
    return rows


@pytest.mark.parametrize(("kv_format", "columns"), list(product(FORMATS, (8, 32))))
@pytest.mark.parametrize(("start", "end"), [(0, 0), (0, 96), (0, 7), (17, 70), (40, 49), (83, 135)])
def test_every_layout_saves_and_restores_the_bytes_of_avx2(kv_format, columns, start, end):
    """The last range wraps around a ring buffer."""
    wanted = fill(kv_format, 16).save(1, start, end).tobytes()
    assert fill(kv_format, columns).save(1, start, end).tobytes() == wanted
    for restored_end in (end, (start + end) // 2):
        rows = make_rows(kv_format, columns)
        rows.restore(np.frombuffer(wanted, np.uint8), 0, start, restored_end, end)
        part = fill(kv_format, 16).save(1, start, restored_end)
        assert rows.save(0, start, restored_end).tobytes() == part.tobytes()


@pytest.mark.parametrize("family", ["Qwen3_5", "Qwen4", "Gemma3"])
@pytest.mark.parametrize("kv_bytes", [1, 2])
def test_a_text_goes_on_with_the_same_bits_on_another_set(family, kv_bytes):
    """These families have recurrent states, an indexer and ring buffers. Each set restores what the last saved."""
    config = hashed_networks.make_config(family, 64)
    tensors = hashed_networks.make_tensors(config, 0)
    tokens = [position * 7 % 64 for position in range(140)]
    all_logits = set()
    kept = None
    for instructions in (*usable_instructions()[::-1], *usable_instructions()[-1:]):
        model = PackedTarget(config, tensors, instructions=instructions, kv_bytes=kv_bytes, threads=1)
        cache = model.new_cache(1, 1024)
        if kept:
            model.restore_kv(cache, kept[0], 0, 137)
            model.restore_state(cache, kept[1], 0)
        else:
            model.forward(cache, [Segment(0, 0, tokens[:137])])
        kept = (model.save_kv(cache, 0, 137), model.save_state(cache, 0, 137))
        all_logits.add(model.forward(cache, [Segment(0, 137, tokens[137:])]).logits.tobytes())
    assert len(all_logits) <= 1
