"""The example `deepseek-v4-gguf.yaml`, as it is and in miniature: tiny models, and all roles on this machine.

The miniature's drafter knows the text only from its taps, so high acceptance shows that the right ones reach it.
"""

import json
import random
import shutil

import httpx
import pytest
import yaml

from dspark.app.launcher import inspection
from dspark.app.launcher.preflight import Preflight
from dspark.app.launcher.role_commands import ClusterLayout, HostSite, fixed_ports
from tests.dspark.app.launcher.conftest import EXAMPLES, PATIENCE_S, PATIENT, SECRET, gone, read
from tests.dspark.drafters.deepseek_v4.miniature import LAG, LETTERS, V4, V41, WINDOW, continue_greedily, write_pair
from tests.dspark.hub.local_hub import hub  # noqa: F401
from tests.support.processes import wait_until
from tests.support.ucx import need_ucxx

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]

EXAMPLE = EXAMPLES / "deepseek-v4-gguf.yaml"
PROMPT = "".join(random.Random(0).choices(LETTERS, k=9 * WINDOW))
"""It is longer than the drafter's window, and than the 128 positions that V4 compresses into one KV entry."""
MIN_ACCEPTANCE = 0.8
"""The share of drafts that must be accepted. Right taps give nearly 1, and wrong ones about a sixteenth."""


def test_the_example_gives_both_ends_the_drafter_and_each_rank_a_gpu():
    cluster = read(EXAMPLE)
    sites = {
        host: HostSite(
            f"192.168.1.{number}", "/state", "/cwd", "/home/u", "eth0", cores=8, gpus=2 if host == "desk" else 1
        )
        for number, host in enumerate(cluster.hosts, 1)
    }
    layout = ClusterLayout(cluster, sites, fixed_ports(cluster.replicas))
    commands = {role: layout.command(one, rank) for one in cluster.replicas for rank, role in enumerate(one.roles)}
    assert commands.keys() == {"main", "main-lender-0", "pool-0.rank0", "pool-0.rank1"}
    for role in ("main", "pool-0.rank0", "pool-0.rank1"):
        words = " ".join(commands[role].argv)
        assert "unsloth/DeepSeek-V4-Flash-0731-GGUF:UD-Q4_K_XL" in words
        assert "deepseek-ai/DeepSeek-V4-Flash-0731" in words
    assert "cuda:0" in commands["pool-0.rank0"].argv
    assert "cuda:1" in commands["pool-0.rank1"].argv


@pytest.mark.parametrize("example", ["deepseek-v4-gguf.yaml", "two-sparks.yaml"])
def test_preflight_passes_and_downloads_no_target_for_the_worker(example, tmp_path, hub):  # noqa: F811
    """The example's names are kept, and the mock hub answers for each of them with the tiny files."""
    target, checkpoint = write_pair(tmp_path, V4)
    (checkpoint / "tiktoken.model").write_text("IQ== 0\n")
    shutil.copy(target, checkpoint / "DeepSeek-V4-Flash-0731-UD-Q4_K_XL.gguf")
    hub.files = {file.name: file.read_bytes() for file in checkpoint.iterdir()}
    fields = yaml.safe_load((EXAMPLES / example).read_text()) | {"device": "cpu"}
    fields["groups"]["main"].pop("max_context", None)  # it is longer than the tiny target's
    (tmp_path / example).write_text(yaml.safe_dump(fields))
    cluster = read(tmp_path / example)

    def inspect(service, host):
        questions = Preflight(cluster, {})._build_questions(cluster.services[service], host) | {"keys": {}}
        facts = inspection.inspect({service: questions}, "salt", gpus=False)["services"][service]
        assert "error" not in json.dumps(facts)
        assert facts["options"] == {}
        return [one["digest"] for one in (facts["target"], *facts["drafters"].values())]

    workers_digests = inspect("pool", "desk")
    assert sum(name.endswith(".safetensors") for name in hub.downloads) == 5
    assert not [name for name in hub.downloads if name.endswith(".gguf")]
    assert inspect("main", "spark-a") == workers_digests


def write_miniature(user, architecture, transport, has_lender):
    """Write the example with tiny models in place of the published ones, and with this machine for every host."""
    target, drafter = write_pair(user.home, architecture)
    fields = yaml.safe_load(EXAMPLE.read_text())
    for key in ("name", "backend", "python", "device", "hosts"):
        del fields[key]
    secrets = dict.fromkeys(("secret_file", "api_key_file"), str(user.secret))
    fields |= {"target": str(target), "secrets": secrets, "threads": 1, "deadlines": PATIENT}
    fields["copy"] = False  # neither end may then draft from repetitions, which need no taps

    group = fields["groups"]["main"]
    del group["lenders"]
    group |= {"ranks": 1, "port": 0, "max_context": 1024, "served_model_name": "target"}
    # Every round then gets a whole block from the worker, however busy this machine is.
    group |= {"fixed_depth": True, "draft_deadline_ms": 60_000}
    if has_lender:
        group |= {"lenders": 1, "n_gpu_layers": 3}  # some tapped layers are on each machine

    pool = fields["workers"]["pool"]
    del pool["hosts"]
    pool |= {"drafter": str(drafter), "transport": transport, "port": 0, "max_context": 256}
    file = user.home / "test.yaml"
    file.write_text(yaml.safe_dump(fields))
    return file


def body_of(prompt, tokens, **sampling):
    return {"model": "target", "prompt": prompt, "max_tokens": tokens, **sampling}


def ask_for_drafted_text(client, prompt, tokens, **sampling):
    """Return an answer, after checking that the worker has drafted it and that most drafts were accepted."""
    answer = client.post("/v1/completions", json=body_of(prompt, tokens, **sampling)).raise_for_status().json()
    counts = answer["speculation"]
    print(sampling, counts)
    assert counts["accepted"] >= MIN_ACCEPTANCE * counts["verified"]
    assert counts["accepted"] >= 0.7 * tokens  # a round yields at most five drafts and one token of the target
    return answer


def check_answers(client, prompt):
    greedy = ask_for_drafted_text(client, prompt, 48, temperature=0)
    assert greedy["choices"][0]["text"] == continue_greedily(prompt, 48)

    sampled = ask_for_drafted_text(client, prompt, 120, temperature=1, seed=1, dspark_lane="ratio")
    text = prompt + sampled["choices"][0]["text"]
    favoured = [text[at] == continue_greedily(text[at - 1 - LAG : at], 1) for at in range(len(prompt), len(text))]
    assert 85 <= sum(favoured) <= 117  # 103 are expected, with a standard deviation of 4
    # The drafter's context then comes from the cached taps.
    assert sampled["usage"]["prompt_tokens_details"]["cached_tokens"] > 0


def kill_during_an_answer(client, process):
    """Kill a process once a streamed answer has begun, and check that the answer goes on unchanged."""
    pieces = []
    with client.stream("POST", "/v1/completions", json=body_of(PROMPT, 400, temperature=0, stream=True)) as stream:
        for line in stream.iter_lines():
            if line.startswith("data: {"):
                if not pieces:
                    process.kill()
                pieces += [choice["text"] for choice in json.loads(line.removeprefix("data: "))["choices"]]
    assert "".join(pieces) == continue_greedily(PROMPT, 400)


@pytest.mark.parametrize(
    ("architecture", "transport", "killed_rank", "has_lender"),
    [
        pytest.param(V4, "tcp", 0, False, id="v4-tcp"),
        pytest.param(V4, "ucx", 1, True, id="v4-ucx-lender", marks=pytest.mark.slow),
        pytest.param(V41, "tcp", 1, True, id="v41-tcp-lender", marks=pytest.mark.slow),
        pytest.param(V41, "ucx", 0, False, id="v41-ucx", marks=pytest.mark.slow),
    ],
)
def test_drafts_are_accepted_before_and_after_the_worker_is_killed(
    user, architecture, transport, killed_rank, has_lender
):
    if transport == "ucx":
        need_ucxx()
    launcher = user.await_ready(user.start(write_miniature(user, architecture, transport, has_lender)))
    user.await_pool(1)
    assert user.replica("pool-0")["address"].startswith(f"{transport}://")
    if has_lender:
        assert "layers are on lender-0" in user.run("logs", "main").stdout
    verifier = user.process("main")
    ranks = [user.process(f"pool-0.rank{rank}") for rank in range(2)]
    headers = {"Authorization": f"Bearer {SECRET}"}
    with httpx.Client(base_url=user.replica()["address"], headers=headers, timeout=300, trust_env=False) as client:
        check_answers(client, PROMPT)
        kill_during_an_answer(client, ranks[killed_rank])
        user.await_restart(1, "pool-0")
        user.await_pool(1)
        assert gone(ranks)
        check_answers(client, PROMPT + continue_greedily(PROMPT, 40) + "HELLO")
    assert user.process("main") == verifier

    processes = launcher.children(recursive=True)
    assert user.run("stop").exit_code == 0
    wait_until(lambda: gone(processes), PATIENCE_S)
