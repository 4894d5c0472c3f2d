"""`dspark doctor MODEL --memory`: the most-run models on the machines that people own, from headers of real size."""

import json
from functools import cache

import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import cores
from dspark.errors import UserError
from dspark.random_models import random_gguf

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def hollow(tmp_path_factory):
    @cache
    def written(name):
        file = tmp_path_factory.mktemp("hollow") / f"{name}.gguf"
        random_gguf.write(file, random_gguf.published_sizes_of(name, None), "Q4_K_M", print, hollow=True)
        return str(file)

    return written


@pytest.fixture
def doctor(monkeypatch):
    monkeypatch.setattr(cores, "prepare", lambda chosen: None)
    monkeypatch.setattr("dspark.startup.drafter_choice.list_draft_models", lambda target: [])  # they lie on the hub
    return lambda *words: CliRunner().invoke(cli.app, ["doctor", *words, "--json"], catch_exceptions=False)


@pytest.mark.expensive
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize(
    ("model", "memory", "gpu", "tokens"),
    [
        ("qwen3.8-27b", "24G", "24G", 65536),
        ("gemma-4-12b", "8G", "shared", 16384),
        ("gemma-4-12b", "5.6G", "shared:10.7G", 32768),
    ],
)
def test_all_layers_are_on_the_gpu_with_a_context_to_think_in(hollow, doctor, model, memory, gpu, tokens):
    result = doctor(hollow(model), "--memory", memory, "--gpu-memory", gpu)
    facts = json.loads(result.output)["facts"]
    on_gpu, _, layers = facts["layers on the GPU"].split()
    assert (result.exit_code, facts["engine"], on_gpu) == (0, "llama.cpp", layers)
    assert facts["context"] >= tokens


@pytest.mark.expensive
@pytest.mark.usefixtures("with_llama_cpp")
def test_a_card_that_cannot_hold_all_layers_leaves_room_for_16k_tokens(hollow, doctor):
    facts = json.loads(doctor(hollow("qwen3.8-27b"), "--memory", "32G", "--gpu-memory", "12G").output)["facts"]
    assert 20 < int(facts["layers on the GPU"].split()[0]) < 50
    assert (facts["context"] >= 16384, 10.5 < facts["GiB of the GPU"] <= 11) == (True, True)


def test_a_cpu_gets_a_plan_for_any_spelling_and_is_told_what_does_not_fit(hollow, doctor):
    file = hollow("qwen3.8-27b")
    plans = [doctor(file, "--memory", size).output for size in ("28G", "28 gib", "28672MB")]
    facts = json.loads(plans[0])["facts"]
    assert (len(set(plans)), facts["layers on the GPU"], facts["drafter"]) == (1, "none", f"mtp:{file}")
    assert facts["context"] >= 32768
    small = doctor(file, "--memory", "8")
    assert (small.exit_code, "does not fit" in small.output) == (1, True)


@pytest.mark.parametrize("words", [("--memory", "lots"), ("--memory", "0"), ("--gpu-memory", "-8G")])
def test_a_size_that_is_none_is_refused(doctor, words):
    with pytest.raises(UserError, match=f"{words[0]} {words[1]}: give a size such as 24G"):
        doctor("embedded", *words)
