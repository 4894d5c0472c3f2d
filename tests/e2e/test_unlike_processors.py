"""Real processes on unlike instruction sets write one machine's text, alone and together."""

import json
import re

import pytest

from dspark.app.serving.local_worker import free_port
from dspark.native.step_library import usable_instructions
from tests.support.unlike_processors import RELAY_SECRET, ask_greedy_and_seeded, running, serving

USABLE = usable_instructions()
pytestmark = [pytest.mark.system, pytest.mark.skipif(len(USABLE) < 2, reason="needs AVX2")]

BEST = USABLE[-1] if USABLE else ""
OTHER = "avx2" if "avx512" in USABLE else "plain"
"""A set whose vectors have another width, which decides the layout of the KV cache."""
INT8 = ("--quantization", "int8")
PROMPT = [5 + n * n % 191 for n in range(300)]


@pytest.fixture(scope="module")
def replicas(packed_pair):
    with serving(OTHER, packed_pair.target, *INT8) as first, serving(BEST, packed_pair.target, *INT8) as second:
        yield first, second


def test_replicas_have_the_same_answers_and_fingerprint(replicas):
    first, second = (
        (ask_greedy_and_seeded(replica, 48, PROMPT), replica.get("/version").json()["system_fingerprint"])
        for replica in replicas
    )
    assert first == second


def test_two_stages(replicas, packed_pair):
    options = [*INT8, "--pipeline-parallel-size", 2, "--nnodes", 2, "--step-deadline-s", 120]
    options += ["--master-addr", "127.0.0.1", "--master-port", free_port()]
    with (
        running(OTHER, packed_pair.target, *options, "--node-rank", 1, role="spark"),
        serving(BEST, packed_pair.target, *options, role="spark") as host,
    ):
        kernels = host.get("/version").json()["engine"]["stage_kernels"]
        assert re.fullmatch(rf"layers 0-\d {OTHER}, layers \d-3 {BEST}", kernels)
        assert ask_greedy_and_seeded(host, 48, PROMPT) == ask_greedy_and_seeded(replicas[0], 48, PROMPT)


def read_tokens(frames):
    events = map(json.loads, re.findall(r"^data: (\{.*)", frames, re.MULTILINE))
    return [(choice["text"], choice["logprobs"]) for event in events for choice in event["choices"]]


def join_tokens(frames):
    """Return a stream's text and logprobs, however its tokens were grouped into events."""
    texts, logprobs = zip(*read_tokens(frames), strict=True)
    return "".join(texts), [value for part in logprobs if part for value in part["token_logprobs"]]


@pytest.mark.parametrize("sampling", [{"temperature": 0}, {"temperature": 1, "seed": 7}], ids=["greedy", "seeded"])
def test_a_stream_moves(replicas, sampling):
    """The test plays the relay, whose first replica is lost after its first tokens."""
    body = {"prompt": PROMPT, "max_tokens": 200, "ignore_eos": True, "logprobs": 1, "stream": True, **sampling}
    headers = {"content-type": "application/json", "x-dspark-relay": RELAY_SECRET}
    for lost, remaining in (replicas, replicas[::-1]):
        whole = lost.post("/v1/completions", content=json.dumps(body), headers=headers).raise_for_status().text
        received = whole[: re.search(r"^:\[.+\n", whole, re.MULTILINE).end()]
        journal = "".join(f"{entry}\n" for entry in re.findall(r"^:(.+)\n", received, re.MULTILINE)).encode()
        resuming = headers | {"x-dspark-relay-journal-bytes": str(len(journal))}
        rest = remaining.post("/v1/completions", content=json.dumps(body).encode() + journal, headers=resuming)
        assert join_tokens(rest.raise_for_status().text)[1]
        assert join_tokens(received + rest.text) == join_tokens(whole)


@pytest.mark.expensive_except("up")
@pytest.mark.parametrize(("writer", "reader"), [(OTHER, BEST), (BEST, OTHER)], ids=["up", "down"])
def test_a_prefix_file_passes(replicas, packed_pair, tmp_path, writer, reader):
    body = {"prompt": PROMPT, "max_tokens": 48, "ignore_eos": True, "logprobs": 3, "temperature": 0}
    answers = []
    for instructions in (writer, reader):
        with serving(instructions, packed_pair.target, *INT8, "--prefix-cache-dir", tmp_path / "prefixes") as server:
            answers.append(server.post("/v1/completions", json=body).raise_for_status().json())
    assert [answer["usage"]["prompt_tokens_details"]["cached_tokens"] for answer in answers] == [0, 288]
    assert answers[1]["choices"] == replicas[0].post("/v1/completions", json=body).json()["choices"]


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.skipif("avx512" not in USABLE, reason="needs AVX-512")
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-360M-Instruct", "HuggingFaceTB/SmolLM3-3B"])
def test_published_models_have_the_same_answers_on_avx2_and_avx512(name):
    answers = []
    for instructions in (OTHER, BEST):
        with serving(instructions, name, *INT8) as server:
            answers.append(ask_greedy_and_seeded(server, 24))
    assert answers[0] == answers[1]
