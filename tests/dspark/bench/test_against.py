"""`dspark bench spec --against`: which program it runs, and an error that is as large as it says."""

import json
import os
import random
import re
import shlex
import statistics
import sys

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench import against
from dspark.bench.record import pooled_ratio
from dspark.errors import UserError

pytestmark = pytest.mark.system


def script(file, text):
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"#!/bin/sh\n{text}\n")
    file.chmod(0o755)
    return file


@pytest.mark.expensive
def test_the_other_arm_is_the_other_program_and_imports_nothing_of_ours(packed_pair, tmp_path, monkeypatch):
    """The other build is this one without drafts."""
    seen, path = tmp_path / "environment", shlex.quote(os.environ.get("PYTHONPATH", ""))
    serve = f"""PYTHONPATH="$PYTHONPATH":{path} exec {sys.executable} -m dspark.cli "$@" --speculative-config \
        '{{"method": "dspark", "num_speculative_tokens": 0}}'"""
    script(tmp_path / ".venv/bin/dspark", f'echo "[$PYTHONPATH] $PYTHONSAFEPATH" > {seen}\n{serve}')
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([*shlex.split(path), str(tmp_path / "ours")]))
    words = ["bench", "spec", "--against", str(tmp_path), "--target", str(packed_pair.target), "--json"]
    words += ["--speculative-config", packed_pair.speculative(), "--case", "t0", "--case", "people_t0.7"]
    words += ["--prompts", "2", "--max-tokens", "24", "--max-context", "256", "--threads", "1", "--fixed-depth"]
    result = json.loads(CliRunner().invoke(app, words, catch_exceptions=False).stdout)
    assert re.fullmatch(r"\[[^:]*dspark-passes-[^:]*\] 1\n", seen.read_text())
    assert (result["greedy_texts_compared"], result["text_differences"]) == (2, [])
    sampled = result["cases"]["people_t0.7"]
    assert sampled["drafted_per_step"]["this"] > sampled["drafted_per_step"]["other"] == 0
    greedy = result["cases"]["t0"]["tokens_per_step"]
    assert greedy["ratio"] == greedy["this"] > greedy["other"] == 1
    assert sampled["tok_s"]["ratio"] == pytest.approx(sampled["tok_s"]["this"] / sampled["tok_s"]["other"], abs=0.002)
    assert list(result["serial_ms"]["t0"]) == ["this", "other", "ratio"]
    assert "people_t0.7, 2 repetitions" in against.as_table(result)


def test_an_executable_an_environment_and_a_checkout_name_the_same_build(tmp_path):
    program = script(tmp_path / ".venv/bin/dspark", "")
    assert {against.other_build(path) for path in (program, tmp_path / ".venv", tmp_path)} == {program}
    program.chmod(0o644)
    for path in (program, tmp_path, tmp_path / "missing", tmp_path / ("long" * 100)):
        with pytest.raises(UserError, match=r"--against .*: no dspark there"):
            against.other_build(path)


def test_the_standard_error_is_the_spread_of_repeated_runs_whatever_the_prompts_and_the_machine_do():
    rng = random.Random(1)

    def run():
        repetitions = [(rng.randint(40, 128), rng.uniform(1, 4)) for _ in range(40)]
        sides = [[(n, n * slow * cost * rng.gauss(1, 0.1)) for n, slow in repetitions] for cost in (1, 1.25)]
        return pooled_ratio(*sides)

    ratios, errors = zip(*(run() for _ in range(300)), strict=True)
    assert statistics.mean(ratios) == pytest.approx(1.25, abs=0.01)
    assert statistics.mean(errors) == pytest.approx(statistics.stdev(ratios), rel=0.12)
    assert (pooled_ratio([(4, 1)], [(4, 2)]), pooled_ratio([(4, 1)], [(0, 2)])) == ((2, None), (None, None))
