"""Rows that are copied between the slots of a cache serve like computed ones, in every layout."""

import numpy as np
import pytest

from dspark.models.engines.on_torch.target import TorchTarget
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from dspark.targets.source import open_target

TOKENS = list(range(10, 110))


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return open_target(str(write_target(tmp_path_factory.mktemp("target"), head_dim=64)))


def check_copy(model, count):
    cache = model.new_cache(3, 150)
    model.forward(cache, [Segment(2, 0, TOKENS), Segment(1, 0, TOKENS[::-1])])
    model.copy_kv(cache, 2, 1, count)
    wanted = model.forward(cache, [Segment(2, count, [7, 8])]).logits.copy()
    model.free_slot(cache, 0)
    model.free_slot(cache, 2)
    assert np.array_equal(model.forward(cache, [Segment(1, count, [7, 8])]).logits, wanted)
    return cache, wanted


@pytest.mark.parametrize("kv_bytes", [1, 2, 4])
@pytest.mark.parametrize("instructions", step_library.usable_instructions() if step_library.library() else [])
def test_packed_rows_are_copied_and_freed(source, instructions, kv_bytes):
    stored = dict(source.stored())
    model = PackedTarget(source.config, stored, instructions=instructions, kv_bytes=kv_bytes, threads=1)
    for count in (1, 16, 77):
        cache, wanted = check_copy(model, count)
        assert not np.array_equal(model.forward(cache, [Segment(2, count, [7, 8])]).logits, wanted)


def test_torch_rows_are_copied(source):
    check_copy(TorchTarget.load(source, device="cpu", dtype="fp32", max_positions=None, threads=None), 77)


def check_saved(model):
    """Restore KV entries into another slot, whole and in part, after the first slot has been overwritten."""
    cache = model.new_cache(3, 150)
    model.forward(cache, [Segment(2, 0, TOKENS)])
    saved = model.save_kv(cache, 2, 80)
    for count in (80, 16):
        model.forward(cache, [Segment(2, 0, TOKENS)])
        wanted = model.forward(cache, [Segment(2, count, [7, 8])]).logits.copy()
        model.forward(cache, [Segment(1, 0, TOKENS[::-1]), Segment(2, 0, TOKENS[::-1])])
        model.restore_kv(cache, saved, 1, count)
        assert np.array_equal(model.forward(cache, [Segment(1, count, [7, 8])]).logits, wanted)
    return saved, model.saved_bytes(cache, 80)


@pytest.mark.parametrize("kv_bytes", [1, 2, 4])
@pytest.mark.parametrize("instructions", step_library.usable_instructions() if step_library.library() else [])
def test_packed_rows_are_saved_in_the_stated_memory(source, instructions, kv_bytes):
    model = PackedTarget(source.config, dict(source.stored()), instructions=instructions, kv_bytes=kv_bytes, threads=1)
    saved, size = check_saved(model)
    assert size == saved[1].nbytes >= 80 * model.description.position_bytes


def test_torch_rows_are_saved_in_the_stated_memory(source):
    model = TorchTarget.load(source, device="cpu", dtype="fp32", max_positions=None, threads=None)
    saved, size = check_saved(model)
    assert size == saved[1].nbytes == 80 * model.description.position_bytes
