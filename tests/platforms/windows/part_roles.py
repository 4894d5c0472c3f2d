"""The commands on Windows' Python, by themselves and across a link to Linux's."""

import json
import re
import secrets

import httpx
import pytest

from dspark.app.serving.cores import cpu_name
from tests.dspark.hub.local_hub import hub  # noqa: F401 (a fixture)
from tests.e2e import roles
from tests.support.processes import wait_until

DSPARK = ("-m", "dspark.cli")
MACHINE = ("--threads", "2", "--max-context", "2000", "--slots", "2")
LONG = roles.BODY | {"prompt": "abc " * 120}
"""Its answer crosses the positions that Windows commits at once."""


def client_of(url):
    return httpx.Client(base_url=url, timeout=roles.PATIENCE_S, trust_env=False)


def verifier(wine, name, pair, *options):
    config = json.dumps({"method": "dspark", "model": wine.path(pair.drafter)})
    drafting = ("--speculative-config", config, "--fixed-depth", "--draft-deadline-ms", "60000")
    return wine.started(*DSPARK, name, pair.target, *MACHINE, "--port", "0", *drafting, *options)


def greedy(client):
    roles.await_workers(client, 1)
    answer = client.post("/v1/completions", json=LONG).json()
    assert answer["speculation"]["accepted"] > 10, answer
    return answer["choices"][0]["text"]


@pytest.fixture(scope="module")
def secret(wine):
    (path := wine.home / "секрет").write_text(secrets.token_hex(16))
    path.chmod(0o600)
    return path


@pytest.fixture(scope="module")
def linux_text(wine, pair, secret):
    """Of the target alone. The same verifier then drafts with a worker on Windows."""
    words = ("worker", pair.target, *MACHINE, "--drafter", pair.drafter, "--secret-file", secret)
    with wine.started(*DSPARK, *words, "--listen", "tcp://127.0.0.1:0") as worker:
        link = ("--worker", worker.wait_for(r"worker ready (\S+)"), "--secret-file", secret)
        with roles.verifier("spark", pair, *link, method="dspark", model=str(pair.drafter)) as client:
            alone = client.post("/v1/completions", json=LONG | {"dspark_speculate": False}).json()["choices"][0]["text"]
            drafted = greedy(client)
        return alone, drafted, worker.ctrl_c()


def test_a_windows_worker_drafts_for_linux_and_ends_at_ctrl_c(linux_text):
    alone, drafted, status = linux_text
    assert (drafted, status) == (alone, 0)


def test_a_linux_worker_drafts_for_windows(wine, pair, secret, linux_text):
    with (
        roles.worker(pair, "--secret-file", secret) as address,
        verifier(wine, "spark", pair, "--worker", address, "--secret-file", secret) as spark,
        client_of(spark.wait_for(r"ready: (\S+)")) as client,
    ):
        assert greedy(client) == linux_text[0]


def test_serve_answers_and_keeps_its_files_across_ctrl_c_and_its_children_end_with_it(wine, pair, linux_text):
    folders = wine.home / "префиксы", wine.home / "ответы"
    options = ("--prefix-cache-dir", folders[0], "--remember-answers", "--answers-folder", folders[1])
    with (
        verifier(wine, "serve", pair, *options) as server,
        client_of(url := server.wait_for(r"^ready: (\S+)")) as client,
    ):
        empty = {file: file.stat().st_size for file in folders[1].glob("*worker*.answers")}
        assert greedy(client) == linux_text[0]
        assert "tokens" in wine.run(*DSPARK, "chat", "--url", url, "--prompt", "你好", "--max-tokens", "8")
        assert server.ctrl_c() == 0
        wait_until(lambda: not server.family())
    assert [line for line in server.lines if "Traceback" in line or "WARNING" in line] == []
    assert [file.stat().st_size > size for file, size in empty.items()] == [True]

    with verifier(wine, "serve", pair, *options) as server, client_of(server.wait_for(r"^ready: (\S+)")) as client:
        again = client.post("/v1/completions", json=LONG).json()
        assert again["choices"][0]["text"] == linux_text[0]
        assert again["usage"]["prompt_tokens_details"]["cached_tokens"] > 400
        form = {"type": "json_schema", "json_schema": {"name": "n", "schema": {"enum": ["да"]}}}
        chat = {"messages": [{"role": "user", "content": "hi"}], "response_format": form}
        assert client.post("/v1/chat/completions", json=chat).json()["choices"][0]["message"]["content"] == '"да"'
        assert any("worker" in one.cmdline() for one in server.family())
        server.process.kill()
        wait_until(lambda: not server.family())


def test_a_worker_finds_a_draft_model_by_its_name_on_the_hub(wine, pair, hub):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in pair.target.iterdir()}
    places = {"HF_HOME": wine.path(wine.home / "drafts"), "HF_ENDPOINT": hub.endpoint}
    drafting = ("--drafter", "org/Tiny", "--fixed-depth", "--draft-deadline-ms", "60000")
    with wine.started(*DSPARK, "serve", pair.target, *MACHINE, "--port", "0", *drafting, **places) as server:
        with client_of(server.wait_for(r"^ready: (\S+)")) as client:
            hub.reachable.append((client.base_url.host, client.base_url.port))
            assert greedy(client)
        assert server.ctrl_c() == 0


def test_a_model_is_downloaded_served_and_leaves_no_temporary_files(wine, pair, hub):  # noqa: F811
    hub.files = {file.name: file.read_bytes() for file in pair.target.iterdir()}
    places = {"HF_HOME": wine.path(wine.home / "кэш"), "HF_ENDPOINT": hub.endpoint}
    words = ("serve", "org/Tiny", *MACHINE, "--port", "0", "--speculative-config", '{"num_speculative_tokens": 0}')
    with wine.started(*DSPARK, *words, **places) as server:
        server.wait_for(r"^ready: (\S+)")
        assert server.ctrl_c() == 0
    assert ("model.safetensors" in hub.downloads, list(wine.home.parent.glob("users/**/dspark-*"))) == (True, [])


def test_doctor_finds_the_kernels_a_fine_clock_and_working_transports(wine):
    said = wine.run(*DSPARK, "doctor", "--json")
    facts = json.loads(said[said.index("{") :])["facts"]
    assert (facts["system"].split()[0], facts["clock_resolution_ns"] <= 1000) == ("Windows", True)
    assert facts["target_pass"] not in ("plain", "torch")
    assert facts["known_bits"]


def test_every_instruction_set_and_family_has_the_known_bits(wine):
    assert "avx2" in wine.run("-m", "tests.dspark.native.bit_matrix")


def test_the_report_has_the_processor_and_its_figures(wine):
    wine.run(*DSPARK, "bench", "report", "--seconds", "1", "--output", wine.home / "отчёт.md", HF_HUB_OFFLINE="1")
    page = (wine.home / "отчёт.md").read_text("utf-8")
    assert ("| system | Windows AMD64" in page, f"| processor | {cpu_name()} |" in page) == (True, True), page
    assert len(re.findall(r"^\| [01] \| \d+( \| [\d.]+){4} \| ([\d.]+|-) \|$", page, re.MULTILINE)) == 2


def test_the_launcher_and_the_laboratory_refuse_in_one_line(wine):
    for words in (["launch", "cluster.yaml"], ["bench", "spec"]):
        assert wine.run(*DSPARK, *words, status=2).endswith("does not run on Windows: use Linux, WSL or macOS")
