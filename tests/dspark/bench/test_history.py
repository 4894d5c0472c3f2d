"""The cases of `dspark bench spec` whose prompts continue a long chat, and their plot."""

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench import speculation
from dspark.bench.cases import named_case
from dspark.bench.history import history, question_about
from dspark.errors import UserError
from tests.benchmarks import history_plot
from tests.benchmarks.peers import chosen_cases

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[3]


def words(messages):
    return sum(len(message["content"].split()) for message in messages)


def drawn(file, output, *more):
    CliRunner().invoke(app, ["bench", "plot", str(file), "--output", str(output), *more], catch_exceptions=False)
    return re.findall(r"<!-- (.*?) -->", output.read_text("utf-8"))


def test_a_history_has_its_length_and_continues_a_shorter_one():
    short, long = history(700, words), history(3000, words)
    assert 700 <= words(short) < 710
    assert long[: len(short) - 1] == short[:-1]
    assert history(0, words) == []
    assert len({question_about(long, number, 12) for number in range(24)}) == 12
    with pytest.raises(UserError, match="give at most"):
        history(10**6, words)


def test_what_cannot_be_measured_is_refused():
    with pytest.raises(UserError, match="about_TOKENS"):
        named_case("about_0")
    with pytest.raises(UserError, match="needs a prefix cache"):
        chosen_cases(["behind_100"])


def test_the_committed_picture_and_its_description_show_the_committed_figures(tmp_path):
    figures = ROOT / "docs/images/history.json"
    assert drawn(figures, tmp_path / "new.svg") == re.findall(
        r"<!-- (.*?) -->", figures.with_suffix(".svg").read_text()
    )
    own, whole = (dict(points)[7000] for points in json.loads(figures.read_text())["curves"].values())
    assert f"gives {own:.2f} tokens a step, or {whole:.2f} if" in (ROOT / "docs/reference/benchmarks.md").read_text()


@pytest.mark.expensive
def test_a_run_counts_bytes_and_becomes_a_picture(packed_pair, tmp_path):
    config = json.dumps({**json.loads(packed_pair.speculative()), "draft_reach": 128})
    cases = [named_case(name) for name in ("behind_1500", "about_1500", "behind_0")]
    arguments = {"arguments": ["--fixed-depth"], "local_arguments": ["--threads", "1"], "whole_text": True}
    options = speculation.BenchOptions(str(packed_pair.target), config, 2, 12, "people", cases, **arguments)
    result = speculation.run(options, lambda line: None)
    arms = result["arms"]["behind_1500"]
    assert 0 < 4 * arms["speculative"]["sent_bytes"] < arms["whole text"]["sent_bytes"]
    assert (result["greedy_texts_compared"], result["text_differences"]) == (12, [])
    (tmp_path / "run.json").write_text(json.dumps(result))
    texts = drawn(tmp_path / "run.json", tmp_path / "a.svg", "--figures", str(tmp_path / "figures.json"))
    assert texts == drawn(tmp_path / "figures.json", tmp_path / "b.svg")
    assert f"{arms['whole text']['tokens_per_step']:.2f}" in texts
    (tmp_path / "run.json").write_text(json.dumps(result | {"arms": {}}))
    with pytest.raises(UserError, match="has nothing to draw"):
        history_plot.figures_in(tmp_path / "run.json")
