"""`dspark bench report --device` keeps every result, counts only what has run, and gives away nothing private."""

import getpass
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.bench import device_plan, device_report, greedy_answers, nccl_check, served_drafts, server_check
from dspark.bench.greedy_answers import GreedyAnswer
from dspark.bench.peer_servers import dspark_child
from dspark.bench.redaction import Redactor
from dspark.errors import UserError
from dspark.process.children.child import Child
from tests.dspark.bench import planted_device_faults
from tests.support.processes import wait_until

pytestmark = pytest.mark.system

KEY = "a-very-private-key"
PASSED = DoctorOutcome(DoctorVerdict.PASSED, "fine")


@pytest.fixture
def report_with(monkeypatch, tmp_path):
    """Return a function that runs a report on Vulkan whose checks have these outcomes, by their functions' names."""

    def run(limit_s=600, **outcomes):
        def run_check(check):
            outcome = outcomes.get(check.function.partition(":")[2], PASSED)
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        monkeypatch.setattr(device_report, "run_check", run_check)
        report = device_report.DeviceReport("vulkan", None, limit_s)
        report.run(tmp_path / "page.md", lambda line: None)
        assert (tmp_path / "page.md").read_text() == report.as_page()
        return report

    return run


def test_without_a_gpu_nothing_passes(report_with):
    report = report_with(list_llama_gpus=DoctorOutcome(DoctorVerdict.NOT_CHECKED, "llama.cpp finds no GPU"))
    assert not report.has_passed
    assert report.as_page().count("| **not checked** | llama.cpp finds no GPU |") == 4
    assert "**No verdict,**" in report.as_page()


def test_a_driver_that_crashes_when_asked_fails_the_report(report_with):
    report = report_with(list_llama_gpus=DoctorOutcome(DoctorVerdict.FAILED, "its process crashed"))
    assert "In all: 1 FAILED, 4 not checked." in report.as_page()


def test_a_failed_download_is_no_fault_of_the_gpu(report_with):
    report = report_with(download=DoctorOutcome(DoctorVerdict.FAILED, "no route"))
    assert "the model is not here (no route)" in report.as_page()
    assert "In all: 3 passed, 1 not checked." in report.as_page()


def test_a_mistyped_model_is_refused_before_any_check(tmp_path):
    with pytest.raises(UserError, match="there is no file or folder"):
        device_plan.plan("metal", str(tmp_path / "mistyped"))


@pytest.mark.usefixtures("with_llama_cpp")
def test_a_model_that_the_engine_cannot_read_is_no_fault_of_the_gpu(report_with, tiny_pair):
    (download,) = (step.download for step in device_plan.plan("metal", str(tiny_pair.target))[0].steps if step.download)
    with pytest.raises(CannotCheckError, match="reads only GGUF") as refusal:
        server_check.download(**download.arguments)
    assert server_check.download(str(tiny_pair.target), "torch") == "the model is here"
    page = report_with(download=DoctorOutcome(DoctorVerdict.NOT_CHECKED, str(refusal.value))).as_page()
    assert "| **not checked** | the model cannot be served (" in page


@pytest.mark.skipif(not hasattr(os, "mkfifo"), reason="this system has no named pipes")
def test_a_pipe_gets_the_page_once(monkeypatch, tmp_path):
    monkeypatch.setattr(device_report, "run_check", lambda check: PASSED)
    os.mkfifo(pipe := tmp_path / "pipe")
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), encoding="utf-8") as reader:
        report = device_report.DeviceReport("vulkan", None, 600)
        report.run(pipe, lambda line: None)
        assert reader.read() == report.as_page()


@pytest.mark.parametrize(("limit_s", "verdict"), [(600, "**FAILED.**"), (100, "**Incomplete.**")])
def test_only_a_check_that_had_its_whole_limit_has_hung(report_with, limit_s, verdict):
    report = report_with(limit_s, check_gpu=DoctorOutcome(DoctorVerdict.FAILED, "it hangs", has_timed_out=True))
    assert verdict in report.as_page()
    assert not report.has_passed


def test_ctrl_c_leaves_a_page_with_the_earlier_results(report_with, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        report_with(check_llama_mtp_head=KeyboardInterrupt())
    assert re.search(r"\*\*Incomplete.* 2 passed, 2 not checked", (tmp_path / "page.md").read_text())


def test_an_error_cannot_leave_its_cell_or_its_block(report_with):
    error = DoctorOutcome(
        DoctorVerdict.FAILED, "a | <img> @octocat", f"```\n# heading\n{Path.home()}/x\n" + "long line\n" * 9999
    )
    page = report_with(check_gpu=error).as_page()
    assert r"a \| &lt;img> (at)octocat" in page
    assert page.count("```") == 2
    assert str(Path.home()) not in page
    assert len(page) < 6000


@pytest.mark.parametrize("device", ["gpu", "cuda:", "cuda:-1", "cuda:1,2", ""])
def test_an_unknown_device_is_refused(device):
    with pytest.raises(UserError, match="use auto, cuda"):
        device_plan.plan(device, None)


@pytest.fixture
def redact(monkeypatch):
    monkeypatch.setenv("HOME", "/Users/Ada Lovelace")
    monkeypatch.setenv("USER", "ada")
    monkeypatch.setenv("DSPARK_API_KEY", "opensesame")
    monkeypatch.setenv("HTTPS_PROXY", "http://gate.acme.example:3128")
    monkeypatch.setattr(socket, "gethostname", lambda: "Babbage-7.acme.example")
    return Redactor(["acme/merger-bot.gguf"]).redact


@pytest.mark.parametrize(
    "text",
    [
        "cannot open /Users/Ada Lovelace/acme plans/x.gguf: denied",
        "No such file: '/mnt/my (acme) disk, old/it's acme'",
        r"C:\Program Files (x86)\acme plans\ggml.dll failed",
        r"\\acme\share\x and ~/acme and ./acme and --target=/acme",
        '  File "/opt/acme/hook.py", line 3 in f',
        '  File "/opt/dspark/acme plans/hook.py", line 3 in f',
        "babbage-7:123:456 [0] NCCL INFO ada@Babbage-7 [ada] torchinductor_ada",
        "10.1.2.3:80 and fe80::1 and 2001:db8:0:1::7 via gate.acme.example",
        "https://ada:opensesame@x.acme.example/a?b HTTPSConnectionPool(host='acme', port=443)",
        "opensesame, Bearer acme12345, api_key='acme12345', --api-key acme12345, sk-acme12345",
        "hf_acmeacmeacmeacmeacmeacme GPU-10123456-acde-1234-1234-123456789abc",
        "loading merger-bot",
    ],
)
def test_private_words_are_removed(redact, text):
    assert not re.search(r"(?i)ada\b|lovelace|acme|babbage|sesame|merger|10\.?1|fe80|db8", redact(text)), redact(text)


@pytest.mark.parametrize(
    ("target", "text"),
    [
        ("acme/Merger-Bot-GGUF:Q4_K_M", "downloading merger-bot-q4_k_m.gguf of Merger-Bot-GGUF"),
        ("acme/Merger-Bot-GGUF", "Merger Bot has no chat template"),
        ("merger:8b", "merger is loading"),
        ("/models/merger_bot-00001-of-00002.gguf", "merger_bot-00002-of-00002.gguf is missing"),
        ("acme/x", "Merger.Q8_0.gguf is damaged"),
    ],
)
def test_a_models_name_is_removed_in_its_other_spellings_too(target, text):
    redacted = Redactor([target]).redact(text)
    assert not re.search(r"(?i)merger|acme|bot", redacted), redacted


@pytest.mark.slow
def test_the_api_key_of_the_users_own_servers_does_not_fail_a_check(tiny_pair, monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    with served_drafts.serve(["--target", str(tiny_pair.target), "--drafter", str(tiny_pair.drafter)], print) as url:
        assert len(greedy_answers.ask_greedily(url)[0].token_ids) == greedy_answers.ANSWER_TOKENS


def test_the_servers_of_other_benchmarks_do_not_inherit_that_key_either(monkeypatch):
    monkeypatch.setenv("VLLM_API_KEY", KEY)
    assert "VLLM_API_KEY" not in dspark_child("server", ["serve"], "ready: ").environment


def test_what_explains_an_error_is_kept(redact):
    error = "CUDA error: an illegal memory access in c10::cuda::check at 12:30:05, 4.5 tokens/s, driver 580.65.06"
    assert redact(error) == error
    frame = '  File "/Users/Ada Lovelace/dspark/.venv/lib/python3.12/site-packages/torch/cuda/graphs.py", line 7'
    assert redact(frame) == "  Module torch.cuda.graphs, line 7"
    assert redact(r'File "C:\ada\dspark\dspark\app\cli.py", line 7') == "Module dspark.app.cli, line 7"


def test_drafts_may_change_a_greedy_answer_only_at_a_near_tie():
    def compare(token_ids):
        reference = GreedyAnswer("", [1, 2, 3], [4.0, 0.125, 4.0], {})
        return greedy_answers.compare([reference], [GreedyAnswer("", token_ids, [], {})], "with drafts")

    assert compare([1, 2, 3]).endswith("1 of 1 greedy answers stay the same")
    assert compare([1, 9, 9]).endswith("the others part at a near-tie")
    with pytest.raises(MismatchError, match=r"token 2 changes, although it led by 4\.0 nats"):
        compare([1, 2, 9])
    with pytest.raises(MismatchError, match="2 of 3 tokens"):
        compare([1, 2])


def test_equal_texts_pass_and_a_change_in_one_case_is_named(tiny_endpoint, monkeypatch):
    monkeypatch.setattr(greedy_answers, "ANSWER_TOKENS", 6)
    assert "texts are equal" in server_check.check_equal_texts(tiny_endpoint.url)
    ask_at_once = server_check.ask_at_once

    def ask_with_another_seed_in_batches(url, bodies):
        return ask_at_once(url, [body | {"seed": len(bodies)} for body in bodies])

    monkeypatch.setattr(server_check, "ask_at_once", ask_with_another_seed_in_batches)
    with pytest.raises(MismatchError, match="a seeded text changes without drafts, in a batch"):
        server_check.check_equal_texts(tiny_endpoint.url)


def test_a_refusal_among_many_streams_is_reported(tiny_endpoint):
    with pytest.raises(UserError, match=r"^400: .*max_tokens"):
        server_check.ask_at_once(tiny_endpoint.url, [{"prompt": "a"}, {"prompt": "a", "max_tokens": "many"}])


@pytest.mark.slow
def test_two_ranks_exchange_tensors_and_a_wrong_sum_fails(monkeypatch):
    """gloo stands in for NCCL."""
    assert nccl_check.exchange("gloo", "cpu", "cpu").verdict is DoctorVerdict.PASSED
    honest = nccl_check.TorchBackend.sum
    monkeypatch.setattr(nccl_check.TorchBackend, "sum", lambda self, values: honest(self, values).add_(1))
    with pytest.raises(MismatchError, match="rank 0 gets a wrong sum"):
        nccl_check.exchange("gloo", "cpu", "cpu")


@pytest.mark.slow
def test_a_process_on_the_mock_reports_to_its_parent(tmp_path):
    server = Child([sys.executable, "-m", "tests.lab.fake_cuda", "serve", "--target", str(tmp_path), "--port", "0"])
    try:
        assert server.wait(120)
    finally:
        server.kill()
    assert "config.json" in server.failure


def start_report(folder, module, *options, **planted):
    shutil.copy(planted_device_faults.__file__, folder / "sitecustomize.py")
    variables = {f"PLANTED_{name.upper()}": value for name, value in planted.items()}
    variables |= {"PYTHONPATH": str(folder), "PLANTED_PIDS": str(folder / "pids"), "HF_TOKEN": KEY}
    command = [sys.executable, "-m", module, "bench", "report", "--seconds", "3600", *options]
    return subprocess.Popen(command, cwd=folder, env=os.environ | variables)


def has_ended(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def read_page_with_crash_and_hang(report, folder):
    assert report.wait() == 1
    page = (folder / "dspark-report.md").read_text("utf-8")
    assert "**FAILED** | its process crashed (Segmentation fault)" in page
    assert "**FAILED** | it hangs or is too slow" in page
    assert re.search(r"line \d+ in crash\n", page)
    assert re.search(r"line \d+ in hang\n", page)
    assert has_ended(int((folder / "pids").read_text()))
    assert not re.search(rf"{KEY}|my secret|{folder.name}|(?<!\w)/\w", page)
    assert set(re.findall(r"[\w.-]+", page)).isdisjoint({getpass.getuser(), socket.gethostname()})
    return page


@pytest.mark.slow
def test_on_the_mock_a_crash_and_a_hang_cost_no_other_result(tmp_path):
    from dspark.random_models.tiny_pair import write_target_with_mtp_head

    target = write_target_with_mtp_head(tmp_path / "secret-model")
    options = ("--device", "cuda", "--target", str(target))
    faults = {"crash": "check_experts", "hang": "check_recurrent_layers"}
    report = start_report(tmp_path, "tests.lab.fake_cuda", *options, **faults)
    page = read_page_with_crash_and_hang(report, tmp_path)
    assert "| torch, cuda:7 |" in page
    assert "secret-model" not in page
    assert re.search(r"In all: 1\d passed, 2 FAILED, [67] not checked", page)


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
def test_on_llama_cpp_every_check_passes(tmp_path):
    assert start_report(tmp_path, "dspark.cli", "--device", "vulkan", vulkan="1").wait() == 0
    assert "In all: 4 passed." in (tmp_path / "dspark-report.md").read_text("utf-8")


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
def test_on_llama_cpp_a_crash_and_a_hang_cost_no_other_result(tmp_path):
    faults = {"crash": "check_server", "hang": "time_llama_mtp_head", "hang_limit_s": "12"}
    report = start_report(tmp_path, "dspark.cli", "--device", "vulkan", vulkan="1", **faults)
    assert "In all: 2 passed, 2 FAILED." in read_page_with_crash_and_hang(report, tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_signal_ends_the_running_check_and_keeps_the_page(tmp_path, number):
    report = start_report(tmp_path, "dspark.cli", "--device", "auto", vulkan="1", hang="check_gpu", hang_limit_s="600")
    pids = tmp_path / "pids"
    wait_until(lambda: pids.exists() and pids.read_text())
    report.send_signal(number)
    assert report.wait() == 128 + number
    wait_until(lambda: has_ended(int(pids.read_text())))
    page = (tmp_path / "dspark-report.md").read_text("utf-8")
    assert "| llama.cpp, Vulkan0 |" in page
    assert "the report was stopped before this check had ended" in page
