"""A trainer and its clients on real servers: alone, on ranks, on pipeline stages, behind a router, and in Python."""

import json
import re
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import httpx
import psutil
import pytest
from typer.testing import CliRunner

from dspark import LLM, SamplingParams
from dspark.app.cli import app
from dspark.models import identity
from dspark_spark.http.trainer.paths import TRAINER_PATHS
from tests.dspark.app.router.routers import private_network
from tests.support.checkpoints import write_damaged, write_step
from tests.support.processes import child, wait_until

pytestmark = pytest.mark.system

CLIENT_KEY = "the-key-of-an-ordinary-client"
TRAINER_KEY = "the-key-that-only-the-trainer-has"
PROMPT = [3 + index % 200 for index in range(300)]
"""It is long enough for the prefix cache on disk."""
GREEDY = {"prompt": PROMPT, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
ENDLESS = GREEDY | {"max_tokens": 1700, "n": 100}


@dataclass
class Trained:
    """A server with --weights-dir."""

    url: str
    process: psutil.Process

    def call(self, path, body=None, key=TRAINER_KEY, method="POST", **headers):
        headers["authorization"] = f"Bearer {key}"
        return httpx.request(method, self.url + path, json=body, headers=headers, timeout=120, trust_env=False)

    def get(self, path):
        return self.call(path, key=CLIENT_KEY, method="GET")

    def complete(self, headers=None, **fields):
        return self.call("/v1/completions", GREEDY | {"max_tokens": 8} | fields, CLIENT_KEY, **headers or {})

    def reload(self, weights_path, **fields):
        body = {"method": "reload_weights", "kwargs": {"weights_path": str(weights_path)}, **fields}
        return self.call("/collective_rpc", body)

    def load(self, weights_path):
        """Return the fingerprint of the new weights."""
        answer = self.reload(weights_path)
        assert answer.status_code == 200, answer.text
        (fingerprint,) = {result["system_fingerprint"] for result in answer.json()["results"]}
        return fingerprint

    def score(self):
        """Return the fingerprint, and logprobs that show any stale weight or KV entry."""
        answer = self.complete(logprobs=1).json()
        return answer["system_fingerprint"], answer["choices"][0]["logprobs"]

    def count_cached_tokens(self):
        return self.complete().json()["usage"]["prompt_tokens_details"]["cached_tokens"]

    def count_generated_tokens(self):
        return sum(map(float, re.findall(r"^\S*generation_tokens_total\S* (\S+)", self.get("/metrics").text, re.M)))

    def begin(self, pool, send_request):
        """Send a request in a thread of the pool, and return its future once it has generated tokens."""
        earlier_count = self.count_generated_tokens()
        running = pool.submit(send_request)
        wait_until(lambda: self.count_generated_tokens() > earlier_count)
        return running

    def stream(self, on_chunk, max_tokens):
        """Return the only fingerprint of a whole stream, and its tokens."""
        body = GREEDY | {"stream": True, "max_tokens": max_tokens}
        headers = {"authorization": f"Bearer {CLIENT_KEY}"}
        chunks = []
        url = f"{self.url}/v1/completions"
        with httpx.stream("POST", url, json=body, headers=headers, timeout=120, trust_env=False) as answer:
            assert answer.status_code == 200
            for line in answer.iter_lines():
                if line.startswith("data: {"):
                    chunks.append(json.loads(line.removeprefix("data: ")))
                    on_chunk()
        assert chunks[-1]["choices"][0]["finish_reason"] == "length", chunks[-1]
        (fingerprint,) = {chunk["system_fingerprint"] for chunk in chunks}
        return fingerprint, tuple(token for chunk in chunks for token in chunk["choices"][0].get("token_ids", ()))


@pytest.fixture(scope="module")
def steps(packed_pair, tmp_path_factory):
    folder = tmp_path_factory.mktemp("steps")
    for seed in (1, 2):
        write_step(folder / f"step-{seed}", packed_pair.target, seed)
    write_damaged(folder / "half-written", packed_pair.target, "half-written")
    (folder / "outside").symlink_to(packed_pair.target)
    (folder / "trainer.key").touch(0o600)
    (folder / "trainer.key").write_text(TRAINER_KEY)
    return folder


@contextmanager
def serving(target, steps, *options):
    common = ["--port=0", "--threads=1", "--max-context=2048", "--slots=16", f"--api-key={CLIENT_KEY}"]
    common += [f"--weights-dir={steps}", f"--weights-key-file={steps / 'trainer.key'}"]
    with child("serve", str(target), *common, *options) as server:
        try:
            yield Trained(server.wait_for(r"^ready: (\S+)"), psutil.Process(server.process.pid))
        finally:
            print("\n".join(server.lines))


@pytest.fixture(scope="module")
def server(packed_pair, steps, tmp_path_factory):
    drafting = [f"--speculative-config={packed_pair.speculative(2)}", "--fixed-depth", "--draft-deadline-ms=60000"]
    with serving(
        packed_pair.target, steps, *drafting, f"--prefix-cache-dir={tmp_path_factory.mktemp('kv')}"
    ) as trained:
        yield trained


@pytest.fixture(scope="module")
def llm(steps):
    """The weights of step 2, as a start loads them. Tests that load others come last."""
    with LLM(steps / "step-2", weights_dir=steps, num_speculative_tokens=0, threads=1, max_context=2048) as started:
        yield started


def stream_during(server, updates, max_tokens):
    """Keep 16 streams running while each of `updates` is called, and return their fingerprints and tokens."""
    is_done = threading.Event()
    has_chunk = [threading.Event() for _ in range(16)]

    def keep_streaming(event):
        answers = {server.stream(event.set, max_tokens)}
        while not is_done.is_set():
            answers.add(server.stream(event.set, max_tokens))
        return answers

    with ThreadPoolExecutor(16) as pool:
        clients = [pool.submit(keep_streaming, event) for event in has_chunk]
        try:
            for update in updates:
                wait_until(lambda: all(map(threading.Event.is_set, has_chunk)) or any(c.done() for c in clients))
                update()
                for event in has_chunk:
                    event.clear()
        finally:
            is_done.set()
    return set().union(*(client.result() for client in clients))


def list_references(server, names, max_tokens):
    """Load each checkpoint, and return its fingerprint and its greedy tokens."""
    return {
        (server.load(name), tuple(server.complete(max_tokens=max_tokens).json()["choices"][0]["token_ids"]))
        for name in names
    }


def test_new_weights_answer_as_after_a_start_and_reuse_no_kv_entry(server, llm, steps):
    server.load("step-1")
    old_fingerprint, old_logprobs = server.score()
    assert server.count_cached_tokens() > 0
    result = server.reload(steps / "step-2").json()["results"][0]
    answer = server.complete(logprobs=1)

    assert answer.json()["usage"]["prompt_tokens_details"]["cached_tokens"] == 0
    assert answer.json()["system_fingerprint"] == result["system_fingerprint"] != old_fingerprint
    assert (
        answer.headers[identity.HEADER] == result["model_identity"] == server.get("/version").json()["model_identity"]
    )
    assert answer.json()["speculation"]["from_workers"]["verified"] > 0
    (started,) = llm.generate([PROMPT], SamplingParams(temperature=0, max_tokens=8, ignore_eos=True, logprobs=1))
    expected = [next(iter(position.values())).logprob for position in started.outputs[0].logprobs]
    assert answer.json()["choices"][0]["logprobs"]["token_logprobs"] == expected != old_logprobs["token_logprobs"]


def test_a_link_that_is_pointed_at_the_next_step_is_followed(server, steps):
    scores = []
    for name in ("step-1", "step-2"):
        (steps / "policy").unlink(missing_ok=True)
        (steps / "policy").symlink_to(name)
        server.load("policy")
        scores.append(server.score())
    assert scores[0] != scores[1]


def test_updates_and_a_half_written_checkpoint_during_16_streams_fail_none_and_mix_none(server):
    references = list_references(server, ["step-2", "step-1"], max_tokens=40)

    def load_half_written():
        assert "not a whole safetensors file" in server.reload("half-written").json()["error"]["message"]

    updates = [load_half_written, lambda: server.load("step-2"), lambda: server.load("step-1")]
    assert stream_during(server, updates, max_tokens=40) == references
    assert server.get("/ready").json()["engine"]["worker_reconnects"] == 0
    assert 'target_only_steps_total{reason="worker_down"}' not in server.get("/metrics").text


@pytest.mark.parametrize(
    "weights_path", ["..", "/", "outside", "step-1/../..", "absent", "trainer.key", "", "a\0", "a" * 5000]
)
def test_only_folders_within_the_weights_dir_are_read(server, weights_path):
    before = server.score()
    assert server.reload(weights_path).status_code == 400
    assert server.score() == before


def test_each_key_opens_only_its_own_routes(server):
    for path in TRAINER_PATHS:
        for spelling in (path, f"/{path}/"):
            assert server.call(spelling, {}, CLIENT_KEY).status_code == 401
    assert server.call("/v1/completions", GREEDY, TRAINER_KEY).status_code == 401
    assert server.call("/is_paused", method="GET").json() == {"is_paused": False}


def test_other_methods_and_modes_are_refused_with_a_remedy(server):
    assert "reload_weights" in server.call("/collective_rpc", {"method": "sleep"}).json()["error"]["message"]
    assert "abort or wait" in server.call("/pause?mode=keep").json()["error"]["message"]
    assert server.call("/reset_prefix_cache?reset_external=true").status_code == 400
    assert server.complete().status_code == 200


def test_an_abort_gives_partial_answers_and_ends_the_wait_of_new_weights(server):
    old_fingerprint = server.load("step-1")
    with ThreadPoolExecutor() as pool:
        fields = ENDLESS | {"logprobs": 1, "echo": True, "prompt_logprobs": 0, "best_of": 101, "temperature": 1}
        running = server.begin(pool, lambda: server.complete({"x-request-id": "mine"}, **fields))
        assert server.reload("step-2", timeout=0.01).json()["error"]["code"] == "requests_running"
        assert server.call("/reset_prefix_cache").json() == {"success": False}
        assert server.call("/reset_prefix_cache?reset_running_requests=true").json() == {"success": True}
        assert server.call("/abort_requests", {"request_ids": ["another"]}).json()["aborted"] == 0
        assert server.get("/version").json()["system_fingerprint"] == old_fingerprint
        reloading = pool.submit(server.load, "step-2")
        assert server.call("/abort_requests", {"request_ids": ["mine"]}).json() == {"status": "aborted", "aborted": 1}
        answer = running.result().json()
        assert answer["system_fingerprint"] == old_fingerprint != reloading.result()
    assert len(answer["choices"]) == 100
    assert answer["choices"][-1]["finish_reason"] == "abort"
    assert answer["usage"]["completion_tokens"] > 0


def check_pause(server):
    chat = {"messages": [{"role": "user", "content": "a"}], "max_tokens": 1900, "n": 100, "ignore_eos": True}
    with ThreadPoolExecutor() as pool:
        running = server.begin(pool, lambda: server.call("/v1/chat/completions", chat | {"logprobs": True}, CLIENT_KEY))
        assert server.call("/pause").json() == {"status": "paused"}
        assert running.result().json()["choices"][-1]["finish_reason"] == "abort"
    assert server.call("/is_paused", method="GET").json() == {"is_paused": True}
    assert server.complete().json()["error"]["code"] == "generation_paused"
    assert server.get("/ready").status_code == 200
    fingerprint = server.load("step-1")
    assert server.call("/resume").json() == {"status": "resumed"}
    assert server.score()[0] == fingerprint


def test_a_pause_aborts_and_refuses_until_the_resumption(server):
    check_pause(server)


def test_a_reset_empties_the_prefix_cache(server):
    def count_cached_tokens():  # the prompt is too short for the disk
        return server.complete(prompt=list(range(60, 100))).json()["usage"]["prompt_tokens_details"]["cached_tokens"]

    count_cached_tokens()
    assert count_cached_tokens() > 0
    assert server.call("/reset_prefix_cache").json() == {"success": True}
    assert count_cached_tokens() == 0


@pytest.mark.parametrize("split", ["--tensor-parallel-size=2", "--pipeline-parallel-size=2"])
def test_all_ranks_take_new_weights_and_keep_them_when_one_is_killed(packed_pair, steps, server, split):
    server.load("step-2")
    _, whole_logprobs = server.score()
    with serving(packed_pair.target, steps, split, "--num-speculative-tokens=0") as group:
        assert group.count_cached_tokens() == 0
        group.load("step-2")
        assert group.reload("half-written").status_code == 400
        fingerprint, logprobs = group.score()
        assert logprobs["token_logprobs"] == pytest.approx(whole_logprobs["token_logprobs"], abs=0.02)
        (rank,) = group.process.children()
        rank.kill()
        wait_until(lambda: [other for other in group.process.children() if other != rank])
        assert group.score() == (fingerprint, logprobs)


@pytest.mark.expensive
def test_ranks_that_have_lost_the_checkpoint_do_not_answer_with_the_weights_of_the_start(packed_pair, steps):
    with serving(packed_pair.target, steps, "--tensor-parallel-size=2", "--num-speculative-tokens=0") as group:
        fingerprint = group.load(shutil.copytree(steps / "step-2", steps / "deleted"))
        shutil.rmtree(steps / "deleted")
        (rank,) = group.process.children()
        rank.kill()
        wait_until(lambda: (answer := group.complete()).is_success or "checkpoint_lost" in answer.text)
        assert group.complete().status_code == 503
        group.load("step-2")
        assert group.score()[0] == fingerprint


def test_the_router_updates_all_replicas_and_a_killed_one_catches_up(packed_pair, steps):
    options = ["--data-parallel-size=2", "--num-speculative-tokens=0"]
    with private_network(), serving(packed_pair.target, steps, *options) as router:

        def list_replicas():
            return [process for process in router.process.children() if "--replica-ram-bytes" in str(process.cmdline())]

        def count_replicas_up():
            return sum(router.get(f"/metrics?replica={number}").status_code == 200 for number in (0, 1))

        def kill_and_update():
            list_replicas()[0].kill()
            router.load("step-2")

        wait_until(lambda: count_replicas_up() == 2)
        assert router.call("/pause", key=CLIENT_KEY).status_code == 401
        assert len(router.reload("step-2").json()["results"]) == 2
        assert router.reload("half-written").status_code == 400
        references = list_references(router, ["step-2", "step-1"], max_tokens=100)
        updates = [kill_and_update, lambda: wait_until(lambda: count_replicas_up() == 2), lambda: None]
        assert stream_during(router, updates, max_tokens=100) == references
        check_pause(router)


def test_replicas_that_restart_with_their_router_do_not_answer_with_the_weights_of_the_start(packed_pair, steps):
    options = ["--data-parallel-size=2", "--num-speculative-tokens=0"]
    with private_network(), serving(packed_pair.target, steps, *options) as router:

        def restart_all(is_awaited):
            """Return the first answer that is a success or `is_awaited`."""
            processes = router.process.children()
            for process in processes:
                process.kill()
            wait_until(lambda: set(processes).isdisjoint(router.process.children()))

            def complete():
                with suppress(httpx.TransportError):
                    answer = router.complete()
                    return answer if answer.is_success or is_awaited(answer) else None

            return wait_until(complete)

        wait_until(lambda: len(router.reload("step-1").json()["results"]) == 2)
        fingerprint = router.load(shutil.copytree(steps / "step-2", steps / "short-lived"))
        assert restart_all(lambda _answer: False).json()["system_fingerprint"] == fingerprint
        shutil.rmtree(steps / "short-lived")
        assert restart_all(lambda answer: "checkpoint_lost" in answer.text).status_code == 503
        assert router.load("step-2") == fingerprint == router.score()[0]


def test_the_python_api_has_the_same_calls(llm, steps):
    def generate(count=1, **fields):
        params = SamplingParams(**{"temperature": 0, "max_tokens": 8, "ignore_eos": True, **fields})
        return llm.generate([PROMPT] * count, params, use_tqdm=False)

    (old,) = generate()
    with pytest.raises(ValueError, match="old weights go on serving"):
        llm.reload_weights("half-written")
    result = llm.reload_weights(steps / "step-1")
    assert llm.collective_rpc("reload_weights", kwargs={"weights_path": "step-1"}) == [result]
    (new,) = generate()
    assert (new.system_fingerprint, new.num_cached_tokens) == (result["system_fingerprint"], 0)
    assert new.outputs[0].token_ids != old.outputs[0].token_ids
    assert llm.reset_prefix_cache()
    assert generate()[0].num_cached_tokens == 0

    with ThreadPoolExecutor() as pool:
        batch = pool.submit(generate, 200, max_tokens=1700)
        wait_until(lambda: llm._engine._running_batch)  # its prompts are still being checked
        llm.abort_requests()
        assert batch.result()[-1].outputs[0].finish_reason == "abort"
        batch = pool.submit(generate, 200, max_tokens=1700, logprobs=0)
        wait_until(lambda: llm._engine.call("/ready")["engine"]["load"]["running"])
        llm.pause_generation()
        assert batch.result()[-1].outputs[0].finish_reason == "abort"
    assert llm.is_paused()
    with pytest.raises(RuntimeError, match="paused"):
        generate()
    llm.resume_generation()
    assert generate()[0].outputs == new.outputs


@pytest.mark.parametrize(
    ("options", "error"),
    [
        (["--weights-dir={steps}"], "needs a key for the trainer"),
        (["--weights-key-file={key}"], "no effect without --weights-dir"),
        (["--weights-dir={key}", "--weights-key-file={key}"], "is no folder"),
        (["--weights-dir={steps}", "--weights-key-file={key}", f"--api-key={TRAINER_KEY}"], "it has an API key"),
        (["--weights-dir={steps}", "--weights-key-file={key}", "--all-models"], "a server of one model"),
    ],
)
def test_unsafe_options_are_refused_before_any_model_is_read(steps, options, error):
    words = [option.format(steps=steps, key=steps / "trainer.key") for option in options]
    result = CliRunner().invoke(app, ["serve", "--port=0", *words], catch_exceptions=True)
    assert error in f"{result.exception} {result.output}"
