"""Which requests and commands load or unload a model of a real gateway, and which model that is."""

import json
import os
import shutil
import socket
from types import SimpleNamespace

import httpx
import pytest

from dspark.app.instances import registry, served_models, unloading
from dspark.errors import UserError
from tests.dspark.app.multi_model.stores import cache_files
from tests.dspark.hub.other_programs import put
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def gateway(packed_pair, tmp_path_factory):
    """Serve a cache and a section, in a working directory that has a broken namesake of the cache's model."""
    home = tmp_path_factory.mktemp("home")
    files = {file.name: file.read_bytes() for file in packed_pair.target.iterdir()}
    for repository in ("acme/tiny", "acme/Other-1B"):
        cache_files(home / "cache", repository, files)
    put(home / "acme" / "tiny" / "config.json", "{}")
    shutil.copytree(packed_pair.target, home / "own")
    sections = {"coder": {"target": str(home / "own"), "served-model-name": ["acme/Other-1B"]}}
    config = put(home / "config.json", json.dumps({"all-models": True, "models": sections}))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(home)
        patch.setenv("HOME", str(home))
        patch.setenv("HF_HUB_CACHE", str(home / "cache"))
        with child("serve", "--port=0", "--threads=1", "--num-speculative-tokens=0", f"--config={config}") as server:
            url = server.wait_for(r"^ready: (\S+)")
            with httpx.Client(base_url=url, trust_env=False, timeout=300) as client:
                yield SimpleNamespace(url=url, client=client, home=home, server=server)


def tokenize(gateway, model, query=""):
    return gateway.client.post(f"/tokenize{query}", json={"model": model, "prompt": "a"})


def read_status(gateway, model):
    return gateway.client.get(f"/v1/models/{model}").json()["status"]


def test_a_model_is_described_without_a_reload_after_its_first_client_has_left(gateway):
    body = b'{"model": "coder", "prompt": "a"}'
    head = b"POST /tokenize HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-type: application/json\r\ncontent-length: %d\r\n\r\n"
    with socket.create_connection(("127.0.0.1", httpx.URL(gateway.url).port)) as client:
        client.sendall(head % len(body) + body)
        gateway.server.wait_for("(loading the model)")
    wait_until(lambda: read_status(gateway, "coder")["value"] == "loaded")
    gateway.client.post("/models/unload", json={"model": "coder"})
    assert gateway.client.get("/props?model=coder&autoload=false").is_success


def test_a_folder_of_the_working_directory_does_not_answer_for_the_cache(gateway):
    assert tokenize(gateway, "acme/tiny").is_success


def test_the_model_server_accepts_a_short_form_of_an_alias(gateway):
    assert gateway.client.get("/v1/models/other:1b").json()["id"] == "coder"
    assert tokenize(gateway, "other:1b").is_success


def test_a_request_without_autoload_does_not_load_changed_files(gateway):
    assert tokenize(gateway, "coder").is_success
    assert tokenize(gateway, "coder", "?autoload=false").is_success
    os.utime(gateway.home / "own" / "config.json", (1, 1))
    load_count = read_status(gateway, "coder")["loads"]
    assert tokenize(gateway, "coder", "?autoload=false").json()["error"]["code"] == "model_not_loaded"
    assert read_status(gateway, "coder")["loads"] == load_count


@pytest.mark.expensive
def test_stop_unloads_beside_a_folder_and_a_server_that_have_the_same_name(gateway, monkeypatch):
    assert tokenize(gateway, "coder").is_success
    (gateway.home / "coder").mkdir()
    find_card = served_models.find_card

    def refuse_on_other_server(access, model):
        if access.url != gateway.url:
            raise UserError("its files are missing")
        return find_card(access, model)

    monkeypatch.setattr(served_models, "find_card", refuse_on_other_server)
    records = [
        registry.InstanceRecord(pid=1, port=1, url=url, target="", has_several_models=True) for url in ("", gateway.url)
    ]
    instances = [SimpleNamespace(record=one, is_running=lambda: True, is_ready=lambda: True) for one in records]
    assert unloading.unload("coder", instances, None)
    assert read_status(gateway, "coder")["value"] == "unloaded"
