"""Addresses, folders and links that stand for a model, and the errors for names that do not."""

import re
import shutil
from functools import partial

import pytest
from huggingface_hub.constants import HUGGINGFACE_CO_URL_HOME as HOME

from dspark.hub import addresses, local_paths, notes
from dspark.hub.model_names import find_cached
from dspark.models.config import ModelConfigError
from dspark.models.files.weight_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS, SINGLE
from dspark.startup.model_summary import summarize
from dspark.startup.speculative import SpeculativeConfig
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.hub.other_programs import pulled, put
from tests.dspark.models.gguf_files import write_gguf

pytestmark = pytest.mark.usefixtures("home")


@pytest.mark.parametrize(
    ("address", "name"),
    [
        (f"{HOME}org/Tiny", "org/Tiny"),
        (f" {HOME}org/Tiny/?library=transformers#usage\n", "org/Tiny"),
        (f"{HOME}org/Tiny/tree/main", "org/Tiny"),
        (f"{HOME}org/Tiny/discussions/2", "org/Tiny"),
        (f"{HOME}org/Tiny/blob/main/config.json", "org/Tiny"),
        (f"{HOME}org/Tiny/tree/main/Q8_0", "org/Tiny:Q8_0"),
        (f"{HOME}org/Tiny/resolve/main/Q8_0/t-Q8_0-00002-of-00003.gguf?download=true", "org/Tiny:t-Q8_0"),
        (f"{HOME}org/Tiny?show_file_info=t.Q4_0.gguf", "org/Tiny:t.Q4_0"),
        ("hf.co/org/Tiny:Q8_0", "org/Tiny:Q8_0"),
        (f"{HOME}org/Tiny/tree/main/tuned/Q8_0", "org/Tiny:tuned/Q8_0"),
        (f"{HOME}org/Tiny/blob/main/Q8_0/model.gguf", "org/Tiny:Q8_0/model"),
        ("hf.co/org/Tiny:latest", "org/Tiny"),
        ("hf://org/Tiny/t-Q8_0.gguf", "org/Tiny:t-Q8_0"),
        ("https://example.invalid/org/Tiny", None),
        ("models/org/Tiny", None),
        ("org/Tiny", None),
    ],
)
def test_an_address_stands_for_a_name(address, name):
    assert addresses.to_name(address) == name


def test_an_address_works_for_every_role(hub):
    address = f"{hub.endpoint}/org/Tiny"
    assert open_outline(address).name == open_target(address).name == "org/Tiny"
    assert SpeculativeConfig(model=address).model == "org/Tiny"


WRONG_NAMES = {
    "llama3.2": "neither Ollama nor LM Studio has downloaded it. dspark downloads",
    "qwen35:9b": "did you mean unsloth/Qwen3.5-9B-MTP-GGUF:Q4_K_M?",
    "Cached-7B": "did you mean org/Cached-7B?",
    "org/Cahced-7B": "the hub has no such model: check the name (did you mean org/Cached-7B?)",
    "tiny": "did you mean tiny:1b?",
    "./several/modle-Q4_0.gguf": "did you mean several/model-Q4_0.gguf?",
    "several": "such as several/model-Q4_0.gguf, several/model-Q8_0.gguf",
    "adapter": "only a LoRA adapter",
    "original/model.safetensors": "name its folder",
    "dangling": "symbolic link to unplugged",
    "~nobody-has-this-name/model": "there is no file or folder",
    "x" * 300: "no file or folder has this name",
    "https://example.invalid/a/b": "not the address of a model",
    f"{HOME}datasets/org/Tiny": "not a model's page",
    f"{HOME}org/Tiny/tree/v2": "--revision v2",
    f"{HOME}org/Tiny/blob/main/step-500/model.safetensors": "give DIR/step-500",
}


@pytest.mark.parametrize("opened", [open_target, open_outline])
def test_each_wrong_name_gets_its_own_cause(hub, home, monkeypatch, opened):
    monkeypatch.chdir(home)
    hub.status = 404, "RepoNotFound"
    pulled(home / ".ollama" / "models")
    (hub.cache / "models--org--Cached-7B").mkdir(parents=True)
    (home / "dangling").symlink_to("unplugged")
    for name in ("several/model-Q4_0.gguf", "several/model-Q8_0.gguf", f"adapter/{ADAPTER_CONFIG}"):
        put(home / name)
    for name, cause in WRONG_NAMES.items():
        with pytest.raises(ModelConfigError, match=re.escape(cause)):
            opened(name)


@pytest.mark.parametrize("name", ["org/Tiny", "org/Tiny:Q8_0"])
@pytest.mark.parametrize("opened", [open_target, open_outline, partial(open_outline, partial_download=True)])
def test_a_broken_link_hides_its_namesake_on_the_hub(hub, home, monkeypatch, opened, name):
    monkeypatch.chdir(home)
    (home / "org").mkdir()
    (home / name).symlink_to("unplugged")
    with pytest.raises(ModelConfigError, match="symbolic link to unplugged"):
        opened(name)
    assert not hub.asked


def test_a_folder_with_one_gguf_stands_for_it(home):
    write_gguf(model := put(home / "folder" / "Tiny-Q8_0.gguf"))
    for name in ("mmproj-F16.gguf", "._Tiny-Q8_0.gguf", "config.json"):
        put(model.with_name(name), "{}")
    source = open_target(str(model.parent))
    assert (source.name, source.path) == ("tiny-q8_0", model)
    assert open_outline(str(model.parent)).identity() == source.identity()


def test_a_link_of_another_name_leads_to_the_parts_of_a_split_gguf(home):
    parts = [home / f"tiny-0000{number}-of-00002.gguf" for number in (1, 2)]
    for number, part in enumerate(parts):
        part.symlink_to(put(home / "blobs" / str(number)))
    (home / "current.gguf").symlink_to(parts[0].name)
    assert local_paths.find(str(home / "current.gguf")) == parts[0]


def test_the_hidden_files_of_macos_are_passed_over(hub, home):
    folder = shutil.copytree(home / "original", home / ".hidden" / "model")
    for name in hub.files:
        put(folder / f"._{name}", "resource fork")
    identity = open_target(str(home / "original")).identity()
    assert open_target(str(folder)).identity() == open_outline(str(folder)).identity() == identity


@pytest.mark.parametrize("file", [ADAPTER_CONFIG, ADAPTER_WEIGHTS, "adapter_model.bin"])
def test_weights_beside_an_adapter_are_refused(hub, home, file):
    put(home / "original" / file, "{}")
    with pytest.raises(ModelConfigError, match=r"LoRA adapter beside its weights.*move the files adapter_\* away"):
        open_target(str(home / "original"))
    assert "LoRA adapter beside" in summarize(home / "original").refusal
    open_target("org/Cached")
    notes.write("org/Cached", "listing", find_cached("org/Cached").name, [*hub.files, file])
    hub.files[file] = b"{}"
    for name in ("org/Cached", "org/Tuned"):
        with pytest.raises(ModelConfigError, match=f"LoRA adapter beside its weights.*hf download {name} --exclude"):
            open_target(name)
    assert not (find_cached("org/Tuned") or home).joinpath(SINGLE).exists()


def test_an_adapter_alone_is_refused(hub):
    hub.files[ADAPTER_CONFIG] = b"{}"
    del hub.files[SINGLE]
    with pytest.raises(ModelConfigError, match="only a LoRA adapter"):
        open_target("org/Adapter")


def test_a_user_without_a_home_can_name_a_hub_model(hub, monkeypatch):
    monkeypatch.delenv("HOME")
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    assert open_target("org/Tiny").name == "org/Tiny"
