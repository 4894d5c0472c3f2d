"""Short names such as `qwen3.5:4b`: what they stand for, what wins over them, and what `rm` deletes by them."""

import json

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.storage import inventory
from dspark.errors import UserError
from dspark.hub import catalog, family_names, short_names
from dspark.hub.hub import canonical_name, locate
from dspark.hub.spellings import list_spellings
from dspark.startup import speculative
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.hub.other_programs import OWN_HOST, pulled, put

QWEN = "unsloth/Qwen3.5-4B-MTP-GGUF:Q4_K_M"
OTHER_QWEN = "org/Qwen3.5-4B-GGUF:Q8_0"


@pytest.fixture
def download(hub, home, monkeypatch):
    """Return a function that downloads checkpoints and GGUFs into an empty cache."""
    monkeypatch.chdir(home)
    hub.files |= {"m-Q4_K_M.gguf": b"4", "m-Q8_0.gguf": b"8", "mmproj-F16.gguf": b"image encoder"}
    return lambda *names: [locate(name).download() for name in names]


def dspark(*words):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def stored_models():
    return {item.name for item in inventory.list_items() if item.kind == "model"}


@pytest.mark.parametrize(
    ("name", "full_name", "fits"),
    [
        ("llama3.2:3b", "meta-llama/Llama-3.2-3B-Instruct", True),
        ("Gemma-4:E2B", "unsloth/gemma-4-E2B-it-GGUF:Q8_0", True),
        ("qwen3:30b", "Qwen/Qwen3-30B-A3B-Instruct-2507", True),
        ("qwen3:3b", "Qwen/Qwen3-30B-A3B", False),
        ("qwen3:7b", "Qwen/Qwen3-1.7B", False),
        ("qwen3", QWEN, False),
        ("qwen3:30b", "Qwen/Qwen3-Coder-30B-A3B-Instruct", False),
        ("qwen3:8b", "Qwen/Qwen3-8B-Base", False),
        ("qwen3:8b", "z-lab/Qwen3-8B-DFlash-b16", False),
        ("qwen3:8b", "/models/Qwen3-8B", False),
    ],
)
def test_which_models_a_short_name_fits(name, full_name, fits):
    assert bool(short_names.select(name, [full_name])) == fits


def test_the_names_of_the_catalog_do_not_depend_on_downloads(download):
    download(OTHER_QWEN)
    for model in catalog.read():
        assert canonical_name(family_names.shorten(model.name)) == model.name
    assert short_names.select("qwen3.5:4b", [OTHER_QWEN, QWEN]) == [QWEN]


def test_a_new_entry_of_the_catalog_takes_no_name_from_a_downloaded_model(download):
    downloaded = "other/Muse-Glimmer-30B-GGUF:Q8_0"
    download(downloaded)
    assert canonical_name("muse-glimmer:30b") == downloaded
    assert short_names.select("muse-glimmer:30b", [downloaded]) == [downloaded]
    assert "unsloth/Muse-Glimmer-30B-GGUF:UD-Q4_K_XL" in map(short_names.shortest_name, catalog.read())


def test_a_family_must_have_one_complete_model(download):
    assert canonical_name("smollm2") == "HuggingFaceTB/SmolLM2-360M-Instruct"
    with pytest.raises(UserError, match=f"several models: give {QWEN} or .*9B"):
        canonical_name("qwen3.5")
    download(OTHER_QWEN, "org/Qwen3.5-4B-GGUF:mmproj-F16")
    without_weights = locate("org/Qwen3.5-2B")
    assert canonical_name("qwen3.5") == OTHER_QWEN
    without_weights.download()
    with pytest.raises(UserError, match=f"give org/Qwen3.5-2B or {OTHER_QWEN}"):
        canonical_name("qwen3.5")


def test_a_short_name_works_in_every_role(download):
    download("org/Tiny-1B")
    assert open_target("tiny:1b").name == open_outline("tiny").name == "org/Tiny-1B"
    assert speculative.parse('{"model": "tiny:1b"}').model == "org/Tiny-1B"
    assert json.loads(dspark("pull", "tiny", "--json"))["name"] == "org/Tiny-1B"
    assert "digest matches" in dspark("doctor", "tiny:1b")


def test_a_request_may_use_the_short_name_of_the_served_model():
    assert list_spellings(QWEN) & {"qwen3.5:4b", "qwen3.5:9b"} == {"qwen3.5:4b"}


@pytest.mark.parametrize("layers", [("model",), ("model", "adapter")])
def test_every_other_meaning_wins(download, home, layers):
    download(QWEN, "org/Embedded-1B")
    pulled(home / ".ollama" / "models", f"{OWN_HOST}/library/qwen3.5/4b", layers)
    put(home / ".lmstudio" / "models" / "org" / "Gemma4-GGUF" / "m-Q8_0.gguf")
    (home / "smollm2").mkdir()
    (home / "smollm3").symlink_to("unplugged")
    for name in ("qwen3.5:4b", "gemma4", "smollm2", "smollm3", "embedded"):
        assert canonical_name(name) == name
    assert QWEN in map(short_names.shortest_name, catalog.read())
    with pytest.raises(UserError, match="belongs to Ollama"):
        dspark("rm", "qwen3.5:4b", "--yes")


def test_rm_deletes_only_the_model_that_a_short_name_stands_for(download):
    kept = {"org/Tiny-1B-Base", "org/Tiny-1B:mmproj-F16", "org/Qwen3.5-2B"}
    download(QWEN, "org/Tiny-1B", *sorted(kept))
    dspark("rm", "qwen3.5:4b", "tiny:1b", "--yes")
    assert stored_models() == kept


@pytest.mark.parametrize(
    ("name", "models"),
    [
        ("llama", ["org/Llama-7B"]),
        ("qwen3.5:4b", [OTHER_QWEN]),
        ("qwen3.5:4b", [QWEN, OTHER_QWEN]),
        ("tiny:1b", ["org/Tiny-1B", "org/Tiny-1B:Q8_0"]),
    ],
)
def test_rm_refuses_a_short_name_in_any_doubt(download, name, models):
    download(*models)
    with pytest.raises(UserError, match=f"nothing was deleted: give .*{models[-1]}"):
        dspark("rm", name, "--yes")
    assert stored_models() == set(models)
