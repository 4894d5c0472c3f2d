"""Models that Ollama and LM Studio have downloaded, in folders laid out as their documentation says."""

import json
import shutil
import sqlite3
from contextlib import closing

import httpx
import numpy as np
import pytest

from dspark.app import llama_setup
from dspark.app.doctor import model_doctor
from dspark.drafters import draft_model
from dspark.drafters.mtp import kind as mtp
from dspark.drafters.register import kind_of
from dspark.hub import hub as names
from dspark.hub import hub_api, ollama
from dspark.models.config import ModelConfigError
from dspark.random_models import tiny_hybrid
from dspark.random_models.gguf_writer import new_gguf
from dspark.targets.generation_config import generation_config
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from tests.dspark.hub.other_programs import OWN_HOST, pulled, put
from tests.dspark.models import hybrid_files
from tests.dspark.models.gguf_files import write_gguf
from tests.support.processes import child


@pytest.mark.parametrize(
    ("path", "name", "others"),
    [
        (f"{OWN_HOST}/library/tiny/1b-q4_K_M", "Tiny:1b-q4_k_m", ["tiny", "tiny:1b"]),
        (f"{OWN_HOST}/library/tiny/latest", "tiny", ["tiny:1b", "me/tiny"]),
        (f"{OWN_HOST}/me/tiny/latest", "me/tiny", ["tiny", "hf.co/me/tiny"]),
        ("hf.co/org/Tiny-GGUF/Q8_0", "hf.co/org/Tiny-GGUF:Q8_0", ["org/Tiny-GGUF:Q8_0"]),
    ],
)
@pytest.mark.parametrize("root", [".ollama/models", "service", "named"])
def test_ollamas_names(home, monkeypatch, path, name, others, root):
    if root == "named":
        monkeypatch.setenv("OLLAMA_MODELS", str(home / root))
    assert pulled(home / root, path) == names.on_disk(name)
    assert not any(map(names.on_disk, others))


@pytest.mark.parametrize("by_name", [True, False])
def test_a_gguf_without_a_suffix_is_one_for_every_role(home, by_name):
    blob = pulled(home / ".ollama" / "models")
    name = "tiny:1b" if by_name else str(shutil.copy(blob, home / "Tiny-1.5b"))
    assert open_target(name).name == ("tiny:1b" if by_name else "tiny-1.5b")
    assert open_outline(name, partial_download=True).identity() == open_target(str(blob)).identity()
    assert (kind_of(name), generation_config("auto", name)) == (draft_model, {"temperature": 0.5})
    assert "engine" in model_doctor.examine(name).choices


@pytest.mark.parametrize(
    ("layers", "words"),
    [
        (["model", "adapter"], "has an adapter.*llama-export-lora -m .*sha256.*a-lora-adapter"),
        (["tensor"], "keeps no GGUF"),
        (["model", "messages"], "has MESSAGE lines.*sha256-model for the weights alone"),
        (["model", "system"], "the Modelfile of Ollama's tiny:1b cannot be read"),
    ],
)
def test_what_is_more_or_less_than_a_gguf_is_refused(home, layers, words):
    pulled(home / ".ollama" / "models", layers=layers)
    with pytest.raises(ModelConfigError, match=words):
        open_target("tiny:1b")


@pytest.mark.parametrize(
    ("architecture", "keys", "tensor", "sign"),
    [
        ("gptoss", {}, "output.weight", "architecture gptoss.* ggml-org/gpt-oss"),
        ("qwen35", {}, "v.blk.0.attn_q.weight", "tensor v.blk.* unsloth/Qwen"),
        ("gemma3", {"rope.local.freq_base": 1e4}, "output.weight", "key gemma3.rope.local"),
        ("gemma3", {"pooling_type": 1}, "dense.0.weight", "tensor dense.0.weight"),
    ],
)
def test_ollamas_own_layout_is_named_and_nothing_is_compiled(home, architecture, keys, tensor, sign):
    blob, vocabulary = pulled(home / ".ollama" / "models"), open_target("tiny:1b").file.tokenizer()
    with new_gguf(blob, architecture, {"embedding_length": 4, "block_count": 1, **keys}, vocabulary) as writer:
        for name in ("token_embd.weight", tensor):
            writer.add_tensor(name, np.ones((4, 4), np.float32))
    with pytest.raises(ModelConfigError, match=f"tiny:1b is in Ollama's own layout .*{sign}"):
        open_target("tiny:1b")
    assert llama_setup.needs_llama(str(blob)) is None


FOLDER = "community/Tiny-1B-GGUF"
CATALOGUE = "model: maker/tiny\nbase:\n  - key: community/tiny-1b-mlx-4bit\n  - key: community/tiny-1b-gguf\n"


def downloaded(studio, models):
    for name in ("Tiny-1B-Q4_K_M", "Tiny-1B-Q8_0", "mmproj-Tiny-1B-F16"):
        put(models / FOLDER / f"{name}.gguf")
    put(models / f"{FOLDER}-2" / "A-Q4_K_M.gguf")
    for key, text in {"maker/tiny": CATALOGUE, "me/mine": "base: maker/tiny", "me/loop": "base: me/loop"}.items():
        put(studio / "hub" / "models" / key / "model.yaml", text)


@pytest.mark.parametrize(
    ("name", "tag"),
    [
        *((name, "Q4_K_M") for name in ("maker/tiny", "me/mine", "tiny-1b", "community/tiny-1b", FOLDER)),
        *((name, "Q8_0") for name in ("maker/tiny@q8_0", "tiny-1b@q8_0", f"{FOLDER}/Tiny-1B-Q8_0.gguf")),
        *((name, None) for name in ("me/loop", "community/Tiny-1B", "tiny", "other/tiny-1b")),
    ],
)
def test_lm_studios_names(home, name, tag):
    downloaded(home / ".lmstudio", models := home / ".lmstudio" / "models")
    assert names.on_disk(name) == (tag and models / FOLDER / f"Tiny-1B-{tag}.gguf")


def test_a_name_with_capitals_is_the_hubs_also_where_folders_have_no_case(home):
    downloaded(studio := home / ".lmstudio", studio / "models")
    put(studio / "hub" / "models" / "Maker" / "Tiny" / "model.yaml", CATALOGUE)
    assert names.on_disk("Maker/Tiny") is None


def test_lm_studios_folders_may_be_moved_and_the_hubs_cache_comes_first(home, hub):
    put(home / ".lmstudio-home-pointer", f"{home / 'studio'}\n")
    put(home / "studio" / "settings.json", json.dumps({"downloadsFolder": str(home / "disk")}))
    downloaded(home / "studio", home / "disk")
    assert names.locate("maker/tiny").path.parent == home / "disk" / FOLDER
    with pytest.raises(ModelConfigError, match=r"no @f16 of maker/tiny.*Tiny-1B-Q8_0"):
        names.locate("maker/tiny@f16")
    put(hub_api.folder_of("maker/tiny") / "snapshots" / "1" / "config.json")
    assert (names.on_disk("maker/tiny"), hub.asked) == (None, [])


@pytest.mark.parametrize("name", ["community/tiny-1b", "maker/tiny@q4_k_m"])
def test_the_head_of_such_a_model_is_found_without_the_hub(home, hub, name):
    downloaded(home / ".lmstudio", models := home / ".lmstudio" / "models")
    directory = tiny_hybrid.write(home / "qwen")
    hybrid_files.write_gguf(directory, models / FOLDER / "Tiny-1B-Q4_K_M.gguf", keep=lambda name: "blk.4." not in name)
    hybrid_files.write_gguf(directory, models / FOLDER / "mtp-Tiny-1B-Q8_0.gguf")
    outline = open_outline(name)
    assert mtp.read(mtp.head_location(name), outline.config).place == "companion file mtp-Tiny-1B-Q8_0.gguf"
    assert hub.asked == []


@pytest.mark.expensive
@pytest.mark.system
def test_a_server_and_its_worker_take_such_names(home):
    pulled(home / ".ollama" / "models")
    write_gguf(put(home / ".lmstudio" / "models" / FOLDER / "Tiny-1B-Q8_0.gguf"))
    with child("serve", "tiny:1b", "--drafter", "tiny-1b@q8_0", "--fixed-depth", "--port", "0", "-t", "1") as server:
        body = {"model": "tiny:1b", "prompt": "abc", "temperature": 0, "ignore_eos": True}
        answer = httpx.post(server.wait_for(r"ready: (http\S+)") + "/v1/completions", json=body, timeout=60).json()
    assert answer["speculation"]["accepted"] > 0


@pytest.mark.parametrize("form", ["manifest", "list of references", "inline list"])
def test_ollamas_current_layout_wins_over_the_older_one(home, form):
    root = home / ".ollama" / "models"
    pulled(root)

    def variant(runner):
        put(root / "blobs" / f"sha256-{runner}")
        manifest = {"layers": [{"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{runner}"}]}
        put(root / "blobs" / f"sha256-of-{runner}", json.dumps(manifest))
        return {"runner": runner} | ({"digest": f"sha256:of-{runner}"} if form == "list of references" else manifest)

    variants = [{"runner": "mlx", "digest": "sha256:absent"}, variant("ggml"), variant("llamacpp")]
    content = variants[-1] if form == "manifest" else {"manifests": variants}
    link = root / "manifests-v2/ollama.com/library/tiny/1b"
    link.parent.mkdir(parents=True)
    link.symlink_to(put(root / "blobs" / "sha256-named", json.dumps(content)))
    assert names.on_disk("tiny:1b") == root / "blobs" / "sha256-llamacpp"
    assert ollama.list_models() == {"tiny:1b": [root / "blobs" / "sha256-llamacpp"]}


def test_the_folder_of_ollamas_desktop_settings_is_searched(home):
    blob = pulled(home / "large disk")
    database = put(home / "Library/Application Support/Ollama/db.sqlite")
    assert names.on_disk("tiny:1b") is None
    with closing(sqlite3.connect(database)) as settings, settings:
        settings.execute("CREATE TABLE settings (models TEXT)")
        settings.execute("INSERT INTO settings VALUES (?)", [str(home / "large disk")])
    assert names.on_disk("tiny:1b") == blob


@pytest.mark.parametrize("name", ["qwen3.5:2b", "qwen3.5:0.8b", "qwen3.5:2b-q8_0", "me/qwen3.5:mine"])
def test_a_size_that_the_catalog_lacks_leads_to_its_own_family(name):
    advice = ollama._suggest_source([name], "qwen35")
    assert "Qwen3.5-4B" in advice
    assert "Qwen3.8" not in advice
    assert f"for {name.partition(':')[2]} itself" in advice
