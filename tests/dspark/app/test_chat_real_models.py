"""The terminal chat on real servers: each question loads its model once, and a conversation keeps its model."""

import json
import shutil

import httpx
import pytest
from typer.testing import CliRunner

from dspark.app.chat import saved
from dspark.app.cli import app
from tests.support.processes import child

pytestmark = pytest.mark.system

GREEDY = ["--temperature=0", "--max-tokens=8"]


def invoke(*words, lines=""):
    result = CliRunner().invoke(app, [*words, *GREEDY], lines, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.expensive
def test_a_base_model_is_loaded_once_continues_the_text_and_is_found_again(packed_pair, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.setattr("dspark.app.instances.children.private_server", None)
    models = tmp_path / "models"
    for name in ("another", "base"):
        shutil.copytree(packed_pair.target, models / name)
    (models / "base" / "chat_template.jinja").unlink(missing_ok=True)
    config = models / "base" / "tokenizer_config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"chat_template": None}))
    options = [f"--models-dir={models}", "--sleep-idle-seconds=0", "--num-speculative-tokens=0", "--max-context=256"]
    with child("serve", "--port=0", "--threads=1", "--join-listen=off", *options) as server:
        url = server.wait_for(r"^ready: (\S+)")
        with httpx.Client(base_url=url, timeout=120, trust_env=False) as client:
            invoke("run", str(models / "base"), lines="Once upon")
            assert client.get("/v1/models/base").json()["status"]["loads"] == 1
            invoke("chat", "--url", url, "--model", "base", lines="/save tale\n")
            invoke("run", "--resume", "tale", "Once upon")
            body = {"model": "base", "prompt": "Once upon", "temperature": 0, "max_tokens": 8}
            (choice,) = client.post("/v1/completions", json=body).json()["choices"]
            assert client.get("/v1/models/another").json()["status"]["loads"] == 0
    record = saved.load("tale").record
    assert record.model == "base"
    assert record.history.turns[0].answer == choice["text"]
