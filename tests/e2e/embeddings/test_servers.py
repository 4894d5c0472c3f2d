"""Real servers of an embedding model: alone, behind the gateway, and behind the router."""

import json
import os
import shutil
import subprocess
import sys

import httpx
import numpy as np
import openai
import pytest

from dspark.app.chat.client import ChatClient, ChatError
from dspark.app.commands import chatting
from dspark.app.instances import children, registry, served_models
from dspark.app.pairing.network.store import PairingStore
from tests.dspark.app.pairing.conftest import free_place
from tests.dspark.app.router.routers import private_network
from tests.dspark.hub.other_programs import OWN_HOST, put
from tests.e2e.embeddings import models
from tests.e2e.embeddings.models import compute_bert, token_ids, write_bert
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system

OLLAMA_NAME = "tiny-minilm:latest"


@pytest.fixture(autouse=True)
def home(monkeypatch, tmp_path):
    """Give the test a home whose only model is an embedding model in Ollama's store."""
    store = tmp_path / "ollama"
    write_bert(put(store / "blobs" / "sha256-ab"))
    layers = [{"mediaType": "application/vnd.ollama.image.model", "digest": "sha256:ab"}]
    put(store / "manifests" / OWN_HOST / "library" / "tiny-minilm" / "latest", json.dumps({"layers": layers}))
    variables = {"HOME": tmp_path, "OLLAMA_MODELS": store, "HF_HUB_CACHE": tmp_path / "hub", "HF_HUB_OFFLINE": 1}
    variables["DSPARK_PAIRINGS"] = tmp_path / "pairings"
    for name, value in (variables | {"XDG_STATE_HOME": tmp_path / "state", "OMP_NUM_THREADS": 1}).items():
        monkeypatch.setenv(name, str(value))


def dspark(*words):
    command = [sys.executable, "-m", "dspark.cli", *map(str, words)]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300)


def serve_with_join_port(*options):
    return child("serve", "tiny-minilm", "--port=0", f"--join-listen={free_place()}", *options)


def check_embeddings(url, key="none", model="tiny-minilm"):
    body = {"model": model, "input": ["Café", "a b"]}
    headers = {"authorization": f"Bearer {key}"}
    answer = httpx.post(f"{url}/v1/embeddings", json=body, headers=headers, trust_env=False, timeout=300)
    assert answer.is_success, answer.text
    expected = [compute_bert(token_ids(" cafe")), compute_bert(token_ids(" a", " b"))]
    np.testing.assert_allclose([one["embedding"] for one in answer.json()["data"]], expected, atol=5e-3)


def test_a_model_of_ollama_is_served_alone_and_never_chosen_for_a_chat(tmp_path):
    with child("serve", "tiny-minilm", "--port=0") as server:
        url = server.wait_for(r"^ready: (\S+)$")
        overwrite_end(tmp_path / "ollama" / "blobs" / "sha256-ab")  # the packed engine has its own copy
        check_embeddings(url)
        tokenized = httpx.post(f"{url}/tokenize", json={"prompt": "Café"}, trust_env=False).json()
        assert tokenized["tokens"] == token_ids(" cafe")
        assert len(registry.running()) == 1
        assert chatting._find_server(None) is None
        with pytest.raises(ChatError, match="only embedding models"):
            ChatClient(url).model()
    assert server.process.returncode == 0
    assert [line for line in server.lines if "chat" in line] == []


@pytest.mark.parametrize("option", ["--compute stages", pytest.param("--invite", marks=pytest.mark.slow)])
def test_an_option_that_asks_for_paired_machines_is_refused(option):
    with serve_with_join_port(*option.split()) as server:
        wait_until(lambda: server.process.poll() is not None or any("ready: " in line for line in server.lines))
    assert f"an embedding model, which runs in one process: serve it without {option}" in " ".join(server.lines)
    assert server.process.returncode == 2


def test_the_server_says_that_paired_machines_are_not_used():
    PairingStore().add("guest", bytes(range(32)), "laptop")
    with serve_with_join_port() as server:
        server.wait_for(r"^ready: (\S+)$")
    warning = "paired machines are not used by an embedding model, so this server needs no port for them"
    assert warning in " ".join(server.lines)


def test_the_gateway_keeps_both_kinds_loaded_and_apart(packed_pair, tmp_path):
    shutil.copytree(packed_pair.target, tmp_path / "models" / "writer")
    options = ["--all-models", f"--models-dir={tmp_path / 'models'}", "--models-max=1", "--num-speculative-tokens=0"]
    with child("serve", "--port=0", "--api-key=hush", "--max-context=256", *options) as server:
        url = server.wait_for(r"^ready: (\S+)")
        with httpx.Client(base_url=url, headers={"x-api-key": "hush"}, trust_env=False, timeout=300) as client:

            def list_cards():
                return [(card["id"], card["status"]["value"]) for card in client.get("/v1/models").json()["data"]]

            refused = client.post("/v1/embeddings", json={"model": "writer", "input": "a"})
            assert "'writer' is a language model" in refused.text
            refused = client.post("/v1/completions", json={"model": OLLAMA_NAME, "prompt": "a"})
            assert f"'{OLLAMA_NAME}' is an embedding model" in refused.text
            assert client.get("/props", params={"model": OLLAMA_NAME}).status_code == 404
            assert list_cards() == [("writer", "unloaded"), (OLLAMA_NAME, "unloaded")]
            assert [card["id"] for card in ChatClient(url, "hush").list_cards()] == ["writer"]

            assert client.post("/v1/completions", json={"model": "writer", "prompt": "a", "max_tokens": 1}).is_success
            check_embeddings(url, "hush")
            assert list_cards() == [("writer", "loaded"), (OLLAMA_NAME, "loaded")]
            assert served_models.find_name(children.ServerAccess(url, "hush"), None) == "writer"
            assert [card["id"] for card in ChatClient(url, "hush").list_cards()] == ["writer"]
            with pytest.raises(ChatError, match="cannot chat"):
                ChatClient(url, "hush", OLLAMA_NAME).model_card()
            metrics = client.get("/metrics").text.splitlines()
            assert any("prompt_tokens_total" in line and OLLAMA_NAME in line and "7.0" in line for line in metrics)


def check_long_input_is_cut(url, model):
    body = {"model": model, "input": "a " * 500}
    answer = httpx.post(f"{url}/v1/embeddings", json=body, trust_env=False, timeout=300)
    assert answer.is_success, answer.text
    assert answer.json()["usage"]["prompt_tokens"] == models.CONTEXT


def test_a_section_of_the_config_supplies_the_pooling_and_asks_for_cuts(tmp_path):
    section = {"target": str(write_bert(tmp_path / "search.gguf", None)), "pooling": "mean", "auto_truncate": True}
    config = put(tmp_path / "models.json", json.dumps({"models": {"search": section}}))
    with child("serve", "--config", config, "--port=0") as server:
        url = server.wait_for(r"^ready: (\S+)")
        check_embeddings(url, model="search")
        check_long_input_is_cut(url, "search")


@pytest.mark.slow
def test_commands_describe_the_model(tmp_path):
    assert "an embedding model" in dspark("ls").stdout
    refused = dspark("run", "tiny-minilm", "Who are you?")
    assert refused.returncode == 2
    assert "is an embedding model or a reranker, which generates no text" in refused.stdout
    config = put(tmp_path / "models.json", json.dumps({"models": {"search": {"target": "tiny-minilm"}}}))
    for words, name in ((["tiny-minilm"], "tiny-minilm"), (["--config", config], "search")):
        assert dspark("serve", "-d", "--port=0", *words).returncode == 0
        try:
            check_embeddings(registry.running()[0].record.url, model=name)
            assert "64 dimensions, mean pooling" in dspark("status").stdout
        finally:
            assert dspark("stop").returncode == 0
        assert registry.running() == []


@pytest.mark.slow
def test_openais_client_is_answered_through_the_router_of_replicas():
    with private_network(), child("serve", "tiny-minilm", "--port=0", "-dp", "2", "--api-key=hush") as server:
        url = server.wait_for(r"^ready: (\S+)$")
        check_embeddings(url, "hush")
        with openai.OpenAI(base_url=f"{url}/v1", api_key="hush", http_client=httpx.Client(trust_env=False)) as client:
            expected = compute_bert(token_ids(" cafe"))
            for fields in ({}, {"encoding_format": "float"}):  # by default it asks for base64
                for given in ("Café", ["Café"], token_ids(" cafe"), [token_ids(" cafe")]):
                    answer = client.embeddings.create(model="tiny-minilm", input=given, dimensions=8, **fields)
                    np.testing.assert_allclose(answer.data[0].embedding, models.normalize(expected[:8]), atol=1e-2)
                    assert answer.usage.total_tokens == 3
            assert len(client.embeddings.create(model="tiny-minilm", input=["a " * 100] * 2048).data) == 2048
            with pytest.raises(openai.BadRequestError, match=r"128 tokens.*input\[1\] has 202 tokens"):
                client.embeddings.create(model="tiny-minilm", input=["a", "a " * 200])
            with pytest.raises(openai.NotFoundError, match="is an embedding model"):
                client.chat.completions.create(model="tiny-minilm", messages=[], stream=True)


@pytest.mark.slow
def test_a_cluster_serves_it_behind_its_router(tmp_path):
    target = write_bert(tmp_path / "search.gguf", None)
    group = {"threads": 1, "pooling": "mean", "auto_truncate": True}
    cluster = {"target": str(target), "router": {"port": 8000, "host": "127.0.0.1"}, "groups": {"main": group}}
    with private_network():
        try:
            launched = dspark("launch", "-d", put(tmp_path / "cluster.yaml", json.dumps(cluster)))
            assert launched.returncode == 0, launched.stdout
            check_embeddings("http://127.0.0.1:8000", model="search")
            check_long_input_is_cut("http://127.0.0.1:8000", "search")
            status = dspark("status")
            assert status.returncode == 0, status.stdout
        finally:
            dspark("stop")


def overwrite_end(file):
    with file.open("r+b") as opened:
        opened.seek(-1024, os.SEEK_END)
        opened.write(bytes(range(64)) * 16)


@pytest.mark.usefixtures("with_llama_cpp")
def test_on_llama_cpp_a_file_that_is_overwritten_in_place_gives_no_further_vector(tmp_path):
    file = tmp_path / "ollama" / "blobs" / "sha256-ab"
    with child("serve", "tiny-minilm", "--port=0", "--engine=llama.cpp") as server:
        url = server.wait_for(r"^ready: (\S+)$")
        check_embeddings(url)
        overwrite_end(file)
        answer = httpx.post(f"{url}/v1/embeddings", json={"input": "a"}, trust_env=False, timeout=300)
        assert answer.is_server_error
        assert server.process.wait(300) == 1
    assert f"start it again: {file} has been overwritten since the server started" in server.lines[-1]
