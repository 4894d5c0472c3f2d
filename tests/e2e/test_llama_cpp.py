"""The engine llama.cpp as a user serves with it."""

import json
import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.segments import Segment
from dspark.sampling.processors import SamplingPolicy
from dspark.targets.source import open_target
from tests.compatibility.record_wire import ROOT, started
from tests.dspark.models.gguf_files import write_granite
from tests.lab.proof.chi_square import chi_square, merged_cells
from tests.lab.proof.target_distribution import Sampling, target_distribution
from tests.support.llama_cpp_models import write_qwen
from tests.support.tiny_gguf import BATCH_INVARIANT_OPTIONS, write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
SMALL = ("--threads", "1", "--max-context", "600", "--slots", "4")
PATIENT = ("--port", "0", "--fixed-depth", "--draft-deadline-ms", "60000")
SLOW_HEARTBEATS = """
from functools import partialmethod
from dspark_proto import HelloParameters
HelloParameters.__init__ = partialmethod(HelloParameters.__init__, heartbeat_ms=60_000)
"""
COUNTING = """
import os, sys
if "worker" not in sys.orig_argv:
    from dspark.models.engines.llama_cpp.library import LlamaContext

    def counted(self, parts, run=LlamaContext.run):
        with open(os.path.join(os.path.dirname(__file__), "rows"), "a") as file:
            print(sum(len(part.tokens) for part in parts), file=file)
        run(self, parts)

    LlamaContext.run = counted
"""
STALLING = """
import os, sys, time
if "worker" in sys.orig_argv:
    from dspark.models.engines.llama_cpp.library import LlamaContext

    def stalled(self, parts, run=LlamaContext.run):
        flag = os.path.join(os.path.dirname(__file__), "stall")
        if os.path.exists(flag):
            os.remove(flag)
            time.sleep(5)
        run(self, parts)

    LlamaContext.run = stalled
"""
"""Makes the worker's next pass outlast three of the usual heartbeats, once the file `stall` exists."""
FRANCE = [{"role": "user", "content": "What is the capital of France? Answer in a full sentence."}]


@contextmanager
def served(*words, role="serve"):
    with (
        started(ROOT, role, *map(str, words), *SMALL, *PATIENT) as url,
        httpx.Client(base_url=url, timeout=300, trust_env=False) as client,
    ):
        yield client


@pytest.fixture(autouse=True)
def sitecustomize(tmp_path, monkeypatch):
    """Return the file that every process runs first, which gives each link a heartbeat of a minute.

    A worker answers no heartbeat during a pass, and on busy cores one pass of llama.cpp can outlast three of the usual
    ones. The verifier would then end the link and answer without drafts.
    """
    file = tmp_path / "sitecustomize.py"
    file.write_text(SLOW_HEARTBEATS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return file


def append_code(file, code):
    file.write_text(file.read_text() + code)


@pytest.fixture
def rows_run(tmp_path, sitecustomize):
    """Gives the rows that llama.cpp has run for the verifier since the last call."""
    append_code(sitecustomize, COUNTING)

    def since():
        rows = sum(map(int, (tmp_path / "rows").read_text().split()))
        (tmp_path / "rows").write_text("")
        return rows

    return since


def post(client, route="completions", **body):
    answer = client.post(f"/v1/{route}", json={"temperature": 0, "dspark_token_origins": True, **body})
    assert answer.status_code == 200, answer.text
    return answer.json()


def ids(answer):
    return [choice["dspark"]["token_ids"] for choice in answer["choices"]]


def engine_of(client):
    return client.get("/version").json()["engine"]["engine"]


def check_greedy_text(client):
    """Four at once, with a common beginning. Returns their answers with drafts."""
    bodies = [{"prompt": [*range(200), *range(90), n], "max_tokens": 30, "ignore_eos": True} for n in range(4)]
    alone = [post(client, **body, dspark_speculate=False) for body in bodies]
    with ThreadPoolExecutor(4) as clients:
        drafted = list(clients.map(lambda body: post(client, **body), bodies))
    assert list(map(ids, drafted)) == list(map(ids, alone))
    accepted, all_ = (sum(one["speculation"][count] for one in drafted) for count in ("accepted", "drafted"))
    print(f"{accepted} of {all_} drafts accepted")
    assert 20 < accepted < all_
    return drafted


def check_second_turns(client, rows_run):
    """Two texts at once, one without drafts, go on behind their answers: the library runs little but their new rows."""

    def both(prompts, **body):
        def answer(prompt, speculate):
            return post(client, prompt=prompt, ignore_eos=True, dspark_speculate=speculate, **body)

        with ThreadPoolExecutor(2) as clients:
            return list(clients.map(answer, prompts, (True, False)))

    prompts = [[*range(first, first + 40)] for first in (50, 120)]
    answers = both(prompts, max_tokens=45)
    prompts = [[*prompt, *ids(answer)[0], 5, 6, 7] for prompt, answer in zip(prompts, answers, strict=True)]
    rows_run()
    hits = [one["usage"]["prompt_tokens_details"]["cached_tokens"] for one in both(prompts, max_tokens=1)]
    assert min(hits) >= 80
    assert 0 <= rows_run() - (2 * 88 - sum(hits)) <= 2 * 8  # the rows of a last round may be replayed
    cached, fresh = (both(prompts, max_tokens=45, cache_salt=salt) for salt in ("", "fresh"))
    assert list(map(ids, cached)) == list(map(ids, fresh))


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["olmo2", "lfm2"], ids=["window", "snapshots"])
def test_a_second_turn_finds_the_first_answer_in_the_cache(tmp_path, rows_run, architecture):
    target, small = (write_gguf(tmp_path / f"{noise}.gguf", architecture, noise=noise) for noise in (0, 0.03))
    with served(target, "--drafter", small, "--stop-below", "0", *BATCH_INVARIANT_OPTIONS) as client:
        check_second_turns(client, rows_run)
        check_greedy_text(client)


@pytest.mark.expensive
def test_a_recurrent_model_that_only_it_knows_with_a_draft_model(tmp_path, rows_run):
    target, small = (write_gguf(tmp_path / f"{noise}.gguf", "mamba", noise=noise) for noise in (0, 0.03))
    prompt, sampling = [3, 14, 15, 92], Sampling(SamplingPolicy(1.0, top_k=3))
    law = target_distribution(Path(target), prompt, sampling, 3)
    with served(target, "--drafter", small, "--stop-below", "0", *BATCH_INVARIANT_OPTIONS) as client:
        assert engine_of(client) == "llama.cpp"
        check_greedy_text(client)
        rows_run()
        usage = post(client, prompt=[*range(200), *range(90), 9], max_tokens=1)["usage"]
        hit = usage["prompt_tokens_details"]["cached_tokens"]
        assert (hit >= 256, rows_run() - (291 - hit) in range(8)) == (True, True)
        check_second_turns(client, rows_run)
        for speculate in (False, True):
            body = {"prompt": prompt, "max_tokens": 4, "n": 16, "ignore_eos": True, **sampling.body()}
            answers = [post(client, **body, dspark_speculate=speculate) for _ in range(25)]
            counts = Counter(tuple(text[:3]) for answer in answers for text in ids(answer))
            outcome = chi_square([merged_cells(counts, law)])
            assert (outcome.df > 8, outcome.p > 1e-6) == (True, True)
            assert (sum(answer["speculation"]["accepted"] for answer in answers) > 100) == speculate


@pytest.mark.slow
def test_grammar_thought_and_translated_drafts_with_its_tokenizer(tmp_path):
    def other_tokens(writer, _):
        tokens = writer.kv_data[0]["tokenizer.ggml.tokens"].value
        tokens[260], writer.kv_data[0]["tokenizer.ggml.merges"].value[4] = "ing", "in g"

    def thinks(writer, _):
        template = writer.kv_data[0]["tokenizer.chat_template"]
        template.value = template.value.replace("assistant\n", "assistant\n<think>\n") + "{# </think> #}"

    target = write_gguf(tmp_path / "target.gguf", "lfm2", change=thinks)
    small = write_gguf(tmp_path / "small.gguf", "lfm2", noise=0.05, change=other_tokens)
    schema = {"type": "object", "properties": {"a": {"enum": ["the ink", "é"]}}, "required": ["a"]}
    shape = {"type": "json_schema", "json_schema": {"name": "it", "schema": schema | {"additionalProperties": False}}}
    with served(target, "--drafter", small, "--stop-below", "0", *BATCH_INVARIANT_OPTIONS) as client:
        body = {"messages": FRANCE, "max_tokens": 80, "response_format": shape, "thinking_token_budget": 8}
        said = post(client, "chat/completions", **body)["choices"][0]["message"]
        letters = {"prompt": "abc", "max_tokens": 60, "logit_bias": dict.fromkeys(map(str, range(64, 90)), 1)}
        alone, drafted = (post(client, **letters, dspark_speculate=on, ignore_eos=True) for on in (False, True))
    assert said["reasoning_content"]
    assert json.loads(said["content"])["a"] in ("the ink", "é")
    assert ids(drafted) == ids(alone)
    assert drafted["speculation"]["accepted"] > 0


@pytest.mark.slow
@pytest.mark.parametrize(("verifier", "worker"), [("llama.cpp", "packed"), ("packed", "llama.cpp")])
def test_a_worker_on_one_engine_drafts_for_a_verifier_on_the_other(verifier, worker, sitecustomize):
    append_code(sitecustomize, STALLING)
    pair = ("embedded", "--drafter", "embedded")
    with (
        started(ROOT, "worker", *pair, *SMALL, "--engine", worker, "--listen", "tcp://127.0.0.1:0") as address,
        served(*pair, "--engine", verifier, "--worker", address, role="spark") as client,
    ):
        sitecustomize.with_name("stall").touch()
        answer = post(client, "chat/completions", messages=FRANCE, max_tokens=12)
        assert engine_of(client) == verifier
    assert "Paris" in answer["choices"][0]["message"]["content"]
    assert answer["speculation"]["accepted"] >= 4


@pytest.mark.expensive
def test_the_shipped_drafter_reads_its_taps():
    question = [{"role": "user", "content": "Explain why the sky is blue."}]
    with served("embedded", "--engine", "llama.cpp") as client:
        counts = post(client, "chat/completions", messages=question, max_tokens=40)["speculation"]
    assert counts["accepted"] >= 12


@pytest.mark.slow
def test_the_mtp_head_of_a_qwen_reads_its_final_norm(tmp_path):
    with served(write_qwen(tmp_path), "--engine", "llama.cpp", *BATCH_INVARIANT_OPTIONS) as client:
        check_greedy_text(client)
        assert "num_accepted_copied_tokens_total 0.0" in client.get("/metrics").text


@pytest.fixture(scope="module")
def granite(tmp_path_factory):
    yield (file := write_granite(tmp_path_factory.mktemp("granite") / "granite.gguf"))
    file.unlink()


@pytest.mark.expensive
def test_granite_continues_a_text(granite):
    source = open_target(str(granite))
    model, tokenizer = register.choose(source, ModelEngineOptions("llama.cpp", threads=1)).load(), source.tokenizer()
    text = tokenizer.encode("The capital of France is")
    result = model.forward(model.new_cache(1, 8), [Segment(0, 0, text)], logit_rows=[len(text) - 1])
    assert tokenizer.decode([result.logits.argmax()]) == " Paris"


@pytest.mark.slow
def test_granite_with_copies(granite):
    line = "The quick brown fox jumps over the lazy dog."
    question = [{"role": "user", "content": f"Repeat this sentence exactly: {line}"}]
    with served(granite, "--engine", "llama.cpp", "--speculative-config", '{"method": "suffix"}') as client:
        answer = post(client, "chat/completions", messages=question, max_tokens=16)
    assert line in answer["choices"][0]["message"]["content"]
    assert answer["speculation"]["accepted"] >= 3
