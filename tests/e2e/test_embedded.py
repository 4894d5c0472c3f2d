"""The shipped pair, as a newcomer meets it: `dspark serve` in its own processes, judged by the official client."""

import json
import os
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import metadata
from pathlib import Path

import pytest

from dspark.app.serving.cores import choose_dtype
from dspark.models.segments import Segment
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target
from dspark.training.held_out import PROMPT_SETS
from tests.e2e.served_model import Served, serving

MODEL = "smollm2-135m-instruct"


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with serving() as running:
        yield running


def metric(served: Served, name: str) -> float:
    with urllib.request.urlopen(f"{served.url}/metrics", timeout=10) as response:
        lines = response.read().decode().splitlines()
    return sum(float(line.rpartition(" ")[2]) for line in lines if line.startswith(name))


def answer(served: Served, prompt: str, max_tokens: int, speculate: bool) -> list[int]:
    """Token ids of a greedy answer."""
    completion = served.client.chat.completions.create(
        model=MODEL,
        messages=[{"role": "user", "content": prompt}],
        temperature=0,
        max_tokens=max_tokens,
        extra_body={"dspark_token_origins": True, "dspark_speculate": speculate},
    )
    ids: list[int] = completion.choices[0].model_extra["dspark"]["token_ids"]  # type: ignore[index]
    return ids


@pytest.mark.skipif(choose_dtype("auto", "cpu") != "packed", reason="the compiled pass is not built")
def test_a_packed_target_is_served_without_torch(served: Served) -> None:
    assert len(answer(served, "Count to ten.", 8, speculate=True)) == 8
    served.client.completions.create(model=MODEL, prompt="Once", max_tokens=8, temperature=1, presence_penalty=1)
    with urllib.request.urlopen(f"{served.url}/version", timeout=10) as response:
        assert json.load(response)["engine"]["torch"] == metadata.version("torch")
    libraries = Path(f"/proc/{served.pid}/maps").read_text()
    assert ("native/_step" in libraries, "libtorch" in libraries) == (True, False)


def test_the_official_client_streams_a_sensible_answer(served: Served) -> None:
    stream = served.client.chat.completions.create(
        model=MODEL,
        messages=[{"role": "user", "content": "What is the capital of France? Answer in one sentence."}],
        temperature=0,
        stream=True,
        stream_options={"include_usage": True},
    )
    chunks = list(stream)
    text = "".join(c.choices[0].delta.content or "" for c in chunks if c.choices)
    assert text == "The capital of France is Paris."
    usage = chunks[-1].usage
    assert usage is not None
    assert usage.total_tokens == usage.prompt_tokens + usage.completion_tokens


def test_drafts_of_the_shipped_drafter_are_accepted(served: Served) -> None:
    before = {k: metric(served, f"dspark:spec_decode_num_{k}_tokens_total") for k in ("draft", "verified", "accepted")}
    answer(served, PROMPT_SETS["people"][9], 64, speculate=True)
    after = {k: metric(served, f"dspark:spec_decode_num_{k}_tokens_total") for k in before}
    grown = {k: after[k] - before[k] for k in before}
    assert grown["draft"] >= grown["verified"] > 0
    # A misloaded drafter still serves correct text: only the acceptance tells. The shipped one is far above this.
    assert grown["accepted"] > 0.12 * grown["verified"]


def test_greedy_answers_do_not_change_with_speculation(served: Served) -> None:
    compare_greedy(served, PROMPT_SETS["people"][:3], 40)


@pytest.mark.slow
def test_fifty_greedy_answers_do_not_change_with_speculation(served: Served) -> None:
    assert len(PROMPT_SETS["people"]) == 50
    compare_greedy(served, PROMPT_SETS["people"], 128)


# DSPARK_TEST_GGUFS names a folder with this model in other formats, as llama-quantize writes them.
GGUFS = sorted(Path(folder).glob("*.gguf")) if (folder := os.environ.get("DSPARK_TEST_GGUFS")) else []
FORMATS = {"kv-int8": ["--kv-cache-dtype", "int8"], **{file.stem: ["--target", str(file)] for file in GGUFS}}


@pytest.mark.slow
@pytest.mark.parametrize("name", FORMATS)
def test_fifty_greedy_answers_are_the_same_with_drafts_and_among_sixteen_without(name: str) -> None:
    with serving("--slots", "16", "--served-model-name", MODEL, *FORMATS[name]) as running:
        with ThreadPoolExecutor(16) as clients:
            plain = list(clients.map(lambda prompt: answer(running, prompt, 32, False), PROMPT_SETS["people"]))
        assert [answer(running, prompt, 32, True) for prompt in PROMPT_SETS["people"]] == plain
        assert metric(running, "dspark:spec_decode_num_accepted_tokens_total") > 200


def compare_greedy(served: Served, prompts: tuple[str, ...], max_tokens: int) -> None:
    """Identical ids, or a near-tie: then the target's top-2 gap at the first difference is printed and must be tiny."""
    differing = []
    for prompt in prompts:
        on, off = (answer(served, prompt, max_tokens, speculate) for speculate in (True, False))
        if on != off:
            at = next(i for i, (a, b) in enumerate(zip(on, off, strict=False)) if a != b)
            gap = top_two_gap(prompt, off[:at])
            print(f"{prompt!r}: first difference at token {at}, top-2 gap {gap:.2e}")
            differing.append(gap)
    print(f"{len(prompts) - len(differing)} of {len(prompts)} greedy answers identical")
    assert all(gap < 1e-3 for gap in differing)


def top_two_gap(prompt: str, prefix: list[int]) -> float:
    source = open_target("embedded")
    tokenizer = source.tokenizer()
    ids = tokenizer.encode(tokenizer.apply_chat_template([{"role": "user", "content": prompt}])) + prefix
    model, _ = load_for_serving(source, device="cpu", dtype=choose_dtype("auto", "cpu"), max_positions=1024)
    logits = model.forward(model.new_cache(1, len(ids)), [Segment(0, 0, ids)], logit_rows=[len(ids) - 1]).logits[0]
    second, first = sorted(logits.tolist())[-2:]
    return float(first - second)
