"""Every command means the same model by a name, and says the same about a model that it cannot serve."""

import json
import os
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import quote

import httpx
import huggingface_hub.constants
import pytest
from typer.testing import CliRunner

from dspark.app.chat.client import ChatClient, ChatError
from dspark.app.cli import app
from dspark.app.instances import children, served_models
from dspark.app.serving import model_setup
from dspark.app.storage import inventory, removal
from dspark.errors import UserError
from dspark.hub import ollama
from dspark.hub.spellings import list_spellings
from dspark.models.engines.llama_cpp import library
from dspark.startup.settings import ModelOptions
from dspark.targets import source
from dspark_spark.http.admission import check_model_name
from dspark_spark.http.settings import EndpointSettings
from dspark_spark.requests.errors import ApiError
from tests.dspark.app.multi_model.stores import cache_files, gguf_header
from tests.dspark.hub.other_programs import OWN_HOST, put
from tests.support.processes import child

pytestmark = pytest.mark.system

BASE = "HuggingFaceTB/SmolLM2-360M"
GGUFS = "org/Quant-3B-GGUF"
OLLAMA = "mistral:7b-q4_K_M"
LM_STUDIO = "maker/Small-GGUF/small-Q8_0.gguf"
MEANINGS = {
    "org/Tiny-1B": "org/Tiny-1B",
    "ORG/tiny-1b": "org/Tiny-1B",
    "Tiny:1B": "org/Tiny-1B",
    "https://hf.co/org/Tiny-1B": "org/Tiny-1B",
    "tiny:2b": "tiny:2b",  # Ollama's name wins over the short name of org/Tiny-2B
    "org/Tiny-2B": "org/Tiny-2B",
    "tiny": None,  # it is ambiguous
    "smollm2:360m": None,  # the catalog's Instruct model has not been downloaded
    BASE: BASE,
    f"{GGUFS}:q8_0": f"{GGUFS}:Q8_0",
    f"{GGUFS}:m-Q8_0.gguf": f"{GGUFS}:Q8_0",
    f"{GGUFS.lower()}:Q8_0": f"{GGUFS}:Q8_0",
    GGUFS: f"{GGUFS}:Q4_K_M",
    f"{GGUFS}:Q2_K": None,
    OLLAMA.lower(): OLLAMA,
    "small@q8_0": LM_STUDIO,
    "maker/small": LM_STUDIO,
    "absent": None,
}
"""Each name with the one under which `dspark ls` shows its model, or None if every command must refuse it."""
REFUSALS = {
    "org/Foreign": "`dspark run ORG/NAME-GGUF:Q4_K_M`",
    "org/Embedder-GGUF:F16": "an embedding model that needs llama.cpp",
    "all-minilm:latest": "an embedding model without mean, CLS or last pooling",
}
"""A part of the reason why each of these models cannot be served."""


def add_to_ollama(store, name, content):
    digest = name.encode().hex()
    put(store / "blobs" / f"sha256-{digest}").write_bytes(content)
    layers = [{"mediaType": "application/vnd.ollama.image.model", "digest": f"sha256:{digest}"}]
    put(store / "manifests" / OWN_HOST / "library" / name.replace(":", "/"), json.dumps({"layers": layers}))


def fill_stores(home, checkpoint):
    files = {file.name: file.read_bytes() for file in checkpoint.iterdir()}
    for repository in ("org/Tiny-1B", "org/Tiny-2B", BASE):
        cache_files(home / "cache", repository, files)
    foreign = json.dumps({"architectures": ["Olmo2ForCausalLM"]}).encode()
    cache_files(home / "cache", "org/Foreign", files | {"config.json": foreign})
    quantizations = {f"m-{tag}.gguf": gguf_header("llama", name=tag) for tag in ("Q4_K_M", "Q8_0")}
    cache_files(home / "cache", GGUFS, quantizations)
    cache_files(home / "cache", "org/Embedder-GGUF", {"m-F16.gguf": gguf_header("qwen3", pooling_type=3)})
    for name, architecture in {OLLAMA: "llama", "tiny:2b": "llama", "all-minilm:latest": "bert"}.items():
        add_to_ollama(home / ".ollama" / "models", name, gguf_header(architecture))
    put(home / ".lmstudio" / "models" / LM_STUDIO).write_bytes(gguf_header("llama"))


@pytest.fixture(scope="module")
def machine(packed_pair, tmp_path_factory):
    """Fill a home with models, go offline, and serve them all."""
    home = tmp_path_factory.mktemp("home")
    fill_stores(home, packed_pair.target)
    sections = {"smollm2": {"target": str(home / "unmounted")}}
    config = put(home / "config.json", json.dumps({"all-models": True, "models": sections}))
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.chdir(home)
        patch.delenv("OLLAMA_MODELS", raising=False)
        patch.setenv("HOME", str(home))
        patch.setenv(library.SWITCH, "0")
        patch.setattr(ollama, "_OF_THE_SERVICE", home / "service")
        for name, value in {"HF_HUB_CACHE": home / "cache", "HF_ASSETS_CACHE": home / "assets"}.items():
            patch.setattr(huggingface_hub.constants, name, str(value))
            patch.setenv(name, str(value))
        patch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
        patch.setenv("HF_HUB_OFFLINE", "1")
        options = ["--port=0", "--threads=1", "--num-speculative-tokens=0", f"--config={config}"]
        gateway = stack.enter_context(child("serve", *options))
        url = gateway.wait_for(r"^ready: (\S+)")
        client = stack.enter_context(httpx.Client(base_url=url, trust_env=False, timeout=300))
        cards = client.get("/v1/models").json()["data"]
        names_by_digest = {card[served_models.PATH_DIGEST_FIELD]: card["id"] for card in cards}
        yield SimpleNamespace(url=url, client=client, gateway=gateway, names_by_digest=names_by_digest)


def dspark(*words):
    return CliRunner().invoke(app, words, catch_exceptions=False)


def none_if_refused(ask):
    try:
        return ask()
    except UserError, ChatError, KeyError:
        return None


def list_single_servers_that_accept(name, served_names):
    accepting = []
    for served_name in served_names:
        settings = EndpointSettings(model_spellings=list_spellings(served_name))
        try:
            check_model_name(SimpleNamespace(model_name=served_name), settings, name)
        except ApiError:
            continue
        accepting.append(served_name)
    return accepting


@pytest.mark.parametrize(("name", "expected"), MEANINGS.items())
def test_a_name_means_the_same_in_every_command(machine, name, expected):
    def name_of(path):
        return machine.names_by_digest[served_models.digest_path(Path(path))]

    def pull():
        return name_of(json.loads(dspark("pull", name, "--no-check", "--no-mmproj", "--json").stdout)["path"])

    commands = {
        "serve, and run alone": lambda: name_of(source.locate(name).files.download()),
        "run beside the gateway": lambda: served_models.find_name(children.ServerAccess(machine.url, None), name),
        "chat": lambda: ChatClient(machine.url, chosen_model=name).model_card()["id"],
        "the gateway": lambda: machine.client.get(f"/v1/models/{quote(name, safe='')}").json()["id"],
    }
    if expected not in (OLLAMA, LM_STUDIO, "tiny:2b"):  # `pull` would check their weights, which they lack
        commands["pull"] = pull
    assert {command: none_if_refused(ask) for command, ask in commands.items()} == dict.fromkeys(commands, expected)
    if name != "tiny":  # a server of one model has no other that the name could fit
        accepting = list_single_servers_that_accept(name, machine.names_by_digest.values())
        assert accepting == ([expected] if expected else [])


@pytest.mark.parametrize(("name", "expected"), MEANINGS.items())
def test_rm_deletes_the_model_that_the_others_mean_or_nothing(machine, name, expected):
    stored = inventory.list_items()
    owners = {item.name: item.owner for item in stored}
    if owners.get(expected) == "dspark":
        whole_repository = [f"{GGUFS}:Q4_K_M", f"{GGUFS}:Q8_0"]
        deleted = [item.name for item in removal.plan([name], stored).items]
        assert deleted == (whole_repository if name == GGUFS else [expected])
    else:
        with pytest.raises(UserError, match=f"belongs to {owners[expected]}" if expected else "nothing"):
            removal.plan([name], stored)


def test_the_model_server_accepts_the_names_that_the_gateway_does(machine):
    for name in (name for name, meaning in MEANINGS.items() if meaning == "org/Tiny-1B"):
        assert machine.client.post("/tokenize", json={"model": name, "prompt": "a"}).is_success


def test_run_does_not_replace_the_missing_model_of_a_section(machine):
    with pytest.raises(UserError, match="'smollm2' cannot be served: its files are not on") as refusal:
        dspark("run", "smollm2", "Who are you?")
    assert os.getcwd() not in str(refusal.value)


@pytest.mark.parametrize(("name", "reason"), REFUSALS.items())
def test_every_command_gives_the_same_reason(machine, name, reason):
    (refusal,) = [
        item["refusal"] for item in json.loads(dspark("ls", "--json").stdout)["items"] if item["name"] == name
    ]
    assert reason in refusal
    refusal = refusal.removeprefix("it ")
    assert refusal in dspark("ls").stdout
    assert any(name in line and refusal in line for line in machine.gateway.lines)
    assert name not in machine.names_by_digest.values()
    answer = machine.client.post("/v1/completions", json={"model": name, "prompt": "a"})
    assert answer.status_code == 404
    assert reason in answer.json()["error"]["message"]
    examined = dspark("doctor", name)
    assert (examined.exit_code, refusal in examined.stdout.partition("findings")[2]) == (1, True)
    for start in (lambda: model_setup.describe(ModelOptions(name)), lambda: dspark("pull", name)):
        with pytest.raises(UserError) as error:
            start()
        assert refusal in str(error.value)
