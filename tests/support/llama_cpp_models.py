"""The fixture that switches llama.cpp on. `tests.support.tiny_gguf` writes models for it."""

import importlib.util
import json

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


def write_qwen(folder):
    """A Qwen3.5 whose MTP head is often right, as a GGUF with all that llama.cpp asks for."""
    from dspark.random_models.tiny_pair import write_target_with_mtp_head
    from tests.dspark.models.gguf_files import vocabulary_with
    from tests.dspark.models.hybrid_files import write_gguf

    directory = write_target_with_mtp_head(folder / "qwen")
    config = json.loads((directory / "config.json").read_text())["text_config"]
    head = config["head_dim"]
    metadata = {
        "rope.dimension_sections": [len(range(axis, head // 8, 3)) for axis in range(3)] + [0],
        "attention.value_length": head,
    }
    vocabulary = vocabulary_with([f"<|{n}|>" for n in range(31)], "qwen35", None, 256)
    return str(write_gguf(directory, folder / "qwen.gguf", metadata=metadata, vocabulary=vocabulary))
