"""A guest's download has its own layers and little else, and they give one machine's bits."""

import shutil
from contextlib import closing
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest

from dspark.app.pairing import fetching, task_cache, task_files
from dspark.app.pairing.compute import control, service
from dspark.app.pairing.compute.layer_files import LayerFiles
from dspark.app.pairing.offering import TaskPublisher
from dspark.app.pairing.task_runner import model_path
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.segments import Segment
from dspark.targets.source import open_target
from tests.dspark.parallel.threads import needs_native

pytestmark = needs_native


def download(files, task, folder):
    """Write the pieces of a task into sparse files, and return the model's path."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    sources = {file.name: source for file, source in files.sources.items()}
    for file in task.target_files:
        with (folder / file.name).open("wb") as copy:
            copy.truncate(file.size)
            for piece in file.pieces:
                copy.seek(piece.offset)
                copy.writelines(task_files.read_chunks(sources[file.name], piece.offset, piece.size))
    return model_path(folder, task.target_files)


def run_stage(path, layers):
    engine = register.choose(open_target(str(path)), ModelEngineOptions(threads=1, pipeline_stages=2))
    stage = engine.load_stage(64, layers)
    residual = np.random.default_rng(0).normal(size=(5, stage.input_width)).astype(np.float32)
    return stage.forward(stage.new_cache(1, 64), [Segment(0, 0, [3, 4, 5, 6, 7])], residual=residual).residual.tobytes()


def check_downloads(path, folder, all_layers):
    source = open_target(str(path))
    files = LayerFiles(source)
    for layers in all_layers:
        assert run_stage(download(files, files.build_task(layers), folder), layers) == run_stage(source.path, layers)


def test_a_part_of_a_gguf_and_of_a_folder_computes_the_same(packed_pair, tmp_path):
    check_downloads("embedded", tmp_path / "copy", [range(9, 11)])
    check_downloads(packed_pair.target, tmp_path / "copy", [range(1)])


def test_a_guest_downloads_only_its_layers_and_only_the_new_ones_when_a_cut_moves():
    source = open_target("embedded")
    layer_bytes = sum(int(one.n_bytes) for name, one in source.file.container.tensors.items() if "blk.0." in name)
    files = LayerFiles(source)

    def list_pieces(layers):
        return set(files.build_task(layers).target_files[0].pieces)

    header_bytes = min(offset for offset, _ in task_files.tensor_byte_ranges(source.path).values())
    assert files.build_task(range(15)).size - header_bytes == pytest.approx(15 * layer_bytes, rel=0.01)
    assert sum(piece.size for piece in list_pieces(range(2, 17)) - list_pieces(range(15))) <= 2.01 * layer_bytes
    assert files.build_task(None).size == source.path.stat().st_size


def test_a_small_cache_keeps_the_old_layers_until_they_are_copied_and_refuses_too_many(monkeypatch, tmp_path):
    files = LayerFiles(open_target("embedded"))
    monkeypatch.setattr(task_cache, "assets_folder", lambda name: tmp_path / name)
    monkeypatch.setattr(fetching, "embedded_gguf", lambda: tmp_path / "absent")
    publisher = TaskPublisher()
    fetched_digests = []

    def open_stream(service, digest, offset):
        fetched_digests.append(digest)
        return publisher.services[service](SimpleNamespace(digest=digest, offset=offset))

    def fetch(layers):
        """Fetch as a guest does that has just joined again, and return its answer."""
        channel = mock.Mock(wait=lambda timeout_s: False)
        cache = task_cache.TaskCache(1.2 * files.build_task(range(4)).size / 2**30)
        with closing(service._Downloads(cache, open_stream)) as downloads, publisher.serve_weights(files.sources):
            downloads.fetch(files.build_task(layers), channel)
        return channel.send.call_args.args[0]

    assert all(isinstance(fetch(layers), control.Fetched) for layers in (range(4), range(1, 5)))
    assert len(fetched_digests) == len(set(fetched_digests))
    assert len(list((tmp_path / "joined").iterdir())) == 1
    assert "--cache-gib" in fetch(range(8)).reason


@pytest.mark.slow
def test_a_part_of_every_published_family_computes_the_same(tmp_path):
    from tests.dspark.models import family_cases

    for name, case in family_cases.CASES.items():
        if name != "gemma4-small":  # it cannot be cut
            family_cases.random_model(case).save_pretrained(tmp_path / name)
            layer_count = open_target(str(tmp_path / name)).config.layers
            check_downloads(tmp_path / name, tmp_path / "copy", [range(one, one + 1) for one in range(layer_count - 1)])
