"""`dspark bench jobs --device`: the order of the work, the arithmetic, and tiny runs on the CUDA mock."""

import subprocess
import sys

import msgspec
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.doctor.checks import CannotCheckError, DoctorOutcome, DoctorVerdict, MismatchError
from dspark.bench import device_report
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.process.children import child_processes
from tests.benchmarks.jobs.gpu import checks, figures, models, plan, timing
from tests.benchmarks.jobs.gpu.catalogue import JOBS
from tests.benchmarks.jobs.gpu.setting import GpuSetting
from tests.support.processes import ROOT
from tests.support.stand_in_peer import stand_in

PROFILE_ON_MOCK = """
import json, sys
from dspark.app.serving import cores
from tests.benchmarks.jobs.gpu import kernel_profile
from tests.lab.fake_cuda import FakeCuda

cores.prepare = lambda placement: None
kernel_profile.PROFILED_JOBS = ["round-8", "prefill"]
with FakeCuda():
    kernel_profile.profile_jobs(json.loads(sys.argv[1]))
"""


@pytest.fixture
def run(monkeypatch, tmp_path):
    """Return a function that runs the command with checks that do nothing. The one named `failing` fails."""

    def run(*options, failing=""):
        functions = []

        def run_check(check):
            functions.append(check.function.partition(":")[2])
            return DoctorOutcome(DoctorVerdict.FAILED if functions[-1] == failing else DoctorVerdict.PASSED, "seen")

        monkeypatch.setattr(device_report, "run_check", run_check)
        outcome = CliRunner().invoke(app, ["bench", "jobs", str(tmp_path / "out"), "--device", "cuda", *options])
        return outcome, functions[2:]  # after the listings

    return run


@pytest.fixture(scope="module")
def setting(tmp_path_factory):
    from tests.lab.fake_cuda import FakeCuda

    folder = str(tmp_path_factory.mktemp("gpu-jobs"))
    setting = GpuSetting(folder, folder, "cuda", "cuda", [], is_trial=True)
    with FakeCuda():
        models.prepare(msgspec.structs.asdict(setting))
    return setting


def test_the_most_valuable_work_comes_first_and_a_failure_costs_no_other(run, tmp_path):
    outcome, functions = run("--llama-server", sys.executable, failing="run_tests")
    assert functions == [
        *("run_tests", "run_doctor", "download", "check_server", "prepare"),
        *["time_dspark"] * 4,
        *("profile_jobs", "time_llama", "time_llama", "time_chats"),
    ]
    assert outcome.exit_code == 1
    assert "In all: 11 passed, 1 FAILED." in (tmp_path / "out/report.md").read_text("utf-8")


def test_chosen_jobs_start_only_their_servers_and_replace_earlier_results(run, tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "out/timings.md").write_text("stale")
    outcome, functions = run("--job", "round-1", "--job", "round-32")
    assert (outcome.exit_code, functions) == (0, ["prepare", "time_dspark"])
    assert not (tmp_path / "out/timings.md").exists()
    assert plan.choose_jobs(["useless-drafter"]) == {"useless-drafter", "sampled-step"}
    with pytest.raises(UserError, match="name timings, or one of tests"):
        plan.choose_jobs(["round-2"])


def test_a_step_is_timed_only_while_all_streams_decode():
    def answer(ttft_s, gaps_s, tokens):
        return TimedCompletion(ttft_s, 0.0, 10, tokens, 0, gaps_s)

    first = answer(1, (7, 2, 2, 2, 2), tokens=6)  # it waits for the other's prefill
    second = answer(8, (4, 4, 1, 1), tokens=9)  # each event has two steps
    assert timing.measure_step_s([first, second]) == 2
    with pytest.raises(UserError, match="never decoded at the same time"):
        timing.measure_step_s([first, answer(20, (1,), tokens=2)])


@pytest.mark.parametrize(
    ("sizes", "step_gb", "round_gb"), [("qwen3-8b", 15.3, 19.2), ("qwen3.8-27b", 51.6, 58), ("qwen3.6-35b-a3b", 6, 21)]
)
def test_a_step_reads_the_weights_and_a_round_also_the_drafter_and_more_experts(sizes, step_gb, round_gb):
    setting = GpuSetting("", "", "cuda", "cuda", [], is_trial=False, sizes=sizes)
    read_gb = {job.name: models.count_read_bytes(job, setting) / 1e9 for job in JOBS}
    assert (read_gb["step"], read_gb["round-1"]) == pytest.approx((step_gb, round_gb), rel=0.02)


@pytest.mark.parametrize(
    ("status", "totals", "error"), [(1, "1 failed, 2 passed", MismatchError), (5, "3 deselected", CannotCheckError)]
)
def test_gpu_tests_that_fail_or_do_not_run_do_not_pass(monkeypatch, tmp_path, status, totals, error):
    def call(command, stdout, **options):
        stdout.write(f"=== {totals} ===\n")
        return status

    monkeypatch.setattr(checks.subprocess, "call", call)
    with pytest.raises(error, match=totals):
        checks.run_tests(msgspec.structs.asdict(GpuSetting(str(tmp_path), "", "cuda", "cuda", [], is_trial=True)))


@pytest.mark.system
def test_a_server_on_the_mock_and_a_peer_are_timed(setting, monkeypatch, tmp_path):
    module_command = child_processes.module_command
    monkeypatch.setattr(
        child_processes, "module_command", lambda _, *words: module_command("tests.lab.fake_cuda", *words)
    )
    timing.time_dspark(msgspec.structs.asdict(setting), ["round-8"])
    timing.time_llama(msgspec.structs.asdict(setting), ["prefill"], str(stand_in(tmp_path)))
    saved = figures.read(setting)
    assert saved.timings["round-8"]["dspark"].drafts_per_step > 0
    assert list(saved.timings["prefill"]) == ["llama.cpp"]
    assert "first token, dspark at a fixed depth" in setting.result_file("timings.md").read_text("utf-8")


@pytest.mark.system
def test_a_round_and_a_prefill_are_profiled_on_the_mock(setting):
    subprocess.run([sys.executable, "-c", PROFILE_ON_MOCK, msgspec.json.encode(setting)], cwd=ROOT, check=True)
    page = setting.result_file("profile.md").read_text("utf-8")
    assert page.count("on the host") == 2
    assert page.count("| `") == 50


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["cuda", "torch"])
def test_the_whole_command_passes_on_the_mock(tmp_path, engine):
    options = ["--device", "cuda", "--engine", engine, "--trial", "--job", "timings", "--job", "profile"]
    subprocess.run([sys.executable, "-m", "tests.lab.fake_cuda", "bench", "jobs", tmp_path, *options], check=True)
    assert "speed with a useless drafter" in (tmp_path / "timings.md").read_text("utf-8")
    assert "what a worker over loopback adds" in (tmp_path / "timings.md").read_text("utf-8")
    assert "In all: 6 passed." in (tmp_path / "report.md").read_text("utf-8")
