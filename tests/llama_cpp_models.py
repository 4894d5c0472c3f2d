"""The fixture that switches llama.cpp on. `dspark.lab.tiny_gguf` writes models for it."""

import importlib.util

import pytest


@pytest.fixture(scope="session")
def llama_notes(tmp_path_factory):
    return tmp_path_factory.mktemp("llama-notes")


@pytest.fixture(scope="module")
def with_llama_cpp(llama_notes):
    """For this process and its children. What the library says of a file is remembered for the whole run."""
    if importlib.util.find_spec("llama_cpp") is None:
        pytest.skip("llama_cpp is not installed")
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("DSPARK_LLAMA_CPP")
        patch.setenv("HF_HOME", str(_hub_home()))  # its default lies under the next one
        patch.setenv("XDG_CACHE_HOME", str(llama_notes))
        yield


def _hub_home():
    from huggingface_hub import constants

    return constants.HF_HOME
