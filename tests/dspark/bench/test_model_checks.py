"""The checks of `dspark bench report --target` pass healthy models, and fail planted faults."""

import os
import shutil
import subprocess
import sys
from copy import replace
from functools import partial

import gguf
import numpy as np
import pytest

from dspark.bench import model_checks, model_runs
from dspark.bench.isolation import CrashError, call_isolated
from dspark.bench.model_checks import DoctorVerdict, check_model, judge_drafts
from dspark.bench.model_runs import BackendMeasurement, BackendSpeed, PreparedModel
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from dspark.models.files.gguf_source import embedded_gguf
from dspark.native import step_library
from dspark.process.calls.parent import ChildTimeoutError
from dspark.targets.source import open_target

pytestmark = pytest.mark.system

SANITY = "Is the perplexity sane?"
ROPE = "Does the RoPE fit the weights?"
HEALTHY = BackendMeasurement(20.0, 1.5, [[0.9, 0.1, 0.0]], BackendSpeed(100.0, 10.0))
WITHOUT_TORCH = """
from dspark.models.engines import register
del register.ENGINES["torch"]
"""
SHORT_TEXT = """
from dspark.bench import model_runs
model_runs.SCORED_TOKENS = 64
"""
CRASH_IN_VECTOR_KERNELS = """
import os
from dspark.models.engines.packed.weights import Panels
pack = Panels._pack
Panels._pack = lambda self, *arguments: os.abort() if self.instruction_set_id else pack(self, *arguments)
"""
MISREAD_LAYOUT = """
from dspark.models.families.llama import FAMILY
object.__setattr__(FAMILY, "gguf_paired", False)
"""
MISREAD_BASE = """
from dspark.models import rotary
frequencies = rotary._frequencies
rotary._frequencies = lambda head_dim, theta: frequencies(head_dim, theta * 10)
"""


def check_with_results(monkeypatch, results, obstacles=()):
    """Return the findings if the runs that `results` names give those results or errors, and all others are healthy."""

    def pretend_to_run(call, timeout_s):
        _, backend, _, rope_change = call.args
        result = results.get(rope_change.label if rope_change else str(backend), HEALTHY)
        if isinstance(result, Exception):
            raise result
        return result

    monkeypatch.setattr(model_checks, "call_isolated", pretend_to_run)
    monkeypatch.setattr(step_library, "usable_instructions", lambda: ("plain", "avx2", "avx_vnni"))
    obstacles = {"packed": None, "torch": None, "llama.cpp": None, **dict(obstacles)}
    return check_model(PreparedModel("model", "", 50_000, True, [1], [2], obstacles), 1.0, print)[0]


@pytest.mark.parametrize(
    ("run", "result", "question", "verdict"),
    [
        ("packed (avx_vnni)", CrashError("crashed"), "Does packed (avx_vnni) agree with packed (avx2)?", "FAILED"),
        ("packed (avx2)", replace(HEALTHY, distributions=[[0.5, 0, 0.5]]), "Does packed (avx2)", "FAILED"),
        ("packed (plain)", replace(HEALTHY, perplexity=np.nan), "Does packed (plain)", "FAILED"),
        ("llama.cpp", UserError("cannot read /home/secret"), "Does llama.cpp", "FAILED"),
        ("torch", ChildTimeoutError("/home/secret"), "Does torch", "not checked"),
        ("ten times the base", replace(HEALTHY, perplexity=8.0), ROPE, "FAILED"),
        ("the other layout", CrashError("crashed"), ROPE, "not checked"),
    ],
)
def test_one_bad_run_costs_only_its_own_check(monkeypatch, run, result, question, verdict):
    findings = check_with_results(monkeypatch, {run: result})
    [not_passed] = [asked for asked, finding in findings.items() if finding.verdict is not DoctorVerdict.PASSED]
    assert not_passed.startswith(question)
    assert findings[not_passed].verdict == verdict
    assert "secret" not in findings[not_passed].reason


@pytest.mark.parametrize(
    ("smaller_base_perplexity", "larger_base_log_rank", "verdict"),
    [
        (30.0, 1.4, DoctorVerdict.FAILED),
        (18.0, 1.4, DoctorVerdict.INCONCLUSIVE),
        (30.0, 1.5, DoctorVerdict.INCONCLUSIVE),
    ],
    ids=["wrong_base", "gains_both_ways_like_granite", "only_overconfident"],
)
def test_a_small_gain_from_another_base_needs_more_evidence(
    monkeypatch, smaller_base_perplexity, larger_base_log_rank, verdict
):
    results = {
        "the other layout": replace(HEALTHY, perplexity=300.0),
        "a tenth of the base": replace(HEALTHY, perplexity=smaller_base_perplexity),
        "ten times the base": replace(HEALTHY, perplexity=17.0, mean_log_rank=larger_base_log_rank),
    }
    assert check_with_results(monkeypatch, results)[ROPE].verdict is verdict


def test_an_engine_does_not_pass_by_agreeing_with_itself(monkeypatch):
    findings = check_with_results(monkeypatch, {}, {"packed": "it refuses", "torch": "it refuses"})
    assert findings.pop(SANITY).verdict is DoctorVerdict.PASSED
    assert {finding.verdict for finding in findings.values()} == {DoctorVerdict.NOT_CHECKED}


CHILD_FUNCTIONS = """
import os, time
from dspark.errors import UserError

def act(action: str) -> float:
    if action == "crash":
        os.abort()
    if action == "hang":
        time.sleep(3600)
    if action == "refuse":
        raise UserError("refused")
    return float(action)
"""


def test_every_ending_of_a_child_reaches_its_caller(tmp_path, monkeypatch):
    (tmp_path / "child_functions.py").write_text(CHILD_FUNCTIONS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    from child_functions import act

    assert np.isnan(call_isolated(partial(act, "nan")))
    with pytest.raises(UserError, match="refused"):
        call_isolated(partial(act, "refuse"))
    with pytest.raises(CrashError, match="Abort"):
        call_isolated(partial(act, "crash"))
    with pytest.raises(ChildTimeoutError):
        call_isolated(partial(act, "hang"), timeout_s=0.01)


@pytest.mark.parametrize(
    ("text", "verified", "engine", "verdict"),
    [
        ("same", 3, "packed", DoctorVerdict.PASSED),
        ("same", 0, "packed", DoctorVerdict.NOT_CHECKED),
        ("other", 3, "packed", DoctorVerdict.FAILED),
        ("other", 3, "llama.cpp", DoctorVerdict.INCONCLUSIVE),
    ],
)
def test_drafts_pass_only_if_there_were_some_and_the_text_stayed(text, verified, engine, verdict):
    alone = TimedCompletion(0.1, 1.0, 5, 5, 0, text="same")
    drafted = replace(alone, text=text, speculation={"verified": verified})
    assert judge_drafts([alone], [drafted], engine, "packed").verdict is verdict


@pytest.mark.parametrize(
    ("before_answer", "generation_prompt"), [("bot:final:", "bot:"), ("bot:", "bot:final:")], ids=["gpt-oss", "gemma4"]
)
def test_the_text_is_scored_where_the_model_would_begin_its_answer(packed_pair, before_answer, generation_prompt):
    finished_turn = before_answer + "{{ messages[-1].content }}"
    template = "{% if add_generation_prompt %}" + generation_prompt + "{% else %}" + finished_turn + "{% endif %}"
    tokenizer = open_target(str(packed_pair.target)).tokenizer().with_template(template)
    assert tokenizer.decode(model_runs.encode_prompt(tokenizer)) == "bot:final:"


def run_report(folder, target, planted_code=""):
    """Run the command with `planted_code` in its measuring processes. Return its exit status and its failed checks."""
    (folder / "sitecustomize.py").write_text(planted_code)
    command = [sys.executable, "-m", "dspark.cli", "bench", "report", "--seconds", "1", "--target", str(target)]
    environment = {**os.environ, "PYTHONPATH": str(folder), "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(folder / "hub")}
    status = subprocess.run(command, cwd=folder, env=environment, check=False).returncode
    lines = (folder / "dspark-report.md").read_text("utf-8").splitlines()
    return status, "\n".join(line for line in lines if "**FAILED**" in line)


@pytest.mark.slow
@pytest.mark.skipif(len(step_library.usable_instructions()) < 2, reason="needs vector kernels")
def test_a_crash_of_the_chosen_kernels_still_gives_a_page(packed_pair, tmp_path):
    status, failures = run_report(tmp_path, packed_pair.target, CRASH_IN_VECTOR_KERNELS + WITHOUT_TORCH)
    assert status == 1
    assert "Does the default model run?" in failures
    assert f"packed ({step_library.usable_instructions()[-1]}): the measuring process crashed" in failures


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
class TestWithARealModel:
    def test_a_healthy_model_passes(self, tmp_path):
        assert run_report(tmp_path, "embedded") == (0, "")

    @pytest.mark.parametrize("fault", [MISREAD_LAYOUT + SHORT_TEXT, MISREAD_BASE], ids=["layout", "base"])
    def test_a_misread_rope_fails_by_itself_and_against_llama_cpp(self, tmp_path, fault):
        status, failures = run_report(tmp_path, "embedded", fault + WITHOUT_TORCH)
        assert status == 1
        assert ROPE in failures
        assert "Does llama.cpp agree" in failures

    def test_a_wrong_base_in_the_file_fails_without_llama_cpp(self, tmp_path, monkeypatch):
        monkeypatch.setenv("DSPARK_LLAMA_CPP", "0")
        file = shutil.copyfile(embedded_gguf(), tmp_path / "wrong.gguf")
        gguf.GGUFReader(file, "r+").fields["llama.rope.freq_base"].parts[-1][0] = 10_000
        status, failures = run_report(tmp_path, file, WITHOUT_TORCH)
        assert status == 1
        assert ROPE in failures
