"""A drafter's GGUF in an installation without torch and llama.cpp: beside the target, in a pool, and with stages.

The last test converts the default model with llama.cpp, whose folder DSPARK_TEST_LLAMA_CPP names.
"""

import os
import shutil
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest

from dspark.app.serving.default_pair import TARGET
from dspark.models.files.weight_files import PHRASES
from dspark.startup.speculative import DEFAULT_DRAFTER
from dspark.targets.outline import open_outline
from dspark.targets.source import locate
from tests.dspark.drafters.on_llama_cpp import tiny
from tests.dspark.drafters.on_llama_cpp.served import letters
from tests.e2e.roles import await_workers
from tests.support.processes import child
from tests.support.without_torch import children_lack_torch  # noqa: F401 (a fixture)

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("children_lack_torch")]

SOURCES = os.environ.get("DSPARK_TEST_LLAMA_CPP")
SMALL = ("--threads", "1", "--max-context", "1024", "--slots", "2")
WINDOW_TOKENS = 256
"""The default drafter's own draft context window. The later turns of each chat exceed it."""
CHATS = (
    ("Explain how a bicycle's gears work.", "Why are hills harder in a high gear?", "How do I care for the chain?"),
    ("Write a Python function that merges two sorted lists.", "Now do it in JavaScript.", "How would you test it?"),
    ("Plan a weekend in Rome.", "What should I eat there?", "Write a postcard from the trip."),
)


@pytest.fixture(autouse=True)
def children_lack_llama_cpp(monkeypatch):
    monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")


@contextmanager
def serving(target, *options, command="serve", workers=1):
    drafting = ("--fixed-depth", "--draft-deadline-ms", "60000")
    with (
        child(command, "--target", str(target), "--port", "0", *drafting, *SMALL, *options) as server,
        httpx.Client(base_url=server.wait_for(r"ready:? (http://\S+)"), timeout=600, trust_env=False) as client,
    ):
        await_workers(client, workers)
        yield client, server.lines


@pytest.fixture
def target(tmp_path):
    target, drafter = tiny.dspark(tmp_path)
    window = {"attention.sliding_window": 8, "attention.sliding_window_pattern": [True, True]}
    tiny.rewritten(drafter, tmp_path / "windowed", **window).replace(drafter)
    return target


def check_drafts(client):
    body = {"prompt": letters(1, 40), "max_tokens": 60, "ignore_eos": True}
    alone, greedy, sampled = (
        client.post("/v1/completions", json=body | {"temperature": temperature, "dspark_speculate": is_on}).json()
        for temperature, is_on in ((0, False), (0, True), (0.7, True))
    )
    assert greedy["choices"][0]["text"] == alone["choices"][0]["text"]
    assert greedy["speculation"]["accepted"] >= 5
    assert sampled["speculation"]["accepted"] > 0


def test_it_is_found_unasked_beside_a_target_in_stages(target):
    with serving(target, "--pipeline-parallel-size", "2") as (client, lines):
        assert any("the DSpark drafter in the target's companion file" in line for line in lines)
        check_drafts(client)


@pytest.mark.slow
def test_it_drafts_in_a_pool(target):
    with ExitStack() as stack:
        options = ["--drafter", f"dspark:{target}"]
        command = ("worker", "--target", str(target), *options, "--listen", "tcp://127.0.0.1:0", *SMALL)
        for worker in [stack.enter_context(child(*command)) for _ in range(2)]:
            options += ["--worker", worker.wait_for(r"ready:? (\S+://\S+)")]
        client, _ = stack.enter_context(serving(target, *options, command="spark", workers=2))
        check_drafts(client)


@pytest.fixture(scope="module")
def default_model(tmp_path_factory):
    """The default model in Q8_0, with its exported drafter as a companion."""
    from dspark.training import portable

    folder = tmp_path_factory.mktemp("default")
    model = Path(locate(TARGET).download().path)
    portable.export(DEFAULT_DRAFTER, open_outline(str(model)), folder / "dspark-default-Q8_0.gguf")
    # Without the package sentencepiece, the converter would not go on to the tokenizer's real type.
    code = "import convert_hf_to_gguf as c, conversion.base as b; t = b.TextModel; "
    code += "t._set_vocab_sentencepiece = t._set_vocab_gpt2; c.main()"
    converted = folder / "default-Q8_0.gguf"
    command = [sys.executable, "-B", "-c", code, model, "--outtype", "q8_0", "--outfile", converted]
    subprocess.run(command, cwd=SOURCES, check=True)
    return converted


def measure_chats(client):
    """Return the greedy answers, and the tokens per pass of the target."""
    answers = []
    tokens = 0
    passes = 0
    for questions in CHATS:
        messages = []
        for question in questions:
            messages.append({"role": "user", "content": question})
            body = {"messages": messages, "temperature": 0, "max_tokens": 160}
            response = client.post("/v1/chat/completions", json=body).json()
            answers.append(response["choices"][0]["message"]["content"])
            messages.append({"role": "assistant", "content": answers[-1]})
            stats = response["speculation"]
            print(response["usage"]["total_tokens"], "tokens:", stats["accepted"], "accepted in", stats["rounds"])
            passes += stats["rounds"] + stats["target_only_steps"]
            tokens += stats["rounds"] + stats["target_only_steps"] + stats["accepted"]
        assert response["usage"]["total_tokens"] > WINDOW_TOKENS
    return answers, tokens / passes


@pytest.mark.slow
@pytest.mark.skipif(not SOURCES, reason="llama.cpp is not named")
def test_the_default_drafter_keeps_its_acceptance_as_a_companion_with_a_window(default_model, tmp_path):
    with serving(default_model) as (client, lines):
        assert any("companion file dspark-default-Q8_0.gguf" in line for line in lines)
        answers, as_companion = measure_chats(client)
    without_phrases = shutil.copytree(DEFAULT_DRAFTER, tmp_path / "drafter", ignore=shutil.ignore_patterns(PHRASES))
    with serving(default_model, "--drafter", str(without_phrases)) as (client, _):
        same_answers, as_checkpoint = measure_chats(client)
    print(f"acceptance length: {as_companion:.3f} as a companion, and {as_checkpoint:.3f} as a checkpoint")
    assert answers == same_answers
    assert as_checkpoint > 1.3
    assert as_companion >= 0.95 * as_checkpoint
