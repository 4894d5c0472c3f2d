"""A server reads the files that it started with, whatever has happened to their paths since."""

import errno
import json
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import threading
from contextlib import closing, contextmanager, nullcontext
from pathlib import Path
from types import SimpleNamespace

import gguf
import numpy as np
import pytest

from dspark import system
from dspark.app.pairing import task_files
from dspark.app.serving import pinned_names, verifier_setup
from dspark.app.serving.local_worker import LocalWorker
from dspark.errors import WeightsChangedError
from dspark.models.engines.llama_cpp.embedding_model import LlamaEmbeddingModel
from dspark.models.files import kept_files, safetensors_file, weight_digests
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.scattered_rows import ScatteredRows
from dspark.models.files.stored_tensor import as_floats
from dspark.models.text.pairs import TokenSequence
from dspark.targets.source import GgufSource, open_target
from dspark_spark.engine.cache.prefix_files import PrefixFiles
from tests.dspark.hub.other_programs import OWN_HOST, put

EMBEDDING = "model.embed_tokens.weight"
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "vocab_size": 4,
    "hidden_size": 32,
    "intermediate_size": 32,
    "num_hidden_layers": 1,
    "num_attention_heads": 1,
    "max_position_embeddings": 64,
    "rms_norm_eps": 1e-5,
    "eos_token_id": 1,
}


def write_weights(file, value):
    data = np.full((4, 32), value, np.float32).view(np.uint8)
    safetensors_file.write(file, {EMBEDDING: safetensors_file.RawTensor("F32", (4, 32), data)})


def write_gguf(file, value):
    writer = gguf.GGUFWriter(file, "llama")
    writer.add_tensor("token_embd.weight", np.full((4, 32), value, np.float32))
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


def read_value(source):
    return as_floats(dict(source.stored())[EMBEDDING]).flat[0]


@pytest.fixture
def folder(tmp_path):
    folder = tmp_path / "model"
    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(CONFIG))
    write_weights(folder / "model.safetensors", 1)
    with kept_files.keeping():
        yield folder


def replace_weights(folder):
    write_weights(folder / "new", 2)
    os.replace(folder / "new", folder / "model.safetensors")


def overwrite_weights(folder):
    """Write other weights of the same size and time of modification, as `cp -p` may."""
    file = folder / "model.safetensors"
    stat = file.stat()
    write_weights(file, 2)
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))


def open_served(folder):
    """Open a model as a server has it from its load on."""
    source = open_target(str(folder))
    source.weights_digest()
    return source


def watch_weights(folder, engine_name, fail):
    runner = SimpleNamespace(fail=fail, expecting=nullcontext)
    return verifier_setup._WeightsWatch(SimpleNamespace(name=engine_name, source=open_served(folder)), runner)


def poll_to_the_end(watch):
    watch.poll()
    if watch._background_check:
        watch._background_check.join()


CHANGES = {
    "replaced": replace_weights,
    "renamed": lambda folder: folder.rename(folder.with_name("elsewhere")),
    "deleted": shutil.rmtree,
    "a further file": lambda folder: write_weights(folder / "newer.safetensors", 2),
    "an edited config": lambda folder: (folder / "config.json").write_text("{"),
}


@contextmanager
def no_free_descriptor():
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (0, hard_limit))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft_limit, hard_limit))


@pytest.mark.parametrize("is_touched", [False, True])
@pytest.mark.parametrize("change", CHANGES)
def test_later_loads_guests_and_children_get_the_first_files(folder, change, is_touched):
    source = open_served(folder)
    if is_touched:
        os.utime(folder / "model.safetensors", (1, 1))
    digests = source.identity(), source.weights_digest()
    sources = task_files.describe_model(folder, lambda tensor: True, False, is_outline=False)
    contents = [path.read_bytes() for path in sources.values()]
    arguments = ["--target", str(folder), "--drafter", f"mtp:{folder}"]
    assert pinned_names.locate_models(arguments) == arguments

    CHANGES[change](folder)
    assert (read_value(source), source.identity(), source.weights_digest()) == (1, *digests)
    assert [b"".join(task_files.read_chunks(path, 0, 1 << 20)) for path in sources.values()] == contents
    assert list(task_files.describe_model(folder, lambda tensor: True, False, is_outline=False)) == list(sources)

    _, stand_in, _, drafter = pinned_names.locate_models(arguments)
    assert drafter == f"mtp:{stand_in}"
    childs_source = open_target(stand_in)
    assert (childs_source.name, childs_source.config, read_value(childs_source)) == ("model", source.config, 1)


def test_another_process_reads_the_stand_in_which_goes_with_the_server(tmp_path):
    file = tmp_path / "model.gguf"
    file.write_text("first")
    with kept_files.keeping():
        kept_files.keep(file, "a name")
        file.unlink()
        stand_in = kept_files.locate_name("a name")
        assert subprocess.check_output(["cat", stand_in]) == b"first"
    assert not os.path.lexists(os.path.dirname(stand_in))
    assert kept_files.locate(file) == file


def test_a_replaced_gguf_keeps_its_tensors_also_for_positioned_reads(tmp_path):
    file = tmp_path / "model.gguf"
    write_gguf(file, 1)
    with kept_files.keeping():
        kept_files.keep(file)
        source = GgufSource("model", file)
        identity = source.identity()
        mapped_before = source.file.container
        write_gguf(tmp_path / "new", 2)
        os.replace(tmp_path / "new", file)
        source.close()
        assert source.identity() == identity
        for container in (mapped_before, source.file.container):
            rows = ScatteredRows([container.stored("token_embd.weight").data])
            assert rows.gather(np.array([3])).view(np.float32)[0, 0] == 1
    assert as_floats(GgufContainer(file).stored("token_embd.weight")).flat[0] == 2


def test_a_file_that_is_replaced_during_a_read_is_read_again(folder):
    def replace_and_read(located):
        if located == folder:
            replace_weights(folder)
        return (located / "model.safetensors").read_bytes()

    first_content = (folder / "model.safetensors").read_bytes()
    kept_files.keep(folder)
    assert kept_files.read(folder, replace_and_read) == first_content


@pytest.mark.parametrize("change", ["renamed", "deleted"])
def test_a_relative_path_outlasts_the_working_directory(tmp_path, monkeypatch, change):
    working_folder = tmp_path / "working"
    working_folder.mkdir()
    monkeypatch.chdir(working_folder)
    file = Path("model.gguf")
    file.write_text("first")
    with kept_files.keeping():
        kept_files.keep(file)
        CHANGES[change](working_folder)
        kept_files.check(file)
        assert kept_files.locate(file).is_absolute()
        assert kept_files.locate(file).read_text() == "first"


@pytest.mark.parametrize("engine_name", ["packed", "llama.cpp"])
def test_a_touched_file_is_read_once_and_then_served_as_before(folder, engine_name, capsys):
    failures = []
    watch = watch_weights(folder, engine_name, failures.append)
    os.utime(folder / "model.safetensors", (1, 1))
    assert kept_files.count_unchecked_bytes(folder) > 0
    poll_to_the_end(watch)
    assert kept_files.count_unchecked_bytes(folder) == 0
    assert watch.are_loaded_weights_intact()
    assert (failures, *capsys.readouterr()) == ([], "", "")
    assert kept_files.locate(folder) == folder


def test_a_touched_file_is_still_served_when_no_descriptor_is_free(folder):
    failures = []
    watch = watch_weights(folder, "llama.cpp", failures.append)
    os.utime(folder / "model.safetensors", (1, 1))
    with no_free_descriptor():
        watch.poll()
    assert not failures


def test_the_packed_engine_goes_on_while_a_touched_file_is_read(folder, monkeypatch):
    watch = watch_weights(folder, "packed", pytest.fail)
    reading_threads = []
    monkeypatch.setattr(kept_files, "check", lambda path: reading_threads.append(threading.current_thread()))
    os.utime(folder / "model.safetensors", (1, 1))
    poll_to_the_end(watch)
    assert reading_threads == [watch._background_check]


def test_one_changed_bit_is_noticed_under_the_old_size_and_time(tmp_path):
    file = tmp_path / "model.gguf"
    content = bytearray(3 * weight_digests.END_BYTES)
    file.write_bytes(content)
    stat = file.stat()
    with kept_files.keeping():
        kept_files.keep(file)
        GgufSource("model", file).weights_digest()
        content[len(content) // 2 + 12_345] = 1
        file.write_bytes(content)
        os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
        with pytest.raises(WeightsChangedError, match="has been overwritten"):
            kept_files.check(file)


def test_a_model_is_not_read_whole_before_its_digest_is_wanted(folder, monkeypatch):
    monkeypatch.setattr(kept_files, "digest_contents", pytest.fail)
    source = open_target(str(folder))
    (folder / "model.safetensors").chmod(0o600)
    assert read_value(source) == 1
    os.utime(folder / "model.safetensors", (1, 1))
    with pytest.raises(WeightsChangedError, match="has been overwritten"):
        kept_files.check(folder)


def test_a_config_that_is_edited_under_its_old_size_and_time_reaches_no_child(folder):
    config = open_served(folder).config
    file = folder / "config.json"
    stat = file.stat()
    file.write_text(json.dumps(CONFIG | {"rms_norm_eps": 2e-5}))
    os.utime(file, ns=(stat.st_atime_ns, stat.st_mtime_ns))
    assert open_target(kept_files.locate_name(str(folder))).config == config


def test_a_lack_of_descriptors_is_not_called_a_change_of_the_model(folder):
    open_target(str(folder))
    with pytest.raises(WeightsChangedError, match=r"no free file descriptor.*ulimit -n"), no_free_descriptor():
        kept_files.locate(folder)
    assert kept_files.locate(folder) == folder


def test_a_touched_file_can_be_checked_while_it_is_copied(folder, monkeypatch):
    checks_ended = []

    def check_during_copy(descriptor, path, current_path):
        engine_thread = threading.Thread(target=kept_files.check, args=[folder], daemon=True)
        engine_thread.start()
        engine_thread.join(30)
        checks_ended.append(not engine_thread.is_alive())

    monkeypatch.setattr(system, "expose_open_file", check_during_copy)
    open_served(folder)
    os.utime(folder / "model.safetensors", (1, 1))
    shutil.rmtree(folder)
    kept_files.locate(folder)
    assert checks_ended == [True]


def test_a_copy_that_fills_the_disk_is_removed_at_once(folder, tmp_path, monkeypatch):
    def copy_a_part(descriptor, path, current_path):
        path.write_text("a part")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(system, "expose_open_file", copy_a_part)
    open_target(str(folder))
    shutil.rmtree(folder)
    with pytest.raises(WeightsChangedError, match="out of reach"):
        kept_files.locate(folder)
    assert list(tmp_path.glob("dspark-kept-*")) == []


def test_a_moved_file_that_is_then_overwritten_is_noticed(folder):
    open_served(folder)
    overwrite_weights(folder.rename(folder.with_name("elsewhere")))
    with pytest.raises(WeightsChangedError, match="has been overwritten"):
        kept_files.check(folder)


def test_an_overwritten_file_is_read_by_nobody(folder):
    source = open_served(folder)
    overwrite_weights(folder)
    for read in (source.stored, source.identity, source.weights_digest):
        with pytest.raises(WeightsChangedError, match=r"model\.safetensors has been overwritten.*start the server"):
            read()
    with pytest.raises(OSError, match="has been overwritten"):
        next(task_files.read_chunks(folder / "model.safetensors", 0, 1))
    worker = LocalWorker(["--target", str(folder)], restart=False, scheme="plain+ipc")
    with pytest.raises(OSError, match="has been overwritten"):
        worker.start()


@pytest.mark.parametrize(("engine_name", "failure_count"), [("packed", 0), ("llama.cpp", 1)])
def test_an_overwritten_file_stops_only_an_engine_that_still_reads_it(
    folder, capsys, monkeypatch, engine_name, failure_count
):
    monkeypatch.setattr(verifier_setup, "time", SimpleNamespace(monotonic=iter([0, 0.5, 1, 2]).__next__))
    failures = []
    watch = watch_weights(folder, engine_name, failures.append)
    watch.poll()
    overwrite_weights(folder)
    watch.poll()  # the steps within a second do not look at the files
    assert not failures
    assert "warning" not in "".join(capsys.readouterr())
    poll_to_the_end(watch)
    poll_to_the_end(watch)
    assert len(failures) == failure_count
    assert "".join(capsys.readouterr()).count("warning") == 1 - failure_count


@pytest.mark.parametrize(("engine_name", "goes_on_storing"), [("packed", True), ("llama.cpp", False)])
def test_no_prefix_of_overwritten_weights_is_stored_between_two_checks(folder, tmp_path, engine_name, goes_on_storing):
    watch = watch_weights(folder, engine_name, lambda error: None)
    with closing(PrefixFiles(tmp_path / "prefixes", 1 << 20, "digest")) as files:
        files.are_weights_intact = watch.are_loaded_weights_intact
        assert files.write("rows-0-aa", b"keys", [], used_ns=1).result()
        watch.poll()
        overwrite_weights(folder)
        assert files.write("rows-0-bb", b"keys", [], used_ns=2).result() == goes_on_storing
    assert (tmp_path / "prefixes" / "rows-0-bb").exists() == goes_on_storing


@pytest.mark.parametrize("is_in_place", [True, False])
def test_a_system_without_proc_links_or_copies_an_open_file(tmp_path, monkeypatch, is_in_place):
    file = tmp_path / "file"
    file.write_text("first")
    with file.open("rb") as opened, monkeypatch.context() as patch:
        patch.setattr(sys, "platform", "freebsd14")
        system.expose_open_file(opened.fileno(), tmp_path / "exposed", file if is_in_place else None)
    assert (tmp_path / "exposed").samefile(file) == is_in_place
    assert (tmp_path / "exposed").read_text() == "first"


def test_a_model_with_too_many_files_for_the_limit_is_not_kept(folder, monkeypatch, caplog):
    monkeypatch.setattr(system, "max_open_files", lambda: 3)
    source = open_target(str(folder))
    assert read_value(source) == 1
    replace_weights(folder)
    assert kept_files.locate(folder) == folder
    assert "raise ulimit -n" in caplog.text


@pytest.mark.parametrize("prefix", ["", "mtp:", "eagle3:"])
@pytest.mark.parametrize("change", ["a second GGUF", "a checkpoint"])
def test_a_child_gets_the_path_once_a_folder_stands_for_another_model(tmp_path, prefix, change):
    write_gguf(tmp_path / "first.gguf", 1)
    arguments = ["--drafter", f"{prefix}{tmp_path}"]
    with kept_files.keeping():
        open_target(str(tmp_path))
        assert pinned_names.locate_models(arguments) == arguments
        if change == "a second GGUF":
            write_gguf(tmp_path / "second.gguf", 2)
        else:
            write_weights(tmp_path / "model.safetensors", 2)
        assert pinned_names.locate_models(arguments) == ["--drafter", f"{prefix}{tmp_path / 'first.gguf'}"]


@pytest.mark.parametrize("parts", [["m.gguf"], ["m-00001-of-00002.gguf", "m-00002-of-00002.gguf"]], ids=len)
def test_a_child_gets_the_first_files_after_a_link_has_moved(tmp_path, parts):
    for value, version in enumerate(["old", "new"]):
        (tmp_path / version).mkdir()
        for part in parts:
            write_gguf(tmp_path / version / part, value)
    link = tmp_path / "current.gguf"
    link.symlink_to(tmp_path / "old" / parts[0])
    with kept_files.keeping():
        open_target(str(link))
        link.unlink()
        link.symlink_to(tmp_path / "new" / parts[0])
        _, name = pinned_names.locate_models(["--target", str(link)])
        assert Path(name).read_bytes() == (tmp_path / "old" / parts[0]).read_bytes()


def test_a_child_gets_the_first_file_after_ollama_has_pulled_another(tmp_path, monkeypatch):
    def pull(digest, value):
        write_gguf(put(tmp_path / "blobs" / f"sha256-{digest}"), value)
        layers = [{"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"}]
        put(tmp_path / "manifests" / OWN_HOST / "library" / "tiny" / "latest", json.dumps({"layers": layers}))

    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    pull("aa", 1)
    with kept_files.keeping():
        open_target("tiny:latest")
        assert kept_files.locate_name("tiny:latest") == "tiny:latest"
        pull("bb", 2)
        assert open_target(kept_files.locate_name("tiny:latest")).path == tmp_path / "blobs" / "sha256-aa"


@pytest.mark.parametrize("moment", ["between two passes", "during a pass"])
def test_an_embedding_model_gives_no_vector_of_overwritten_weights(folder, moment):
    steps = []

    def embed(inputs):
        while steps:
            steps.pop()(folder)
        return np.ones((len(inputs), 4), np.float32)

    model = SimpleNamespace(source=open_target(str(folder)), load_context=lambda: SimpleNamespace(embed=embed))
    model.source.weights_digest()
    checked_embed = LlamaEmbeddingModel.load(model)
    inputs = [TokenSequence(np.ones(1, np.int32))]
    assert checked_embed(inputs).shape == (1, 4)
    if moment == "during a pass":
        steps.append(overwrite_weights)
    else:
        overwrite_weights(folder)
        steps.append(lambda _folder: pytest.fail("the overwritten file has been read"))
    with pytest.raises(WeightsChangedError, match="has been overwritten"):
        checked_embed(inputs)
