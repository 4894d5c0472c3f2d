"""Groups as users start them, and what clients see when a rank fails."""

import json
import os
import re
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import psutil
import pytest

from dspark.app.diagnostics import pool_table
from dspark.app.serving.local_worker import free_port
from dspark.bench.processes import RestartableProcess, process_tree
from dspark.random_models.tiny_pair import write_drafter, write_target, write_target_with_mtp_head
from tests.conftest import TinyPair
from tests.dspark.parallel.threads import needs_native

pytestmark = [pytest.mark.system, needs_native]
ASK = {"model": "target", "prompt": "Once", "temperature": 0.3, "seed": 1, "ignore_eos": True, "max_tokens": 12}
PATIENT = ("--step-deadline-s", 120)
ALONE = ("--speculative-config", '{"method":"dspark","num_speculative_tokens":0}', "--port", 0)


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    root = tmp_path_factory.mktemp("ranks")
    target = write_target(root / "target", scale=0.04, head_dim=32, max_position_embeddings=65536)
    return TinyPair(target, write_drafter(root / "drafter", target))


@pytest.fixture
def start(pair, tmp_path):
    children = []

    def start(role, *words, through=()):
        command = [sys.executable, *through, "-m", "dspark.cli", role, "--target", pair.target, "--threads", 1]
        command += ["--max-context", 60_000, "--slots", 2, *words]
        ready = "worker ready " if role == "worker" else "ready: "
        children.append(RestartableProcess(role, list(map(str, command)), ready, tmp_path / f"{len(children)}.log"))
        children[-1].start()
        return children[-1]

    yield start
    for child in children:
        child.stop()
        print(child.with_last_lines("said"))


def nodes(start, role, *words):
    common = [*words, "--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", free_port()]
    return [start(role, *common, "--node-rank", rank) for rank in range(2)]


def url_of(child):
    return child.wait_ready(300).split()[0]


def answer(url):
    return httpx.post(f"{url}/v1/completions", json=ASK, timeout=120).raise_for_status().json()


@contextmanager
def in_mid_stream(url, max_tokens=50_000):
    """Gives a list that holds the stream's events after the block."""
    body, events = ASK | {"stream": True, "max_tokens": max_tokens}, []
    with httpx.stream("POST", f"{url}/v1/completions", json=body, timeout=120) as response:
        lines = response.raise_for_status().iter_lines()
        next(lines)
        yield events
        events += [json.loads(line[6:]) for line in lines if line.startswith("data: {")]


def child_of(parent, word):
    (pid,) = [pid for pid in process_tree(parent.pid) if word in Path(f"/proc/{pid}/cmdline").read_text().split("\0")]
    return pid


def ready_again(url, epoch):
    """The port stays open all the time; only a connection that was made as a server closed is lost."""
    for _ in range(2400):
        try:
            response = httpx.get(f"{url}/ready", timeout=120)
        except httpx.RemoteProtocolError, httpx.ReadError:
            continue
        assert response.status_code in (200, 503)
        assert "engine" in response.json()
        # While the next group loads, the server takes requests but has no epoch.
        if response.status_code == 200 and response.json()["engine"].get("group_epoch", epoch) != epoch:
            return response.json()["engine"]["group_epoch"]
        time.sleep(0.1)
    raise AssertionError("the group did not come back")


def test_a_group_on_one_node_starts_again_beside_its_worker_and_streams_keep_their_text(start, pair):
    server = start("serve", "--tp", 2, "--port", 0, "--speculative-config", pair.speculative(), *PATIENT)
    url = url_of(server)
    epoch, before, worker = ready_again(url, None), answer(url), child_of(server, "worker")
    assert "libtorch" not in Path(f"/proc/{server.pid}/maps").read_text()
    expected = stream_texts(url)
    rank = child_of(server, "spark")
    assert stream_texts(url, lambda: os.kill(rank, signal.SIGKILL)) == expected
    assert "rank 1" in server.with_last_lines("said")
    epoch = ready_again(url, epoch)
    os.kill(child_of(server, "spark"), signal.SIGKILL)  # while nothing runs
    ready_again(url, epoch)
    after = answer(url)
    assert (after["choices"], after["system_fingerprint"]) == (before["choices"], before["system_fingerprint"])
    assert child_of(server, "worker") == worker
    server.signal(signal.SIGTERM)
    assert server.ended(120) == 0


@pytest.mark.slow
def test_no_stream_fails_in_ten_kills_of_a_local_rank(start):
    server = start("serve", "--tp", 2, *ALONE, *PATIENT)
    url = url_of(server)
    expected = stream_texts(url)
    epoch = ready_again(url, None)
    for _ in range(10):
        rank = child_of(server, "spark")
        assert stream_texts(url, lambda rank=rank: os.kill(rank, signal.SIGKILL)) == expected
        epoch = ready_again(url, epoch)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [("--tp", 2), ("--tp", 2, "--distributed-backend", "tcp"), ("-pp", 2)], ids=["shm", "tcp", "stages"]
)
def test_ctrl_z_and_fg_break_no_local_group(start, options):
    server = start("serve", *options, *ALONE, "--step-deadline-s", 4)
    url = url_of(server)
    epoch = ready_again(url, None)
    expected = stream_texts(url)

    def pause():
        os.kill(server.pid, signal.SIGSTOP)  # the other ranks are not in the terminal's process group
        time.sleep(6)
        os.kill(server.pid, signal.SIGCONT)

    assert stream_texts(url, pause) == expected
    assert ready_again(url, None) == epoch


@pytest.mark.expensive
def test_nodes_that_are_all_told_to_stop_finish_their_stream(start):
    ranks = nodes(start, "serve", *ALONE, *PATIENT, "--distributed-backend", "tcp")
    with in_mid_stream(url_of(ranks[0]), 200) as events:
        for rank in ranks:
            rank.signal(signal.SIGTERM)
    assert events[-1]["choices"][0]["finish_reason"] == "length"
    assert [rank.ended(120) for rank in ranks] == [0, 0]


@pytest.mark.expensive
def test_nodes_with_different_kv_cache_formats_both_end_with_the_remedy(start):
    group = (*ALONE, "--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", free_port())
    for rank in (start("spark", *group), start("spark", *group, "--node-rank", 1, "--kv-cache-dtype", "f16")):
        assert rank.ended(300) == 2
        refusal = "KV cache's format: rank 1 on .* has f16, rank 0 .* give all nodes the same --kv-cache-dtype"
        assert re.search(refusal, rank.with_last_lines("said"))


@pytest.mark.expensive
def test_a_node_that_waits_for_the_others_tells_clients_when_to_retry(start):
    port, patient = free_port(), httpx.HTTPTransport(retries=9)
    group = ("--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", free_port())
    leader = start("serve", *ALONE, "--port", port, *group)
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", transport=patient, timeout=120) as client:
        responses = [client.get("/ready"), client.get("/health"), client.post("/v1/completions", json=ASK)]
    assert {(one.status_code, one.headers["retry-after"]) for one in responses} == {(503, "1")}
    assert "joining" in responses[-1].json()["error"]["message"]
    leader.signal(signal.SIGTERM)
    assert leader.ended(120) is not None


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["shm", "tcp", "gloo"])
def test_a_stopped_rank_ends_streams_with_an_error_and_all_nodes_with_75(start, backend):
    leader, follower = nodes(start, "serve", *ALONE, "--distributed-backend", backend)
    with in_mid_stream(url_of(leader)) as events:
        follower.signal(signal.SIGSTOP)
    assert "rank 1" in events[-1]["error"]["message"]
    assert leader.ended(120) == 75
    follower.signal(signal.SIGCONT)
    assert follower.ended(120) == 75


@pytest.mark.slow
def test_torchrun_starts_a_group(start, pair):
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", 2, "--master-port", free_port()]
    url = url_of(start("serve", "--port", 0, "--speculative-config", pair.speculative(), *PATIENT, through=torchrun))
    assert httpx.get(f"{url}/ready", timeout=120).json()["engine"]["tensor_parallel_size"] == 2
    assert answer(url)["usage"]["completion_tokens"] == 12


@pytest.mark.slow
def test_a_lost_peer_ends_its_leader_and_costs_the_verifier_no_token(start, pair):
    leader = start("worker", "--tp", 2, "--drafter", pair.drafter, "--listen", "plain+tcp://127.0.0.1:0", *PATIENT)
    drafting = ["--speculative-config", pair.speculative(), "--fixed-depth", "--draft-deadline-ms", 60_000]
    url = url_of(start("spark", "--port", 0, "--worker", url_of(leader), *drafting))
    before = answer(url)
    assert before["speculation"]["verified"] > 0
    os.kill(child_of(leader, "--master-port"), signal.SIGKILL)
    assert leader.ended(120) == 75
    assert answer(url)["choices"] == before["choices"]


@pytest.mark.slow
def test_a_recurrent_target_with_its_mtp_head_keeps_its_prefixes_across_a_restart(start, tmp_path):
    target = write_target_with_mtp_head(tmp_path / "hybrid")
    words = ["--target", target, "--max-context", 512, "--port", 0, "--tp", 2, "--rank-exchange", "compact", *PATIENT]
    words += ["--speculative-config", '{"method":"mtp"}', "--fixed-depth", "--prefix-cache-dir", tmp_path / "kv"]
    body = {"prompt": [n % 200 for n in range(300)], "temperature": 0, "ignore_eos": True, "max_tokens": 16}
    answers = []
    for requests in ([body, body | {"dspark_speculate": False}], [body]):
        server = start("serve", *words)
        url = f"{url_of(server)}/v1/completions"
        answers += [httpx.post(url, json=one, timeout=120).raise_for_status().json() for one in requests]
        server.stop()
    assert len({one["choices"][0]["text"] for one in answers}) == 1
    assert [one["speculation"]["accepted"] > 0 for one in answers] == [True, False, True]
    assert answers[2]["usage"]["prompt_tokens_details"]["cached_tokens"] == 288


# Pipeline stages

STAGES = ("--pipeline-parallel-size", 2)
GREEDY_AND_SEEDED = [ASK | {"max_tokens": 400, "temperature": temperature} for temperature in (0, 0.8)]


def stream_texts(url, meanwhile=lambda: None):
    """Return the texts of a greedy and a seeded stream. `meanwhile` runs once both have begun."""
    with ExitStack() as stack:
        streams = []
        for body in GREEDY_AND_SEEDED:
            request = httpx.stream("POST", f"{url}/v1/completions", json=body | {"stream": True}, timeout=300)
            streams.append(stack.enter_context(request).raise_for_status().iter_lines())
        first_lines = [next(lines) for lines in streams]
        meanwhile()
        all_lines = [[first, *lines] for first, lines in zip(first_lines, streams, strict=True)]
    events = [[json.loads(line[6:]) for line in lines if line.startswith("data: {")] for lines in all_lines]
    return ["".join(event["choices"][0]["text"] for event in stream) for stream in events]


def test_streams_keep_their_text_when_a_stage_is_killed(start, pair):
    server = start("serve", "-pp", 2, "--port", 0, "--speculative-config", pair.speculative(), *PATIENT)
    url = url_of(server)
    epoch = ready_again(url, None)
    expected = stream_texts(url)
    stage = child_of(server, "spark")
    assert stream_texts(url, lambda: os.kill(stage, signal.SIGKILL)) == expected
    ready_again(url, epoch)
    assert answer(url)["usage"]["completion_tokens"] == ASK["max_tokens"]

    facts = pool_table.fetch(url, timeout_s=120)
    first, last = facts["pipeline_stages"]
    assert (first["first_layer"], first["last_layer"] + 1) == (0, last["first_layer"])
    assert 0 < first["busy_share"] + last["busy_share"] <= 2
    assert f"0-{first['last_layer']}" in pool_table.render(facts).partition("PIPELINE STAGE")[2]
    server.signal(signal.SIGTERM)
    assert server.ended(120) == 0


@pytest.mark.slow
def test_streams_keep_one_machines_text_when_one_of_three_stages_freezes(start):
    expected = stream_texts(url_of(start("serve", *ALONE)))
    # The engine's watchdog would fire first, if the wait for a stage counted as a hang.
    server = start("serve", "--pipeline-parallel-size", 4, *ALONE, "--progress-deadline-s", 3)
    url = url_of(server)
    (stage,) = [pid for pid in process_tree(server.pid) if "--local-rank 2" in " ".join(psutil.Process(pid).cmdline())]
    assert stream_texts(url, lambda: os.kill(stage, signal.SIGSTOP)) == expected
    assert "rank 2" in server.with_last_lines("said")
    assert not psutil.pid_exists(stage)


@pytest.mark.slow
def test_stages_on_nodes_that_are_all_told_to_stop_finish_their_stream(start):
    ranks = nodes(start, "serve", *STAGES, *ALONE, *PATIENT)
    with in_mid_stream(url_of(ranks[0]), 200) as events:
        for rank in ranks:
            rank.signal(signal.SIGTERM)
    assert events[-1]["choices"][0]["finish_reason"] == "length"
    assert [rank.ended(120) for rank in ranks] == [0, 0]


@pytest.mark.expensive
def test_a_lost_node_of_stages_ends_streams_with_an_error_and_the_host_with_75(start):
    host, other = nodes(start, "spark", *STAGES, *ALONE, *PATIENT)
    with in_mid_stream(url_of(host)) as events:
        other.signal(signal.SIGKILL)
    assert "rank 1" in events[-1]["error"]["message"]
    assert host.ended(120) == 75


@pytest.mark.slow
@pytest.mark.parametrize("difference", ["layout", "secret"])
def test_a_node_of_stages_that_differs_is_refused(start, tmp_path, difference):
    group = (*ALONE, "--nnodes", 2, "--master-addr", "127.0.0.1", "--master-port", free_port())
    secret_file = tmp_path / "secret"
    secret_file.touch(0o600)
    secret_file.write_text("7" * 64)
    start("spark", *group, *STAGES, "--secret-file", secret_file)
    own = ("--secret-file", secret_file) if difference == "layout" else STAGES
    other = start("spark", *group, "--node-rank", 1, *own)
    assert other.ended(300) == 2
    reasons = {
        "layout": "--pipeline-parallel-size: rank 1 on",
        "secret": "this rank has no secret, and rank 0 encrypts",
    }
    assert reasons[difference] in other.with_last_lines("said")
