"""A name keeps its model whatever happens to the files around it, and in whichever folder a command runs."""

import asyncio
import json
import os
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from dspark.app.doctor import model_doctor
from dspark.app.instances import control, loaded_model, registry
from dspark.app.multi_model.cards import FixedContexts, ModelCards
from dspark.app.multi_model.catalog import ModelCatalog
from dspark.app.multi_model.discovery import ModelDiscovery
from dspark.app.multi_model.options import ModelSection, MultiModelOptions
from dspark.app.multi_model.pool import ModelPool, PooledModel, PooledModelState
from dspark.app.storage import inventory, removal
from dspark.errors import UserError
from dspark.hub import model_names
from dspark.process.http_client import is_embedding_card
from dspark_spark.requests.errors import ApiError
from tests.dspark.app.multi_model.stores import cache_files, gguf_header
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.hub.other_programs import OWN_HOST, home, put  # noqa: F401 (a fixture)

GGUF = gguf_header("llama", context_length=8192)


def put_gguf(path):
    put(path).write_bytes(GGUF)
    return path


@pytest.fixture
def machine(hub, home, monkeypatch):  # noqa: F811
    """An empty machine, whose working directory is its home."""
    monkeypatch.chdir(home)
    (home / "models").mkdir()

    def add_to_ollama(manifest):
        store = home / ".ollama" / "models"
        digest = manifest.encode().hex()
        layers = [{"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"}]
        put(store / "manifests" / manifest, json.dumps({"layers": layers}))
        return put_gguf(store / "blobs" / f"sha256-{digest}")

    def write_checkpoint(folder):
        for name, content in hub.files.items():
            put(folder / name).write_bytes(content)
        return folder

    def start(*sections):
        options = MultiModelOptions(all_models=True, models_dir=home / "models")
        pool = ModelPool(options, None)
        return SimpleNamespace(pool=pool, catalog=ModelCatalog(ModelDiscovery(options, sections), pool))

    return SimpleNamespace(
        home=home,
        folder=home / "models",
        cache=hub.cache,
        files=hub.files,
        add_to_ollama=add_to_ollama,
        write_checkpoint=write_checkpoint,
        start=start,
    )


async def ask(gateway, name):
    """Return the path of the model that would answer, or else the error's code."""
    try:
        return (await gateway.catalog.look_up(name)).path
    except ApiError as error:
        return error.body.error.code


async def pretend_to_load(gateway, name):
    model = await gateway.catalog.look_up(name)
    gateway.pool.models[model.name] = PooledModel(model, PooledModelState.LOADED, SimpleNamespace(model=model))
    return model.path


@pytest.mark.parametrize("name", ["Mistral", "mistral", "MISTRAL", "helper"])
async def test_a_name_in_the_folder_comes_first_in_any_case_and_without_its_files(machine, name):
    of_ollama = machine.add_to_ollama(f"{OWN_HOST}/library/mistral/latest")
    own = put_gguf(machine.folder / "Mistral.gguf")
    gateway = machine.start(ModelSection("helper", "MISTRAL"))
    assert await pretend_to_load(gateway, "mistral:latest") == of_ollama
    assert await ask(gateway, name) == own
    own.unlink()
    assert await ask(gateway, name) == "model_unavailable"


@pytest.mark.parametrize("name", ["mistral", "mistral:latest"])
@pytest.mark.parametrize("link", ["NAME.gguf", "NAME", "NAME/q4.gguf", "NAME/model.safetensors", "NAME/config.json"])
async def test_a_link_that_is_broken_from_the_start_reserves_its_name(machine, name, link):
    machine.add_to_ollama(f"{OWN_HOST}/library/mistral/latest")
    path = machine.folder / link.replace("NAME", name)
    path.parent.mkdir(exist_ok=True)
    path.symlink_to(machine.home / "unmounted" / path.name)
    gateway = machine.start()
    assert await ask(gateway, name) == "model_unavailable"
    assert [model.is_refused for model in gateway.catalog.discovery.scan() if model.name == name] == [True]


async def test_a_checkpoint_without_weights_reserves_its_name(machine):
    machine.add_to_ollama(f"{OWN_HOST}/library/mistral/latest")
    (machine.write_checkpoint(machine.folder / "mistral") / "model.safetensors").unlink()
    assert await ask(machine.start(), "mistral") == "model_unavailable"


async def test_a_broken_link_is_served_once_its_disk_is_mounted(machine):
    link = machine.folder / "tuned.gguf"
    link.symlink_to(machine.home / "disk" / "tuned.gguf")
    gateway = machine.start()
    assert await ask(gateway, "tuned") == "model_unavailable"
    put_gguf(machine.home / "disk" / "tuned.gguf")
    assert await ask(gateway, "tuned") == link


async def test_a_name_does_not_pass_to_its_twin_in_another_case(machine):
    put_gguf(machine.folder / "Twin" / "a.gguf")
    lower = put_gguf(machine.folder / "twin.gguf")
    gateway = machine.start()
    lower.unlink()
    assert await ask(gateway, "twin") == "model_unavailable"


@pytest.mark.parametrize("vanishing", ["*.safetensors", "config.json"])
async def test_a_gguf_does_not_inherit_the_name_of_a_checkpoint(machine, vanishing):
    folder = machine.write_checkpoint(machine.folder / "tuned")
    small = put_gguf(folder / "small.gguf")
    gateway = machine.start()
    for file in folder.glob(vanishing):
        file.unlink()
    assert [await ask(gateway, name) for name in ("tuned", "tuned/small")] == ["model_unavailable", small]


async def test_a_gguf_keeps_its_name_when_its_neighbour_goes(machine):
    kept = put_gguf(machine.folder / "large" / "q4.gguf")
    removed = put_gguf(machine.folder / "large" / "q8.gguf")
    gateway = machine.start()
    removed.unlink()
    assert await ask(gateway, "large/q4") == kept


async def test_the_only_gguf_of_a_folder_can_be_replaced(machine):
    old = put_gguf(machine.folder / "coder" / "old.gguf")
    gateway = machine.start()
    new = put_gguf(machine.folder / "coder" / "new.gguf")
    gateway.catalog.discovery.scan()
    old.unlink()
    assert await ask(gateway, "coder") == new


async def test_a_link_that_leads_back_up_adds_no_names(machine):
    put_gguf(machine.folder / "a" / "a.gguf")
    (machine.folder / "loop").symlink_to(".")
    assert await ask(machine.start(), "loop/loop/a") == "model_not_found"


async def test_models_without_readable_weights_are_explained(machine):
    put(machine.folder / "old" / "config.json").write_bytes(machine.files["config.json"])
    put(machine.folder / "old" / "pytorch_model.bin")
    put_gguf(machine.folder / "head-00001-of-00002.gguf")
    put_gguf(machine.folder / "tail-00002-of-00002.gguf")
    gateway = machine.start()
    refusals = {model.name: model.summary.refusal for model in gateway.catalog.scanned if model.is_refused}
    assert "only safetensors" in refusals["old"]
    assert refusals["head"].startswith("head-00002-of-00002.gguf is missing")
    assert refusals["tail"].startswith("tail-00001-of-00002.gguf is missing")
    assert {await ask(gateway, name) for name in refusals} == {"model_unavailable"}


async def test_each_listed_name_is_answered_by_the_model_that_it_lists(machine):
    machine.add_to_ollama(f"{OWN_HOST}/acme/tiny/q8_0")
    cache_files(machine.cache, "acme/tiny", {"tiny-Q8_0.gguf": GGUF})
    cache_files(machine.cache, "distil", machine.files)
    put_gguf(machine.home / ".lmstudio" / "models" / "me" / "My Model" / "m.gguf")
    for name in ("twin.gguf", "twin/other.gguf", "Coder.gguf"):
        put_gguf(machine.folder / name)
    gateway = machine.start(ModelSection("coder", str(put_gguf(machine.home / "other.gguf"))))
    listed = {model.name: model.path for model in await gateway.catalog.list_models()}
    assert sorted(listed) == ["Coder", "acme/tiny:Q8_0", "coder", "me/My Model/m.gguf"]
    assert {name: await ask(gateway, name) for name in listed} == listed
    assert sorted(model.name for model in gateway.catalog.scanned if model.is_refused) == ["acme/tiny:q8_0", "distil"]


async def test_a_removed_model_keeps_all_its_names_while_it_is_loaded(machine):
    machine.add_to_ollama(f"{OWN_HOST}/library/mistral/latest")
    cache_files(machine.cache, "acme/Tiny-1B-GGUF", {"m-Q8_0.gguf": GGUF})
    gateway = machine.start()
    of_ollama = await pretend_to_load(gateway, "mistral:latest")
    of_hub = await pretend_to_load(gateway, "acme/Tiny-1B-GGUF:m-Q8_0.gguf")
    shutil.rmtree(machine.home / ".ollama")
    shutil.rmtree(machine.cache / "models--acme--Tiny-1B-GGUF")
    assert await ask(gateway, "Mistral") == of_ollama
    for name in ("acme/Tiny-1B-GGUF", "hf.co/acme/tiny-1b-gguf", "tiny:1b", "acme/Tiny-1B-GGUF:m-Q8_0.gguf"):
        assert await ask(gateway, name) == of_hub, name
    assert await ask(gateway, "acme/Tiny-1B-GGUF:Q4_K_M") == "model_not_found"


async def test_a_card_claims_no_more_context_than_its_model_has(machine):
    put_gguf(machine.folder / "a.gguf")
    gateway = machine.start()
    card = ModelCards(gateway.pool, FixedContexts(32_768)).describe(await gateway.catalog.look_up("a"))
    assert card["max_model_len"] == 8192


@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize("becomes_embedding_model", [False, True])
async def test_the_card_of_a_loaded_model_follows_a_file_of_the_other_kind(machine, becomes_embedding_model):
    embedding_gguf = gguf_header("bert", context_length=512, pooling_type=1)
    old_gguf, new_gguf = (GGUF, embedding_gguf) if becomes_embedding_model else (embedding_gguf, GGUF)
    path = machine.folder / "a.gguf"
    path.write_bytes(old_gguf)
    gateway = machine.start()
    cards = ModelCards(gateway.pool, FixedContexts())
    old_card = cards.describe(await gateway.catalog.look_up("a"))
    await pretend_to_load(gateway, "a")
    gateway.pool.models["a"].server.card = old_card
    path.write_bytes(new_gguf)
    card = msgspec.to_builtins(cards.describe(await gateway.catalog.look_up("a")))
    assert is_embedding_card(card) == becomes_embedding_model
    assert card["max_model_len"] == (512 if becomes_embedding_model else 8192)


def test_a_folder_does_not_take_over_the_recorded_name_of_a_server(machine, monkeypatch):
    snapshot = cache_files(machine.cache, "acme/tiny", machine.files)
    machine.write_checkpoint(Path("acme/tiny"))
    instance = registry.ServerInstance(machine.home, registry.InstanceRecord(pid=1, port=1, url="", target="acme/tiny"))
    put(machine.home / loaded_model.STAMPS_FILE, json.dumps(loaded_model.stamp_model_files(snapshot)))
    monkeypatch.setattr(registry, "list_recorded_servers", lambda: [instance])
    assert control.find_servers("./acme/tiny") == []
    assert control.find_servers(str(snapshot)) == [instance]
    assert not instance.serves("./acme/tiny")
    assert not loaded_model.is_outdated(instance)


@pytest.mark.parametrize("name", ["hf.co/acme/tiny:Q8_0", "hf.co/acme/tiny:q8_0", "HF.co/ACME/tiny:Q8_0"])
def test_rm_refuses_every_spelling_of_ollamas_name(machine, name):
    machine.add_to_ollama("hf.co/acme/tiny/Q8_0")
    cache_files(machine.cache, "acme/tiny", {"tiny-Q8_0.gguf": GGUF})
    with pytest.raises(UserError, match="belongs to Ollama"):
        removal.plan([name], inventory.list_items())


def test_rm_refuses_a_name_that_is_also_the_path_of_a_model(machine):
    cache_files(machine.cache, "acme/tiny", machine.files)
    machine.write_checkpoint(Path("acme/tiny"))
    with pytest.raises(UserError, match="is also a model in this folder"):
        removal.plan(["acme/tiny"], inventory.list_items())


def test_doctor_does_not_call_a_checkpoint_of_pytorch_damaged(machine):
    files = {name: content for name, content in machine.files.items() if "safetensors" not in name}
    cache_files(machine.cache, "acme/old", files | {"pytorch_model.bin": b"weights"})
    report = model_doctor.examine("acme/old")
    assert "DAMAGED" not in report.facts.values()
    assert not report.usable
    assert "only safetensors" in report.findings[-1]


@pytest.mark.parametrize("name", ["a" * 300 + "/b", "a/" + "é" * 150])
def test_an_overlong_name_is_refused(machine, name):
    with pytest.raises(UserError, match="longer than any name"):
        model_names.resolve(name)


async def test_a_gguf_keeps_its_own_name_when_it_is_left_alone(machine):
    first = put_gguf(machine.folder / "large" / "q4.gguf")
    gateway = machine.start()
    second = put_gguf(machine.folder / "large" / "q8.gguf")
    assert await ask(gateway, "large/q8") == second
    first.unlink()
    assert await ask(gateway, "large/q8") == second


async def test_a_new_checkpoint_does_not_take_the_name_of_a_gguf(machine):
    file = put_gguf(machine.folder / "mix" / "small.gguf")
    gateway = machine.start()
    machine.write_checkpoint(machine.folder / "mix")
    assert await ask(gateway, "mix") == file


def test_rm_takes_latest_for_no_whole_repository(machine):
    cache_files(machine.cache, "acme/tiny-GGUF", {"tiny-Q4_K_M.gguf": GGUF, "tiny-Q8_0.gguf": GGUF + b" "})
    with pytest.raises(UserError, match="several files"):
        removal.plan(["hf.co/acme/tiny-GGUF:latest"], inventory.list_items())


@pytest.mark.parametrize("keeps_size_and_time", [False, True])
async def test_the_next_request_after_a_replacement_is_not_for_the_loaded_files(machine, keeps_size_and_time):
    path = put_gguf(machine.folder / "a.gguf")
    gateway = machine.start()
    await pretend_to_load(gateway, "a")
    loaded = gateway.catalog.find_loaded("a")
    assert await gateway.catalog.look_up_for_request("a") == loaded
    successor = put_gguf(machine.folder / "next")
    os.utime(successor, ns=(0, path.stat().st_mtime_ns if keeps_size_and_time else 0))
    successor.replace(path)
    assert await gateway.catalog.look_up_for_request("a") != loaded


async def test_a_disk_that_hangs_holds_up_neither_a_loaded_model_nor_other_threads(machine, monkeypatch):
    path = put_gguf(machine.folder / "a.gguf")
    gateway = machine.start()
    await pretend_to_load(gateway, "a")
    is_back = threading.Event()
    monkeypatch.setattr("dspark.app.multi_model.catalog.LOADED_MODEL_TIMEOUT_S", 0.01)
    monkeypatch.setattr(gateway.catalog.discovery, "_find_with_stamps", lambda _: is_back.wait() and [])
    lookups = asyncio.gather(*(ask(gateway, f"unknown{number}") for number in range(40)))
    try:
        await asyncio.sleep(0)
        assert (await gateway.catalog.look_up_for_request("a")).path == path
        assert await asyncio.wait_for(asyncio.to_thread(lambda: "metrics"), 60) == "metrics"
    finally:
        is_back.set()
    assert set(await lookups) == {"model_not_found"}
