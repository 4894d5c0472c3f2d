"""Packed weights that an earlier start has stored give the same bits, or else are not used."""

import os
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from dspark.errors import UserError
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.packed import engine as packed_engine
from dspark.models.engines.packed import weight_cache, weights
from dspark.models.engines.packed.target import PackedTarget
from dspark.models.engines.packed.weight_cache import WeightCacheEntry
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.process.files import derived_cache
from dspark.random_models import hashed_networks
from dspark.targets.source import open_target

pytestmark = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")

TWO_DAYS_S = 2 * 24 * 3600


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path / "derived"))
    monkeypatch.setattr(weight_cache, "MIN_WEIGHT_BYTES", 0)
    return tmp_path / "derived" / "weights"


@pytest.fixture
def target(packed_pair, tmp_path):
    return shutil.copytree(packed_pair.target, tmp_path / "target")


def compute_logits(model):
    return model.forward(model.new_cache(1, 32), [Segment(0, 0, [3, 1, 4, 1, 5])]).logits.tobytes()


def make_engine(target, **options):
    return packed_engine.PackedEngine(open_target(str(target)), ModelEngineOptions(threads=1, **options))


def start(target, **options):
    """Load as the server of a single answer does. Return the model, and whether it maps stored weights."""
    engine = make_engine(target, **options)
    with engine.caching_weights():
        engine.prepare_load()
        model = engine.load(32)
    return model, model.panels.packed_data.readonly


def check_start(target, *, is_mapped, **options):
    model, has_mapped = start(target, **options)
    assert has_mapped == is_mapped
    assert compute_logits(model) == compute_logits(make_engine(target, **options).load(32))


def overwrite_weights(target):
    """Change weights in place, and keep the file's size and modification time."""
    file = target / "model.safetensors"
    status = file.stat()
    content = np.memmap(file, np.uint8)
    content[-status.st_size // 2 :] &= 0xFD
    content.flush()
    os.utime(file, ns=(status.st_atime_ns, status.st_mtime_ns))


def store(name, size_bytes=1000, budget_bytes=2500):
    entry = WeightCacheEntry(name, budget_bytes)
    entry.store("key", bytes(size_bytes), {})
    return entry


def read(entry):
    return entry.take("key") if entry.begin_reading() else None


def make_old(path, age_s=TWO_DAYS_S):
    os.utime(path, (time.time() - age_s,) * 2)


def test_each_format_is_stored_once_and_then_mapped(target, monkeypatch):
    variants = [{}, {"quantization": "int8"}, {"quantization": "int8", "dtype": "packed16"}]
    for is_mapped in (False, True):
        for options in variants:
            check_start(target, is_mapped=is_mapped, **options)
    monkeypatch.setattr(weights.Panels, "_pack", Mock(side_effect=AssertionError))
    start(target)


@pytest.mark.parametrize("family", hashed_networks.FAMILY_FIELDS)
def test_every_family_has_its_bits_from_mapped_weights(family):
    config = hashed_networks.make_config(family, width=256)
    formats = hashed_networks.QUANTIZED_FORMATS
    tensors = hashed_networks.make_tensors(config, formats[len(family) % len(formats)])
    options = {"max_positions": 32, "threads": 1, "ngram_table": hashed_networks.make_ngram_table(config)}
    packed = PackedTarget(config, tensors, **options)
    entry = WeightCacheEntry(family, 1 << 30)
    entry.store("key", packed.panels.packed_data, packed.panels.layouts)
    mapped = PackedTarget(config, tensors, memory=read(entry), **options)
    assert mapped.panels.packed_data.readonly
    assert compute_logits(mapped) == compute_logits(packed)


@pytest.mark.parametrize("share", [0, 0.5, 0.999, 1])
@pytest.mark.parametrize("is_truncated", [False, True])
def test_a_damaged_entry_is_replaced(target, folder, share, is_truncated):
    start(target)
    (file,) = folder.iterdir()
    content = bytearray(file.read_bytes())
    position = int(share * (len(content) - 1))
    content[position] ^= 1
    file.write_bytes(content[: max(1, position)] if is_truncated else content)
    check_start(target, is_mapped=False)
    check_start(target, is_mapped=True)


def test_weights_that_were_overwritten_in_place_replace_their_entry(target, folder):
    old_model, _ = start(target)
    overwrite_weights(target)
    check_start(target, is_mapped=False)
    new_model, is_mapped = start(target)
    assert is_mapped
    assert compute_logits(new_model) != compute_logits(old_model)
    assert len(list(folder.iterdir())) == 1


def test_weights_that_change_during_the_load_are_not_stored(target, folder, monkeypatch):
    forget_file = weights.Panels.forget_file
    monkeypatch.setattr(weights.Panels, "forget_file", lambda panels: (overwrite_weights(target), forget_file(panels)))
    start(target)
    assert not folder.exists()


def test_an_entry_of_another_release_is_not_used(target, monkeypatch):
    start(target)
    monkeypatch.setattr(weight_cache, "__version__", "0.0.1")
    check_start(target, is_mapped=False)


@pytest.mark.skipif(len(step_library.usable_instructions()) < 2, reason="this processor has one instruction set")
def test_an_entry_of_another_processor_is_not_used_even_under_this_ones_name(target, folder, monkeypatch):
    start(target)
    (own_file,) = folder.iterdir()
    with monkeypatch.context() as patch:
        for module in (packed_engine, weights):
            patch.setattr(module, "best_instructions", lambda: step_library.usable_instructions()[0])
        check_start(target, is_mapped=False)
    (other_file,) = set(folder.iterdir()) - {own_file}
    other_file.replace(own_file)
    check_start(target, is_mapped=False)


def test_a_running_model_outlives_its_entry_and_new_weights_leave_the_entry_alone(target, folder, tmp_path):
    start(target)
    model, _ = start(target)
    logits = compute_logits(model)
    (file,) = folder.iterdir()
    content = file.read_bytes()
    trained = shutil.copytree(target, tmp_path / "trained")
    overwrite_weights(trained)
    updated, _ = start(target)
    updated.stage_weights_of(make_engine(trained).load(32))()
    assert compute_logits(updated) != logits
    assert file.read_bytes() == content
    overwrite_weights(target)
    start(target)
    assert file.read_bytes() != content
    assert compute_logits(model) == logits


def test_writers_of_one_entry_leave_it_whole(folder):
    def write_and_read(number):
        entry = WeightCacheEntry("model", 1 << 30)
        entry.store("key", bytes([number]) * (1 << 20), {})
        return read(entry)

    with ThreadPoolExecutor(4) as pool:
        found = list(filter(None, pool.map(write_and_read, range(16))))
    assert {len(set(mapped.mapping[: 1 << 20])) for mapped in found} == {1}
    assert len(list(folder.iterdir())) == 1


@pytest.mark.parametrize("fault", ["nearly full", "full while writing", "unwritable", "switched off", "too small"])
def test_a_start_goes_on_without_storing(target, folder, monkeypatch, fault):
    match fault:
        case "nearly full":
            monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1000))
        case "full while writing":
            monkeypatch.setattr(weight_cache, "_write_with_checksum", Mock(side_effect=OSError(28, "no space")))
        case "unwritable":
            folder.parent.mkdir()
            folder.touch()
        case "switched off":
            monkeypatch.setenv(weight_cache.BUDGET_VARIABLE, "0")
        case "too small":
            monkeypatch.setattr(weight_cache, "MIN_WEIGHT_BYTES", 1 << 30)
    for _ in range(2):
        check_start(target, is_mapped=False)
    assert not list(folder.glob("*"))


def test_a_file_grows_only_by_writes_that_the_deadline_bounds(monkeypatch):
    """Windows extends a file by writing zeros, which would take longer than `dspark run` lets its server live."""
    sizes = []
    monkeypatch.setattr(weight_cache, "_write_with_checksum", lambda file, *_: sizes.append(file.seek(0, os.SEEK_END)))
    store("model")
    assert sizes == [0]


def test_writers_that_overlap_keep_the_budget(folder, monkeypatch):
    write = weight_cache._write_with_checksum

    def write_after_another(*arguments):
        monkeypatch.setattr(weight_cache, "_write_with_checksum", write)
        store("other", budget_bytes=1500)
        write(*arguments)

    monkeypatch.setattr(weight_cache, "_write_with_checksum", write_after_another)
    store("model", budget_bytes=1500)
    assert len(list(folder.iterdir())) == 1


def test_a_slow_disk_is_tried_again_only_on_another_day(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(weight_cache, "MAX_WRITE_S", 0)
        entry = store("model")
    assert read(store("model")) is None
    make_old(entry.path)
    assert read(store("model"))


def test_the_budget_evicts_the_oldest_entry_and_none_that_is_in_use(folder):
    first, second = store("first"), store("second")
    assert not store("third").path.exists()
    make_old(first.path, 2 * TWO_DAYS_S)
    make_old(second.path)
    users_file, abandoned_file = folder / "notes", folder / f".{'0' * 32}"
    for file in (users_file, abandoned_file):
        file.write_bytes(bytes(5000))
        make_old(file)
    third = store("third")
    assert set(folder.iterdir()) == {second.path, third.path, users_file}
    assert read(second)
    assert not store("fourth").path.exists()


@pytest.mark.parametrize("text", ["8G", "-1", "nan", "inf"])
def test_a_budget_that_is_no_size_is_refused(target, monkeypatch, text):
    monkeypatch.setenv(weight_cache.BUDGET_VARIABLE, text)
    with pytest.raises(UserError, match=weight_cache.BUDGET_VARIABLE):
        start(target)
