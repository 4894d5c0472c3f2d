"""An empty home, and the folders that Ollama writes there."""

import hashlib
import json

import pytest

from dspark.hub import ollama

OWN_HOST = "models.ollama.ai"


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("DSPARK_ADDONS", str(tmp_path / "addons"))
    for name in ("OLLAMA_MODELS", "LOCALAPPDATA", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(ollama, "_OF_THE_SERVICE", tmp_path / "service")
    return tmp_path


def put(file, content=""):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(content)
    return file


def pulled(root, path=f"{OWN_HOST}/library/tiny/1b", layers=("template", "model", "params"), **contents):
    from tests.dspark.models.gguf_files import write_gguf  # it needs torch, which the tests under Wine lack

    digests = {kind: kind for kind in layers}
    put(root / "blobs" / "sha256-params", "{}")
    put(root / "blobs" / "sha256-template", "")
    for kind, text in contents.items():
        digests[kind] = hashlib.sha256(text.encode()).hexdigest()
        put(root / "blobs" / f"sha256-{digests[kind]}", text)
    listed = [
        {"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"}
        for kind, digest in digests.items()
    ]
    put(root / "manifests" / path, json.dumps({"schemaVersion": 2, "layers": listed}))
    write_gguf(blob := put(root / "blobs" / "sha256-model"), lambda writer: writer.add_sampling_temp(0.5))
    return blob
