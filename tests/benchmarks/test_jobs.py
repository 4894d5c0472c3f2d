"""`dspark bench jobs`: the race of the peers, resuming, the tables and the pages."""

import json
import re
import shutil
from copy import replace
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench.peer_servers import ComparedCapacity
from dspark.errors import UserError
from tests.benchmarks.jobs import catalogue, measuring, pages, report, second_machine
from tests.benchmarks.jobs.results import ArmResult, JobResult, read_results
from tests.benchmarks.jobs.served import Chats
from tests.benchmarks.jobs.testbed import OTHER_BUILD, OWN, WITHOUT_DRAFTS, Arm, Model, Sample, time_requests
from tests.dspark.app.router.routers import private_network
from tests.support.processes import ROOT

PAGE = ROOT / "docs/reference/benchmarks.md"
README = ROOT / "README.md"
SECONDS = {OWN: 1.0, OTHER_BUILD: 1.25, WITHOUT_DRAFTS: 1.5, "slow peer": 5.0, "fast peer": 2.0}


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

        def measure(run):
            self.clock.now_s += SECONDS[name]
            return Sample(SECONDS[name], peak_mib=100 * SECONDS[name], prompt_tokens=20, counted_tokens=64)

        return Arm(name, warm_up, measure)


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, method="commit 1", monotonic=lambda: clock.now_s)
    monkeypatch.setattr(measuring, "time", clock)
    monkeypatch.setattr(measuring, "describe_method", lambda: clock.method)
    return clock


@pytest.fixture
def run(clock, tmp_path, monkeypatch):
    """Return a function that runs the command on the first two jobs, with fake workloads."""

    def run(*options, unable=("", "")):
        jobs = [
            replace(job, workload=FakeWorkload(clock, name)) for job, name in zip(catalogue.JOBS, unable, strict=False)
        ]
        (tmp_path / jobs[0].model.file_name).touch()
        with monkeypatch.context() as patch:
            patch.setattr(catalogue, "JOBS", jobs)
            words = ["bench", "jobs", str(tmp_path / "jobs.json"), "--models", str(tmp_path), *map(str, options)]
            return CliRunner().invoke(app, words), read_results(tmp_path / "jobs.json")

    return run


def test_a_job_has_five_repetitions_and_only_the_fastest_peer_goes_on(run):
    outcome, results = run()
    assert outcome.exit_code == 0, outcome.output
    for result in results.values():
        assert {name: len(arm.seconds) for name, arm in result.arms.items()} == dict.fromkeys(SECONDS, 5) | {
            "slow peer": 2
        }
    assert report.tabulate_peers(results)[1] == [
        *("greedy chat", "360M", "64.0", "32.0", "fast peer"),
        *("2.00 ± 0.00", "1.50 ± 0.00", "100, 200"),
    ]


def test_each_run_of_a_repetition_has_other_prompts():
    arms = [Arm(name, list, lambda run: Sample(run + 1.0, 1.0)) for name in (OWN, "peer")]
    by_arm, _ = measuring.repeat(arms, repetitions=2, runs=3, log=print)
    assert by_arm[OWN].seconds == [2.0, 5.0]


def test_a_failed_job_costs_no_other_and_the_next_run_measures_only_it(run):
    outcome, results = run(unable=(OWN, OTHER_BUILD))
    assert (outcome.exit_code, list(results)) == (1, ["sampled-360m"])
    outcome, results = run()
    assert outcome.exit_code == 0
    assert report.tabulate_other_build(results)[1:] == [["greedy-360m", "1.25 ± 0.00", "100, 125"]]
    _, results = run("--again", "--job", "sampled-360m")
    assert OTHER_BUILD in results["sampled-360m"].arms


def test_no_job_begins_after_the_minutes(run):
    outcome, results = run("--minutes", 1)
    assert (outcome.exit_code, list(results)) == (1, ["greedy-360m"])


def test_a_page_gets_the_figures_of_only_one_commit(run, clock, tmp_path):
    run()
    clock.method = "commit 2"
    _, results = run("--job", "sampled-360m")
    with pytest.raises(UserError, match="mixes commits"):
        pages.fill_page(PAGE, results, tmp_path / "jobs.svg")
    _, results = run()
    assert {result.method for result in results.values()} == {"commit 2"}


def test_a_peer_that_fails_fails_the_job(run):
    outcome, results = run(unable=("fast peer", ""))
    assert (outcome.exit_code, list(results)) == (1, ["sampled-360m"])


def test_a_longer_answer_does_not_make_a_peer_look_slower():
    samples = {OWN: Sample(1.0, 1.0, 20, 40), "wordy": Sample(3.0, 1.0, 20, 60), "terse": Sample(2.5, 1.0, 20, 40)}
    arms = [Arm(name, list, lambda _, sample=sample: sample) for name, sample in samples.items()]
    assert measuring.repeat(arms, repetitions=2, runs=1, log=print)[1] == "wordy"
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
        measuring.repeat(arms, repetitions=2, runs=1, log=print)


def test_the_pages_get_the_figures_and_keep_their_other_text(run, tmp_path):
    page, readme = (Path(shutil.copy(file, tmp_path)) for file in (PAGE, README))
    outcome, _ = run("--page", page, "--page", readme)
    assert outcome.exit_code == 0, outcome.output
    for original, filled in ((PAGE, page), (README, readme)):
        before, after = (
            re.split("<!-- .*dspark bench jobs.* -->", file.read_text("utf-8")) for file in (original, filled)
        )
        assert after[::2] == before[::2]
        assert "](jobs.svg)" in "".join(after)
        assert "Measured with commit 1." in "".join(after)
    assert "| greedy chat | 360M | 64.0 | 32.0 | fast peer | 2.00 ± 0.00 | 1.50 ± 0.00 | 100, 200 |" in page.read_text(
        "utf-8"
    )
    assert "A short chat is 2.0 times as fast" in readme.read_text("utf-8")
    assert "greedy chat, 360M" in (tmp_path / "jobs.svg").read_text("utf-8")


def test_a_page_without_parts_is_refused_before_anything_is_measured(tmp_path):
    (tmp_path / "page.md").write_text("No comments here.", "utf-8")
    words = ["bench", "jobs", tmp_path / "jobs.json", "--models", tmp_path, "--page", tmp_path / "page.md"]
    assert "must mark its parts" in str(CliRunner().invoke(app, [*map(str, words)]).exception)


@pytest.mark.parametrize("lost_mark", [0, 1, -2, -1])
def test_a_page_with_an_unpaired_mark_is_refused(tmp_path, lost_mark):
    """A part would otherwise reach to the next part's end, and swallow the text between them."""
    text = PAGE.read_text("utf-8")
    mark = list(re.finditer("<!-- .*dspark bench jobs.* -->", text))[lost_mark]
    (tmp_path / "page.md").write_text(text[: mark.start()] + text[mark.end() :], "utf-8")
    with pytest.raises(UserError, match="must mark its parts"):
        pages.check_page(tmp_path / "page.md")


def test_a_result_that_lacks_a_job_is_not_published():
    results = read_results(ROOT / "docs/images/jobs.json")
    del results["moe"]
    with pytest.raises(UserError, match="lacks moe"):
        pages.fill_page(PAGE, results, ROOT / "docs/images/jobs.svg")


@pytest.mark.parametrize(
    ("right", "wrong"),
    [('"baseline": "', '"baseline": "no '), ('"dspark": {', '"x": {'), ('"seconds": [', '"seconds": [1, ')],
)
def test_a_result_that_contradicts_itself_is_refused(tmp_path, right, wrong):
    text = (ROOT / "docs/images/jobs.json").read_text("utf-8")
    (tmp_path / "jobs.json").write_text(text.replace(right, wrong, 1), "utf-8")
    with pytest.raises(UserError, match="is no result of"):
        read_results(tmp_path / "jobs.json")


@pytest.mark.parametrize("page", [PAGE, README], ids=lambda page: page.name)
def test_the_manual_shows_the_committed_result(page):
    published = ROOT / "docs/images/jobs.json"
    filled = pages.fill_page(page, read_results(published), published.with_suffix(".svg"))
    assert page.read_text("utf-8") == filled, "run `dspark bench jobs` with --page"


def test_a_trial_is_not_published_and_replaces_no_measurement(run, tmp_path):
    _, results = run("--trial")
    with pytest.raises(UserError, match="a trial's"):
        pages.fill_page(PAGE, results, tmp_path / "jobs.svg")
    run()
    _, results = run("--trial")
    assert not any(result.is_trial for result in results.values())


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.parametrize("name", ["stage-chat", "rank-chat", "replica"])
def test_a_second_machine_is_compared_with_one(name, packed_pair, tmp_path, monkeypatch):
    (job,) = catalogue.choose_jobs([name])
    tiny = {"model": Model("tiny", packed_pair.target.name), "capacity": ComparedCapacity(2, 512)}
    monkeypatch.setattr(catalogue, "JOBS", [replace(job, workload=Chats("people_t0", 16), **tiny)])
    with private_network():
        words = ["bench", "jobs", tmp_path / "jobs.json", "--models", packed_pair.target.parent, "--trial"]
        outcome = CliRunner().invoke(app, [*map(str, words)])
    assert outcome.exit_code == 0, outcome.output
    (result,) = read_results(tmp_path / "jobs.json").values()
    assert {arm: one.counted_tokens for arm, one in result.arms.items()} == {OWN: [2], second_machine.ONE_MACHINE: [2]}


def test_another_file_is_not_taken_for_a_result(tmp_path):
    (tmp_path / "other.json").write_text(json.dumps({"panels": []}), "utf-8")
    with pytest.raises(UserError, match="is no result"):
        read_results(tmp_path / "other.json")
