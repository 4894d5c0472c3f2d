"""`dspark bench answers`: its prompts are new, and the committed picture shows the committed figures."""

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench.peer_servers import RunningBenchServer
from dspark.bench.streamed_completions import TimedCompletion
from dspark.errors import UserError
from tests.benchmarks import answer_prompts, answers

pytestmark = pytest.mark.system

ROOT = Path(__file__).parents[2]
FIGURES = ROOT / "docs/images/answers.json"


def bench(*words):
    return CliRunner().invoke(app, ["bench", "answers", *map(str, words)], catch_exceptions=False).stdout


@pytest.mark.parametrize("timed", [False, True])
@pytest.mark.parametrize("kind", answer_prompts.KINDS)
def test_no_scope_gets_a_prompt_twice(kind, timed):
    class Counting(RunningBenchServer):
        def _answer(self, body):
            asked.append((body["cache_salt"], re.sub(r"\d", "", body["messages"][0]["content"])))
            rounds = 2 if body["cache_salt"] == kind else 4
            return TimedCompletion(0, rounds, 9, 9, 0, text="a b c d", speculation={"rounds": rounds})

    asked, options = [], answers.AnswerOptions([kind], 25, 5, 9, timed, [])
    result = answers._measure(Counting("fake"), kind, answer_prompts.prompts(kind, 30), options, print)
    assert len(set(asked)) == len(asked) == 25 + 5 * (2 + timed)
    assert (result["gain"], [seen for seen, _ in result["by_answers_seen"]]) == (2, [0, 10, 20, 25])
    assert result.get("speed_up") == ({"remembers": 2, "forgets": 1} if timed else None)


def test_word_overlap_and_repetition():
    assert answer_prompts.word_overlap(["A b c d", "x y"], ["a b z", "b c d"]) == (3 / 4 + 0) / 2
    assert answer_prompts.repeated(["a b c d e", "a b"], ["x a b c d"]) == 1 / 2


def test_bad_input_is_named(tmp_path):
    (tmp_path / "r.json").write_text("[]")
    for words, said in (
        (["--traffic", "poems"], "use shop, german, chat"),
        (["--earlier", 200], "has 150 prompts"),
        (["--saved", tmp_path / "r.json"], "is not what"),
    ):
        with pytest.raises(UserError, match=said):
            bench(*words)


def test_the_committed_picture_and_table_show_the_committed_figures(tmp_path):
    table = bench("--saved", FIGURES, "--plot", tmp_path / "new.svg")
    new, old = (file.read_text("utf-8") for file in (tmp_path / "new.svg", FIGURES.with_suffix(".svg")))
    assert re.findall(r"<!-- (.*?) -->", new) == re.findall(r"<!-- (.*?) -->", old), "redraw it with --saved and --plot"
    _, shop, chat, *_ = table.splitlines()
    for line in (shop, chat):
        kind, *cells = re.split(r"\s{2,}", line)
        assert f"| `{kind}` | {' | '.join(cells)} |" in (ROOT / "docs/reference/benchmarks.md").read_text("utf-8")


@pytest.mark.slow
def test_a_short_run(packed_pair):
    words = ["--traffic", "shop", "--earlier", 4, "--prompts", 2, "--max-tokens", 24, "--timed", "--fixed-depth"]
    pair = ["--target", packed_pair.target, "--speculative-config", packed_pair.speculative(), "--threads", 1]
    shop = json.loads(bench(*words, *pair, "--json"))["traffic"]["shop"]
    assert shop["text_differences"] == 0
    assert shop["tokens_per_step"]["remembers"] > shop["tokens_per_step"]["no drafts"] == 1
