"""`dspark bench jobs`: the race of the peers, the budget, resuming, and the table."""

import json
from copy import replace
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.errors import UserError
from tests.benchmarks.jobs import catalogue, measuring, report
from tests.benchmarks.jobs.results import ArmResult, JobResult, read_results
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, Arm, Sample, time_requests
from tests.support.processes import ROOT

PAGE = ROOT / "docs/reference/benchmarks.md"
SECONDS = {OWN: 1.0, OTHER_BUILD: 1.25, "slow peer": 5.0, "fast peer": 2.0}


@dataclass
class FakeWorkload:
    """Arms that take `SECONDS` on a fake clock. The one named `unable` fails its warm-up."""

    clock: SimpleNamespace
    unable: str = ""

    def create_arms(self, job, testbed):
        return [self.create_arm(name) for name in SECONDS]

    def create_arm(self, name):
        def warm_up():
            if name == self.unable:
                raise UserError("no such route")

        def measure(repetition):
            self.clock.now_s += SECONDS[name]
            return Sample(SECONDS[name], peak_mib=100 * SECONDS[name], prompt_tokens=20, counted_tokens=64)

        return Arm(name, warm_up, measure)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(measuring, "time", clock)
    monkeypatch.setattr(measuring, "describe_method", lambda programs: "two builds")
    return clock


@pytest.fixture
def run(clock, tmp_path, monkeypatch):
    """Return a function that runs the command on the first two jobs, with fake workloads."""

    def run(*options, unable=("", "")):
        jobs = [
            replace(job, workload=FakeWorkload(clock, name), weight=weight)
            for job, name, weight in zip(catalogue.JOBS, unable, (2, 1), strict=False)
        ]
        (tmp_path / jobs[0].model.file_name).touch()
        with monkeypatch.context() as patch:
            patch.setattr(catalogue, "JOBS", jobs)
            words = ["bench", "jobs", str(tmp_path / "jobs.json"), "--models", str(tmp_path), *map(str, options)]
            return CliRunner().invoke(app, words), read_results(tmp_path / "jobs.json")

    return run


def test_jobs_share_the_budget_by_weight_and_only_the_fastest_peer_goes_on(run, clock):
    outcome, results = run("--minutes", 2)
    assert outcome.exit_code == 0, outcome.output
    assert clock.now_s == pytest.approx(120, abs=3)
    repetitions = [{name: len(arm.seconds) for name, arm in result.arms.items()} for result in results.values()]
    assert repetitions == [dict.fromkeys(SECONDS, count) | {"slow peer": 2} for count in (16, 8)]
    assert report.list_rows(results)[1] == [
        *("greedy chat", "360M", "64.0", "32.0", "fast peer"),
        *("2.00 ± 0.00", "1.25 ± 0.00", "16", "100, 125, 200"),
    ]


def test_a_failed_job_costs_no_other_and_the_next_run_measures_only_it(run):
    outcome, results = run("--minutes", 0, unable=(OWN, OTHER_BUILD))
    assert (outcome.exit_code, list(results)) == (1, ["sampled-360m"])
    outcome, results = run("--minutes", 0)
    assert outcome.exit_code == 0
    assert [row[6] for row in report.list_rows(results)[1:]] == ["1.25 ± 0.00", "-"]
    _, results = run("--minutes", 0, "--again", "--job", "sampled-360m")
    assert OTHER_BUILD in results["sampled-360m"].arms


def test_a_peer_that_fails_fails_the_job(run):
    outcome, results = run("--minutes", 0, unable=("fast peer", ""))
    assert (outcome.exit_code, list(results)) == (1, ["sampled-360m"])


def test_a_longer_answer_does_not_make_a_peer_look_slower():
    samples = {OWN: Sample(1.0, 1.0, 20, 40), "wordy": Sample(3.0, 1.0, 20, 60), "terse": Sample(2.5, 1.0, 20, 40)}
    arms = [Arm(name, list, lambda _, sample=sample: sample) for name, sample in samples.items()]
    assert measuring.repeat(arms, end_s=0, max_repetitions=2, log=print)[1] == "wordy"
    by_arm = {name: ArmResult([one.seconds], [one.counted_tokens], 1) for name, one in samples.items()}
    assert JobResult(by_arm, "wordy", "", 0.0, is_trial=False).speedup("wordy") == (2.0, None)


def test_an_answer_of_fixed_length_must_have_that_length(monkeypatch):
    monkeypatch.setattr("tests.benchmarks.server_memory.peak_mib", lambda server: 0.0)
    answer = SimpleNamespace(prompt_tokens=20, completion_tokens=63)
    server = SimpleNamespace(ask=lambda bodies, streams: (1.0, [answer], []), failed=UserError)
    assert time_requests(server, [{"max_tokens": 64}]).counted_tokens == 63
    with pytest.raises(UserError, match="63 tokens instead of 64"):
        time_requests(server, [{"max_tokens": 64, "ignore_eos": True}])


def test_arms_that_had_other_prompts_are_not_compared():
    sample = Sample(1.0, 1.0, prompt_tokens=20, counted_tokens=64)
    arms = [Arm(OWN, list, lambda _: sample), Arm("peer", list, lambda _: replace(sample, prompt_tokens=30))]
    with pytest.raises(UserError, match="nothing can be compared"):
        measuring.repeat(arms, end_s=0, max_repetitions=2, log=print)


def test_the_page_gets_the_table_and_keeps_its_other_text(run, tmp_path):
    page = tmp_path / "page.md"
    page.write_text(PAGE.read_text("utf-8"), "utf-8")
    outcome, _ = run("--minutes", 5, "--page", page)
    assert outcome.exit_code == 0, outcome.output
    before, after = (file.read_text("utf-8").split("dspark bench jobs -->") for file in (PAGE, page))
    assert after[::2] == before[::2]
    assert "| greedy chat | 360M | 64.0 | 32.0 | fast peer | 2.00 ± 0.00 |" in after[1]
    assert "](jobs.svg)" in after[1]
    assert "greedy chat, 360M" in (tmp_path / "jobs.svg").read_text("utf-8")


def test_the_manual_shows_the_committed_result():
    published = ROOT / "docs/images/jobs.json"
    filled = report.fill_page(PAGE, read_results(published), published.with_suffix(".svg"))
    assert PAGE.read_text("utf-8") == filled, "run `dspark bench jobs` with --page"


def test_a_job_with_few_repetitions_is_not_in_the_published_picture(run, tmp_path):
    _, results = run("--minutes", 0)
    with pytest.raises(UserError, match="no job has 5 repetitions"):
        report.fill_page(PAGE, results, tmp_path / "jobs.svg")


def test_a_trial_is_not_published(run, tmp_path):
    _, results = run("--trial")
    with pytest.raises(UserError, match="a trial's"):
        report.fill_page(PAGE, results, tmp_path / "jobs.svg")


def test_another_file_is_not_taken_for_a_result(tmp_path):
    (tmp_path / "other.json").write_text(json.dumps({"panels": []}), "utf-8")
    with pytest.raises(UserError, match="is no result"):
        read_results(tmp_path / "other.json")
