"""DeepSeek-V4's drafter over real processes, with its real vocabulary: drafts are verified, and the text stays.

Our engine does not compute DeepSeek-V4, so the checkpoint that holds the drafter is a tiny Llama's.
"""

import json
import sys
from contextlib import contextmanager

import httpx
import pytest
import torch
from tokenizers import Tokenizer

from dspark.bench.processes import RestartableProcess
from dspark.drafters.deepseek_v4 import config, tensors
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import byte_tokenizer, hf_config, target_weights
from tests.compatibility.record_wire import ROOT, started
from tests.dspark.drafters.deepseek_v4.checkpoints import CODED, as_published, by_stage, raw, write_shards

pytestmark = pytest.mark.system

VOCABULARY, TOKENS = 129_280, 24
ASK = {"prompt": "Longer than the window of the drafter.", "max_tokens": TOKENS, "ignore_eos": True, "seed": 1}
LLAMA = hf_config(vocab_size=VOCABULARY, hidden_size=32, num_key_value_heads=1, head_dim=96)
OWN = {"qk_rope_head_dim": 32, "dspark_markov_rank": 32, "dspark_noise_token_id": 128_799, "dspark_round_keys": True}
FIELDS = CODED | LLAMA | OWN | {"rope_scaling": None}


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    """The Markov head is the target's guess from the last token alone, and the stages add noise: often right."""
    directory, weights = tmp_path_factory.mktemp("v4"), target_weights(from_hf(LLAMA), scale=0.02)
    stored = as_published(config.from_json(FIELDS, 3), without=(tensors.EMBEDDING, tensors.HEAD))
    lone = torch.nn.functional.rms_norm(weights["model.embed_tokens.weight"], (32,), weights["model.norm.weight"])
    stored["mtp.2.markov_head.markov_w1.weight"] = raw(lone, "BF16")
    stored["mtp.2.markov_head.markov_w2.weight"] = raw(weights["lm_head.weight"], "BF16")
    stored["mtp.2.norm.weight"] = raw(torch.full((32,), 0.05), "BF16")
    write_shards(directory, [{name: raw(weight, "BF16") for name, weight in weights.items()}, *by_stage(stored)])
    (directory / "config.json").write_text(json.dumps(FIELDS))
    tokenizer = json.loads(byte_tokenizer(261).to_str())
    pieces = tokenizer["model"]["vocab"]
    pieces |= {token["content"]: token["id"] for token in tokenizer["added_tokens"]}
    pieces |= {f"<{number}>": number for number in range(len(pieces), VOCABULARY)}
    Tokenizer.from_str(json.dumps(tokenizer)).save(str(directory / "tokenizer.json"))
    return directory


def role(name, target, *options):
    return started(ROOT, name, target, "--threads", "1", "--max-context", "256", "--slots", "2", *options)


@contextmanager
def verifier(name, target, *options, **speculative):
    drafting = ("--speculative-config", json.dumps({"method": "dspark", **speculative}), "--fixed-depth", "--no-copy")
    with (
        role(name, target, "--port", "0", "--draft-deadline-ms", "60000", *drafting, *options) as url,
        httpx.Client(base_url=url, timeout=300, trust_env=False) as client,
    ):
        yield lambda **fields: client.post("/v1/completions", json=ASK | fields).raise_for_status().json()


@pytest.fixture(scope="module")
def own_text(target):
    with verifier("serve", target, num_speculative_tokens=0) as ask:
        answer = ask(temperature=0)
    assert not (answer.get("speculation") or {}).get("verified")
    return answer["choices"][0]["text"]


def checked(ask, depth, own_text):
    """How many drafts of a greedy request were accepted, and the text of a sampled one."""
    greedy, sampled = answers = [ask(temperature=0), ask(temperature=0.2, dspark_lane="ratio")]
    assert greedy["choices"][0]["text"] == own_text != sampled["choices"][0]["text"]
    for count in (answer["speculation"] for answer in answers):
        assert 0 < count["accepted"] < count["verified"] == count["drafted"]
        assert (depth - 2) * count["rounds"] < count["drafted"] <= depth * count["rounds"]  # the last are cut short
    return greedy["speculation"]["accepted"], sampled["choices"][0]["text"]


def remotely(target, own_text, depth, ranks, support):
    options = ("--tp", str(ranks), "--step-deadline-s", "120", *["--draft-block-size", "7"] * (depth == 7))
    with (
        role("worker", target, "--listen", "tcp://127.0.0.1:0", *options) as address,
        verifier("spark", target, "--worker", address, num_speculative_tokens=depth, draft_support=support) as ask,
    ):
        return checked(ask, depth, own_text)


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("depth", "ranks", "support"), [pytest.param(5, 1, "dense", marks=pytest.mark.slow), (7, 2, 32)]
)
def test_a_worker_elsewhere_drafts(target, own_text, depth, ranks, support):
    remotely(target, own_text, depth, ranks, support)


@pytest.mark.expensive
def test_serve_finds_the_drafter_and_gives_its_worker_the_longer_block(target, own_text):
    with verifier("serve", target, num_speculative_tokens=7) as ask:
        checked(ask, 7, own_text)


@pytest.mark.slow
@pytest.mark.parametrize("support", [32, "dense"])
@pytest.mark.parametrize("depth", [5, 7])
def test_two_ranks_draft_what_one_drafts(target, own_text, depth, support):
    assert remotely(target, own_text, depth, 1, support) == remotely(target, own_text, depth, 2, support)


@pytest.mark.slow
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_a_worker_on_a_gpu_drafts_what_one_on_a_cpu_drafts(target, own_text, ranks, tmp_path):
    words = ["worker", str(target), "--device", "cuda", "--dtype", "fp32", "--listen", "tcp://127.0.0.1:0"]
    words += [
        "--threads",
        "1",
        "--slots",
        "2",
        "--tp",
        ranks,
        "--step-deadline-s",
        "120",
        "--distributed-backend",
        "tcp",
    ]
    worker = RestartableProcess(
        "worker", [sys.executable, "-m", "tests.lab.fake_cuda", *words], "worker ready ", tmp_path / "log"
    )
    worker.start()
    try:
        with verifier("spark", target, "--worker", worker.wait_ready(300).split()[0], draft_support=32) as ask:
            found = checked(ask, 5, own_text)
    finally:
        worker.stop()
        print(worker.with_last_lines("said"))
    assert found == remotely(target, own_text, 5, 1, 32)
