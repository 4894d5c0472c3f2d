"""`dspark pull --update` changes the named model whole or not at all, and leaves the repository's others alone."""

import json

import huggingface_hub
import pytest

from dspark.app.storage import pulling
from dspark.errors import UserError
from dspark.hub.hub import locate
from dspark.models.files.weight_files import SINGLE
from dspark.random_models.tiny_pair import hf_config
from dspark.targets.outline import open_outline

pytestmark = pytest.mark.usefixtures("home")

NEW_COMMIT = "d" * 40


def update(name, *, checks=False, with_companions=True):
    return pulling.pull(name, updates=True, checks=checks, with_drafter=with_companions, with_mmproj=with_companions)


@pytest.mark.parametrize("has_ranges", [True, False])
def test_a_refused_update_leaves_the_working_version(hub, has_ranges):
    working = locate("org/Tiny").download()
    hub.commit = NEW_COMMIT
    hub.has_ranges = has_ranges
    hub.files["config.json"] = json.dumps(hf_config("MixtralForCausalLM")).encode()
    with pytest.raises(UserError, match="stays in use; `dspark pull --update --no-check org/Tiny`"):
        update("org/Tiny", checks=True)
    assert locate("org/Tiny").path == working
    assert huggingface_hub.try_to_load_from_cache("org/Tiny", SINGLE) == str(working / SINGLE)
    assert update("org/Tiny").name == NEW_COMMIT


@pytest.mark.parametrize("has_links", [True, False])
@pytest.mark.parametrize("updated", ["org/Tiny", "org/Tiny:Q8_0"])
def test_the_hubs_client_finds_the_update_and_every_unchanged_file(hub, monkeypatch, has_links, updated):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_SYMLINKS", not has_links)
    hub.files |= {"m-Q4_0.gguf": b"4", "m-Q8_0.gguf": b"8"}
    for name in ("org/Tiny", "org/Tiny:Q4_0", "org/Tiny:Q8_0"):
        locate(name).download()
    hub.commit = NEW_COMMIT
    update(updated)
    for name in hub.files:
        assert NEW_COMMIT in huggingface_hub.try_to_load_from_cache("org/Tiny", name)


@pytest.mark.parametrize("companion", ["mmproj-F16.gguf", "mtp-m-Q8_0.gguf"])
def test_a_model_is_updated_together_with_its_companion(hub, companion):
    hub.files = {"m-Q8_0.gguf": b"old", companion: b"old companion"}
    old = locate("org/Tiny:Q8_0").download()
    locate(f"org/Tiny:{companion}").download()
    hub.commit = NEW_COMMIT
    hub.files = {"m-Q8_0.gguf": b"new", companion: b"new companion"}
    hub.answer = lambda request: (403, {}) if request.name == companion else None
    with pytest.raises(UserError, match="the download failed"):
        update("org/Tiny:Q8_0")
    assert locate("org/Tiny:Q8_0").path == old
    hub.answer = lambda request: None
    assert update("org/Tiny:Q8_0").with_name(companion).read_bytes() == b"new companion"
    hub.commit = "e" * 40
    assert update("org/Tiny:Q8_0", with_companions=False).with_name(companion).read_bytes() == b"new companion"


@pytest.mark.parametrize("was_downloaded", [False, True])
def test_an_update_takes_the_companion_that_was_in_use_although_a_refused_one_ranks_higher(hub, was_downloaded):
    best, used = "dspark-m-Q8_0.gguf", "dspark-m-F16.gguf"
    hub.files = {"m-Q8_0.gguf": b"old", best: b"refused", used: b"old companion"}
    for name in ("Q8_0", used, *([best] if was_downloaded else [])):
        locate(f"org/Tiny:{name}").download()
    hub.commit = NEW_COMMIT
    hub.files = {"m-Q8_0.gguf": b"new", best: b"refused", used: b"new companion"}
    updated = update("org/Tiny:Q8_0")
    assert updated.with_name(used).read_bytes() == b"new companion"
    assert updated.with_name(best).exists() == was_downloaded


def test_another_programs_download_of_another_file_does_not_replace_a_checkpoint(hub):
    snapshot = locate("org/Tiny").download()
    hub.commit = NEW_COMMIT
    hub.files["README.md"] = b"news"
    huggingface_hub.hf_hub_download("org/Tiny", "README.md")
    assert locate("org/Tiny").path == open_outline("org/Tiny").files.directory == snapshot
    for name in hub.files:
        huggingface_hub.hf_hub_download("org/Tiny", name)
    assert locate("org/Tiny").path.name == NEW_COMMIT
