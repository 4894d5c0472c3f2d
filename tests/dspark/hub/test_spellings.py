"""A server works out its model's names at its start, and a request's `model` is only compared with them."""

import os
from types import SimpleNamespace

import pytest

from dspark.hub.spellings import list_spellings
from dspark_spark.http.admission import check_model_name
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError
from tests.dspark.app.multi_model.stores import cache_files, gguf_header
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.dspark.hub.other_programs import OWN_HOST, home, pulled, put  # noqa: F401 (a fixture)

REPOSITORY = "org/Llama-3.2-3B-GGUF"
LM_STUDIO = "maker/Small-GGUF/small-Q8_0.gguf"
ACCEPTED_AND_REFUSED = {
    f"{REPOSITORY}:Q4_K_M": (
        [
            *(REPOSITORY, f"{REPOSITORY.upper()}:q4_k_m", f"{REPOSITORY}:m-Q4_K_M", f"{REPOSITORY}:m-Q4_K_M.gguf"),
            *("llama3.2:3b", "Llama-3.2:3B", "llama3.2", f"hf.co/{REPOSITORY}:Q4_K_M", f"hf.co/{REPOSITORY}:latest"),
            f"https://huggingface.co/{REPOSITORY}",
            f"https://huggingface.co/{REPOSITORY}/blob/main/m-Q4_K_M.gguf",
            f"https://huggingface.co/{REPOSITORY}/resolve/main/m-Q4_K_M.gguf?download=true",
            f"https://huggingface.co/{REPOSITORY}?show_file_info=m-Q4_K_M.gguf",
        ],
        [f"{REPOSITORY}:Q8_0", f"hf.co/{REPOSITORY}:Q8_0", "llama3.2:1b", f"example.org/{REPOSITORY}", "m-Q4_K_M.gguf"],
    ),
    f"{REPOSITORY}:imatrix/m-Q8_0": (
        [f"{REPOSITORY}:{tag}" for tag in ("imatrix", "imatrix/Q8_0", "imatrix/m-Q8_0.gguf", "m-Q8_0", "q8_0")],
        [REPOSITORY, f"hf.co/{REPOSITORY}", f"{REPOSITORY}:Q4_K_M"],
    ),
    "mistral:latest": (["mistral", "Mistral:LATEST", "library/mistral"], ["mistral:7b", "other/mistral"]),
    LM_STUDIO: (
        ["small", "maker/small", "maker/Small-GGUF@q8_0", "brand/little@Q8_0"],
        ["small@q4_k_m", "brand/large"],
    ),
    "my assistant": (["My Assistant"], ["assistant"]),
}


@pytest.fixture
def stores(hub, home):  # noqa: F811
    files = {name: gguf_header("llama", name=name) for name in ("m-Q4_K_M.gguf", "imatrix/m-Q8_0.gguf")}
    cache_files(hub.cache, REPOSITORY, files)
    pulled(home / ".ollama" / "models", f"{OWN_HOST}/library/mistral/latest", ("model",))
    put(home / ".lmstudio" / "models" / LM_STUDIO).write_bytes(gguf_header("llama"))
    put(home / ".lmstudio" / "hub" / "models" / "brand" / "little" / "model.yaml", "base: maker/small-gguf")
    put(home / ".lmstudio" / "hub" / "models" / "brand" / "large" / "model.yaml", "base: maker/large-gguf")


@pytest.mark.parametrize("served_name", ACCEPTED_AND_REFUSED)
def test_every_spelling_is_known_from_the_start(stores, monkeypatch, served_name):
    accepted, refused = ACCEPTED_AND_REFUSED[served_name]
    settings = EndpointSettings(model_spellings=list_spellings(served_name))

    def is_accepted(name):
        try:
            return check_model_name(SimpleNamespace(model_name=served_name), settings, name) == name
        except ApiError:
            return False

    with monkeypatch.context() as patch:
        for function in ("stat", "lstat", "listdir", "scandir"):
            patch.setattr(os, function, None)  # a request that reached the disk would fail
        found = list(filter(is_accepted, [*accepted, *refused]))
    assert found == accepted
