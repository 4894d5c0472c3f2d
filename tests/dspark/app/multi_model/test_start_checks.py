"""A model that can never start evicts nothing, whatever is wrong with it."""

import json
import shutil
import socket

import httpx
import pytest

from tests.support.processes import child

pytestmark = pytest.mark.system


def overwrite(name, text):
    return lambda folder: (folder / name).write_text(text)


def truncate_weights(folder):
    file = folder / "model.safetensors"
    file.write_bytes(file.read_bytes()[:-1000])


def claim_another_layer(folder):
    config = json.loads((folder / "config.json").read_text())
    config["num_hidden_layers"] += 1
    (folder / "config.json").write_text(json.dumps(config))


DAMAGES = {
    "tokenizer": overwrite("tokenizer.json", "{broken"),
    "generation-config": overwrite("generation_config.json", '{"temperature": "x"}'),
    "truncated": truncate_weights,
    "layers": claim_another_layer,
}


@pytest.fixture
def taken_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.mark.expensive
def test_no_damaged_file_and_no_wrong_setting_costs_a_loaded_model_its_place(packed_pair, tmp_path, taken_port):
    file = tmp_path / "a-file"
    file.write_text("neither! a folder nor a worker's address\n")
    template = tmp_path / "strict.jinja"
    template.write_text("{% if mood %}{{ raise_exception('no moods') }}{% endif %}{{ messages[0].content }}")
    drafter = shutil.copytree(packed_pair.drafter, tmp_path / "drafter")
    truncate_weights(drafter)
    draft_model = shutil.copytree(packed_pair.target, tmp_path / "draft-model")
    claim_another_layer(draft_model)
    settings = {
        "truncated-drafter": {"drafter": str(drafter)},
        "draft-model": {"drafter": str(draft_model)},
        "master-port": {"tensor-parallel-size": 2, "master-port": taken_port},
        "prefix-folder": {"prefix-cache-dir": str(file / "cache")},
        "answers-folder": {"answers-folder": str(file / "answers")},
        "workers-file": {"workers-file": str(file), "drafter": str(packed_pair.drafter)},
        "template-variables": {"chat-template-file": str(template), "default-chat-template-kwargs": '{"mood": 1}'},
    }
    for name in ("good", *DAMAGES, *settings):
        folder = shutil.copytree(packed_pair.target, tmp_path / "models" / name)
        DAMAGES.get(name, lambda folder: None)(folder)
    config = tmp_path / "config.json"
    config.write_text(json.dumps({"models-dir": str(tmp_path / "models"), "models": settings}))

    with child("serve", "--port=0", "--threads=1", "--models-max=1", f"--config={config}") as gateway:
        url = gateway.wait_for(r"^ready: (\S+)")
        with httpx.Client(base_url=url, trust_env=False, timeout=300) as client:
            assert client.post("/tokenize", json={"model": "good", "prompt": "a"}).is_success
            for name in (*DAMAGES, *settings):
                assert client.post("/tokenize", json={"model": name, "prompt": "a"}).is_error, name
                assert client.get("/v1/models/good").json()["status"]["value"] == "loaded", name
