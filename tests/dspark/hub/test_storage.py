"""`dspark pull`, `ls` and `rm`, in a home of their own."""

import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import huggingface_hub
import pytest
from typer.testing import CliRunner

from dspark import system
from dspark.app.cli import app
from dspark.app.instances import registry
from dspark.app.storage import inventory, removal
from dspark.errors import UserError
from dspark.hub import hub_api, hub_cache
from dspark.hub.hub import locate
from dspark.hub.hub_api import assets_folder
from dspark.models.engines.llama_cpp.rpc import tensor_cache
from dspark.models.files.weight_files import SINGLE
from dspark.process.installation import addons
from dspark.random_models.tiny_pair import hf_config
from dspark.targets.outline import open_outline
from tests.dspark.hub.local_hub import leave_partial_file
from tests.dspark.hub.other_programs import pulled, put

pytestmark = pytest.mark.usefixtures("hub", "home")

GGUFS = {
    "t-Q4_0.gguf": b"4" * 4000,
    "Q8/t-Q8_0-00001-of-00002.gguf": b"8" * 5000,
    "Q8/t-Q8_0-00002-of-00002.gguf": b"9",
}


def run(*words):
    result = CliRunner().invoke(app, [*words, "--json"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def listed():
    return {item["name"]: item for item in run("ls")["items"]}


def tree(folder):
    """Return all paths below a folder, without following links."""
    return {Path(parent, name) for parent, folders, files in os.walk(folder) for name in folders + files}


def pull_ggufs(hub):
    hub.files = dict(GGUFS)
    return [locate(f"org/G:{tag}").download() for tag in ("Q4_0", "Q8_0")]


def test_a_model_is_pulled_listed_and_removed(hub):
    assert run("pull", f"{hub.endpoint}/org/Tiny")["size_bytes"] == len(hub.files[SINGLE])
    hub.asked.clear()
    run("pull", "org/Tiny")
    item = listed()["org/Tiny"]
    assert item["complete"]
    note_bytes = sum(note.stat().st_size for note in hub.cache.glob("*/dspark-chosen/*"))
    assert item["size_bytes"] == sum(map(len, hub.files.values())) + len(hub.commit) + note_bytes
    assert run("rm", "org/Tiny", "--yes")["freed_bytes"] == item["size_bytes"]
    assert not hub_api.folder_of("org/Tiny").exists()
    assert hub.asked == []


def test_a_model_that_cannot_be_served_is_pulled_only_on_request(hub):
    hub.files["config.json"] = json.dumps(hf_config("MixtralForCausalLM")).encode()
    with pytest.raises(UserError, match="`dspark pull --no-check org/Tiny`"):
        run("pull", "org/Tiny")
    assert not listed()["org/Tiny"]["complete"]
    run("pull", "--no-check", "org/Tiny")
    assert listed()["org/Tiny"]["complete"]


def test_an_update_changes_only_the_named_gguf(hub):
    _, other = pull_ggufs(hub)
    hub.commit = "d" * 40
    hub.files["t-Q4_0.gguf"] = b"new"
    assert run("pull", "org/G:Q4_0", "--no-check")["size_bytes"] == 4000
    run("pull", "org/G:Q4_0", "--no-check", "--update")
    assert locate("org/G:Q4_0").path.read_bytes() == b"new"
    assert locate("org/G:Q8_0").path == other


@pytest.mark.parametrize("has_links", [True, False])
def test_one_quantisation_is_removed_and_the_repository_goes_with_the_last(hub, monkeypatch, has_links):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_SYMLINKS", not has_links)
    pull_ggufs(hub)
    put(hub_api.folder_of("org/G") / "blobs" / "abc.dspark.incomplete", "partial")
    assert listed().keys() == {"org/G:Q4_0", "org/G:Q8_0", "org/G:other-files"}
    assert run("rm", "org/G:q8_0", "org/G:other-files", "-y")["freed_bytes"] == 5001 + len("partial")
    assert locate("org/G:Q4_0").is_whole
    assert not locate("org/G:Q8_0").is_whole
    assert not huggingface_hub.scan_cache_dir(hub.cache).warnings
    run("rm", "org/G:t-Q4_0.gguf", "-y")
    assert not hub_api.folder_of("org/G").exists()


@pytest.mark.parametrize("last_user", ["models--org--B", "datasets--org--B"])
def test_a_blob_that_repositories_share_stays_until_none_needs_it(hub, last_user):
    shared = put(hub.cache / "blobs" / "ab" / ("ab" * 32), "weights")
    for folder in ("models--org--A", last_user):
        hub_cache.create_repository(hub.cache / folder)
        (hub.cache / folder / "blobs" / "etag").symlink_to(shared)
    assert run("rm", "org/A", "-y")["freed_bytes"] == 0
    assert shared.exists()
    if last_user.startswith("models"):
        assert run("rm", "org/B", "-y")["freed_bytes"] == len("weights")


def test_every_cache_is_listed_without_its_holes_and_can_be_removed(home):
    open_outline("org/Tiny", partial_download=True)
    os.truncate(put(assets_folder("joined") / "task" / "target" / "model.gguf", "header"), 1 << 30)
    put(assets_folder("pieces") / "digests.json", "{}")
    put(tensor_cache.default_folder() / "00.tensor", "layer")
    put(home / ".local/state/dspark/cluster/launcher.log", "line")
    put(addons.folder("llama") / "llama_cpp" / "__init__.py", "code")
    put(addons.folder("llama") / ".dspark-addon")
    record = put(home / ".local/state/dspark/cluster/run.json", "{}")
    items = listed()
    assert items.keys() == {"org/Tiny", "worker-parts", "joined", "metadata", "lent", "logs", "llama"}
    assert items["joined"]["size_bytes"] < 1 << 20
    run("rm", *items, "-y")
    assert listed() == {}
    assert record.exists()


@pytest.mark.parametrize(("answer", "is_deleted"), [("y\n", True), ("n\n", False), ("\n", False), ("", False)])
def test_rm_asks_first(hub, monkeypatch, answer, is_deleted):
    partial = leave_partial_file(hub, SINGLE, b"half")
    assert "--yes" in str(CliRunner().invoke(app, ["rm", "org/Tiny"], input=answer).exception)
    terminal = SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True))
    monkeypatch.setattr("dspark.app.commands.storage.sys", terminal)
    result = CliRunner().invoke(app, ["rm", "org/Tiny"], input=answer)
    assert (result.exit_code == 0) == (not partial.exists()) == is_deleted


def test_what_is_in_use_is_refused(hub):
    partial = leave_partial_file(hub, SINGLE, b"half")
    put(assets_folder("joined") / "task" / "weights", "some")
    with hub_cache.lock_blob(partial, timeout_s=1), put(assets_folder("joined") / "task" / "lock").open("ab") as lock:
        assert system.try_lock(lock.fileno())
        for name in ("org/Tiny", "joined"):
            with pytest.raises(UserError, match="stop it first"):
                run("rm", name, "-y")


@pytest.mark.parametrize("is_by_path", [False, True])
def test_a_server_of_the_model_is_named(hub, home, monkeypatch, is_by_path):
    gguf, _ = pull_ggufs(hub)
    target = registry.canonical_name(str(gguf) if is_by_path else "org/G:Q4_0")
    record = registry.InstanceRecord(pid=7, port=8000, url="http://127.0.0.1:8000", target=target)
    monkeypatch.setattr(registry, "running", lambda: [registry.ServerInstance(home, record)])
    assert f"a server is running {target}" in removal.plan(["org/G"], inventory.list_items()).describe()


def test_a_server_of_several_models_is_named(hub, home, monkeypatch):
    pull_ggufs(hub)
    record = registry.InstanceRecord(pid=7, port=8000, url="", target=registry.SEVERAL_MODELS, has_several_models=True)
    monkeypatch.setattr(registry, "running", lambda: [registry.ServerInstance(home, record)])
    assert "a server is running several models" in removal.plan(["org/G"], inventory.list_items()).describe()


def test_a_running_server_is_named_when_an_addon_is_removed(home, monkeypatch):
    monkeypatch.setattr(addons, "installed", lambda: {"llama": put(home / "llama" / "code").parent})
    record = registry.InstanceRecord(pid=7, port=8000, url="http://127.0.0.1:8000", target="embedded")
    monkeypatch.setattr(registry, "running", lambda: [registry.ServerInstance(home, record)])
    assert "(process 7), and may still need llama" in removal.plan(["llama"], inventory.list_items()).describe()


def test_a_download_that_waits_out_an_outage_is_refused(hub, monkeypatch):
    def remove_during_pause(seconds):
        with pytest.raises(UserError, match="stop it first"):
            run("rm", "org/G", "-y")
        hub.answer = lambda request: None

    monkeypatch.setattr("dspark.hub.resumable.time", SimpleNamespace(sleep=remove_during_pause))
    hub.answer = lambda request: (503, {}) if "00002-of" in request.name else None
    pull_ggufs(hub)
    run("rm", "org/G", "-y")


NAMESAKES = {
    "folders": ["a/t-Q8_0.gguf", "b/t-Q8_0.gguf"],
    "top and folder": ["t-Q8_0.gguf", "b/t-Q8_0.gguf"],
    "top and quantisation": ["t-Q8_0.gguf", "Q8_0/t-Q8_0.gguf"],
    "split and whole": ["t-Q8_0-00001-of-00001.gguf", "t-Q8_0.gguf"],
}


@pytest.mark.parametrize("removed_index", [0, 1])
@pytest.mark.parametrize("layout", NAMESAKES)
def test_each_of_two_namesakes_has_a_name_for_serving_and_removing_it(hub, layout, removed_index):
    hub.files = {name: name.encode() for name in NAMESAKES[layout]}
    files = [Path(huggingface_hub.hf_hub_download("org/G", name)) for name in hub.files]
    removed = files.pop(removed_index)
    (name,) = (name for name, item in listed().items() if item["path"] == str(removed))
    assert locate(name).path == removed
    run("rm", name, "-y")
    assert not removed.exists()
    assert files[0].exists()


def test_a_name_or_address_that_may_mean_another_file_deletes_nothing(hub):
    hub.files = {name: name.encode() for name in NAMESAKES["folders"]}
    for file, name in zip(hub.files, [f"{hub.endpoint}/org/G/blob/main/t-Q8_0.gguf", "org/G:t-Q8_0"], strict=True):
        huggingface_hub.hf_hub_download("org/G", file)
        with pytest.raises(UserError, match="nothing was deleted: give org/G:a/t-Q8_0"):
            run("rm", name, "-y")


@pytest.mark.parametrize("linked", ["blobs/*", "blobs", "snapshots/*/*", "snapshots/*"])
@pytest.mark.parametrize("user", ["models--org--B", "datasets--org--B"])
def test_what_another_repository_links_to_stays(hub, linked, user):
    hub.files = {"t-Q8_0.gguf": b"weights"}
    locate("org/A:Q8_0").download()
    original = hub_api.folder_of("org/A")
    copy = shutil.copytree(original, hub.cache / user, symlinks=True)
    (link,) = copy.glob(linked)
    link.rename(hub.cache.parent / "duplicate")
    link.symlink_to(original / link.relative_to(copy))
    run("rm", "org/A", "-y")
    assert (copy / "snapshots" / hub.commit / "t-Q8_0.gguf").read_bytes() == b"weights"


def test_a_blob_that_was_linked_while_rm_asked_stays(hub):
    hub.files = dict.fromkeys(["t-Q4_0.gguf", "t-Q8_0.gguf"], b"same")
    locate("org/G:Q4_0").download()
    planned = removal.plan(["org/G:Q4_0"], inventory.list_items())
    added = locate("org/G:Q8_0").download()
    planned.without_needed(inventory.list_items()).execute()
    assert added.exists()
    assert listed().keys() == {"org/G:Q8_0"}


def test_a_file_of_the_users_does_not_go_with_the_last_gguf(hub):
    pull_ggufs(hub)
    own_file = put(hub_api.folder_of("org/G") / "requantised.gguf", "weights")
    run("rm", "org/G:Q4_0", "org/G:Q8_0", "-y")
    assert own_file.exists()


def test_only_a_partial_file_that_cannot_be_resumed_is_deleted(hub):
    hub.files |= {"replaced.gguf": b"old", "t-Q8_0.gguf": b"current"}
    outdated = leave_partial_file(hub, "replaced.gguf", b"o")
    resumable = leave_partial_file(hub, "t-Q8_0.gguf", b"cur")
    hub.files["replaced.gguf"] = b"new"
    locate("org/Tiny").download()
    assert not outdated.exists()
    assert resumable.exists()
    assert listed()["org/Tiny"]["complete"]
    assert run("rm", "org/Tiny:other-files", "-y")["freed_bytes"] == len(b"cur")


def test_no_other_name_deletes_anything(hub, home, monkeypatch):
    monkeypatch.chdir(home)
    gguf, _ = pull_ggufs(hub)
    pulled(home / ".ollama" / "models")
    linked = put(home / ".lmstudio/models/org/Studio/s.gguf", "weights").with_name("linked.gguf")
    linked.symlink_to(gguf)
    before = tree(home)
    wrong = ["", ".", "*", "org", "org/*", "org/G/..", "org/G:", "org/G:Q", "org/G:../..", "original", str(gguf), "\0"]
    causes = dict.fromkeys(wrong, "nothing named") | {
        "tiny:1b": "ollama rm tiny:1b",
        "org/Studio/s.gguf": "belongs to LM Studio",
        "org/G:Q4_0": "LM Studio's org/Studio/linked.gguf uses",
    }
    for name, cause in causes.items():
        with pytest.raises(UserError, match=cause):
            removal.plan(["org/G:Q8_0", name], inventory.list_items()).execute()
    assert tree(home) == before


@pytest.mark.parametrize("is_listed_first", [False, True])
def test_nothing_is_deleted_through_a_link(hub, home, is_listed_first):
    """Each path of a repository in turn is moved out of the cache and replaced by a link."""
    pull_ggufs(hub)
    repository = hub_api.folder_of("org/G")
    backup = shutil.copytree(repository, home / "backup", symlinks=True)
    for number, path in enumerate(sorted({repository, *tree(repository)})):
        stored = inventory.list_items()
        outside = put(home / f"outside-{number}" / "precious").parent
        path.symlink_to(path.rename(outside / "moved"))
        before = tree(outside)
        removal.plan(["org/G"], stored if is_listed_first else inventory.list_items()).execute()
        assert tree(outside) == before
        assert os.path.lexists(repository) == is_listed_first
        if is_listed_first:
            repository.rename(outside / "remains")
        shutil.copytree(backup, repository, symlinks=True)


def test_what_changes_while_rm_asks_is_kept(hub):
    changed = leave_partial_file(hub, SINGLE, b"half")
    planned = removal.plan(["org/Tiny"], inventory.list_items())
    changed.write_bytes(b"half and more")
    added = put(changed.with_name("added"))
    assert planned.execute() == (0, [f"{changed} was not deleted: it was changed after it was listed"])
    assert changed.exists()
    assert added.exists()


@pytest.mark.system
def test_the_hubs_tool_runs_without_being_on_the_path(hub, home, monkeypatch):
    monkeypatch.setenv("PATH", "")
    result = CliRunner().invoke(app, ["hf", "download", "org/Tiny", "config.json", "--local-dir", str(home / "to")])
    assert result.exit_code == 0
    assert (home / "to" / "config.json").read_bytes() == hub.files["config.json"]
