"""`dspark bench plot`: saved results as one picture."""

import json
import re
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench.record import Repetition
from dspark.errors import UserError
from tests.benchmarks import peers_plot
from tests.benchmarks.peers_report import result_of
from tests.benchmarks.server_memory import MemoryRecord

pytestmark = pytest.mark.system


def saved(file, model, rates, encoding="utf-8"):
    def repetitions(*rates):
        return [Repetition(rate, 1) for rate in rates]

    peer = "llama-server with Tiny-Q4_0.gguf"
    cases = {case: {"dspark": repetitions(*rates), peer: repetitions(10, 20, 30)} for case in ("16_t0", "prefill_330")}
    facts = {"target": f"/home/me/{model}", "cores": 2, "turns": 3, "max_tokens": 9, "peer_version": "b7"}
    facts |= {"instruction_sets": ["avx2"], "processor": "Z80", "speculative_config": "{}"}
    file.write_text(json.dumps(facts | result_of(MemoryRecord(cases, memory={"dspark": [1], peer: [1]}))), encoding)
    return str(file)


def plot(*words):
    return CliRunner().invoke(app, ["bench", *map(str, words)], catch_exceptions=False)


def test_one_result_is_not_taken_for_one_of_bench_spec(tmp_path):
    plot("plot", saved(tmp_path / "a.json", "Tiny.gguf", (20, 40, 60)), "--output", tmp_path / "a.svg")
    assert "llama" in (tmp_path / "a.svg").read_text("utf-8")


def test_several_results_become_one_picture_that_names_what_was_measured(tmp_path):
    files = [
        saved(tmp_path / "a.json", "Tiny-Q8_0.gguf", (15, 31, 45), "utf-8-sig"),
        saved(tmp_path / "b.json", "Tiny-Q4_0.gguf", (2000, 4000, 6000), "utf-16"),
    ]
    plot("plot", *files, "--output", tmp_path / "one.svg", "--figures", tmp_path / "figures.json")
    plot("plot", tmp_path / "figures.json", "--output", tmp_path / "two.svg")
    picture = (tmp_path / "one.svg").read_text("utf-8")
    assert picture == (tmp_path / "two.svg").read_text("utf-8")
    texts = re.findall(r"<!-- (.*?) -->", picture)
    assert {"Tiny-Q8_0.gguf", "Tiny-Q4_0.gguf", "16 requests,", "31.0", "4,000", "20.0", "20.0  Q4_0"} <= set(texts)
    assert [text[:-1] for text in texts if text.endswith("\N{MULTIPLICATION SIGN}")] == 2 * ["1.50"] + 2 * ["200.00"]
    assert "2 cores of Z80 (AVX2); dspark, llama.cpp b7" in picture
    assert "/home/me" not in picture


@pytest.mark.parametrize("wrong", [{"ours": [1, 2]}, {"theirs": [3, 2, 1]}, {"ratio": "2"}, {"peer": 1}, {"more": 1}])
def test_figures_that_cannot_be_drawn_are_named(tmp_path, wrong):
    peers_plot.write_figures(
        peers_plot.read(Path(saved(tmp_path / "a.json", "a.gguf", (1, 2, 3)))), tmp_path / "f.json"
    )
    figures = json.loads((tmp_path / "f.json").read_bytes())
    figures["panels"][0]["pairs"]["16_t0"] |= wrong
    (tmp_path / "f.json").write_text(json.dumps(figures))
    with pytest.raises(UserError, match=r"f\.json is not what"):
        plot("plot", tmp_path / "f.json", "--output", tmp_path / "p.png")


@pytest.mark.parametrize("content", ["", "a table", "[]", "{}", '{"target": "t", "raw": {}}', '{"panels": []}'])
def test_another_file_is_named(tmp_path, content):
    (tmp_path / "r.json").write_text(content)
    with pytest.raises(UserError, match=r"r\.json is not what `dspark bench peers --json` prints"):
        plot("plot", tmp_path / "r.json", "--output", tmp_path / "p.png")


@pytest.mark.parametrize(("name", "said"), [("p.txt", "ends in .svg or .png"), ("no/p.svg", "there is no folder")])
def test_a_picture_that_cannot_be_written_is_refused_before_anything_is_measured(tmp_path, name, said):
    with pytest.raises(UserError, match=said):
        plot("peers", "--llama-server", "none", "--plot", tmp_path / name)


def test_the_slower_peer_gets_a_bar_of_its_own(tmp_path):
    file = Path(saved(tmp_path / "a.json", "Tiny-Q4_0.gguf", (15, 31, 45)))
    result = json.loads(file.read_bytes())
    for setting, rate in (("", 7), (", repacked", 9)):
        result["raw"]["16_t0"][f"ik_llama.cpp with Tiny-Q4_0.gguf{setting}"] = {"tok_s": [rate] * 3}
    file.write_text(json.dumps(result))
    plot("plot", file, "--output", tmp_path / "one.svg", "--figures", tmp_path / "figures.json")
    plot("plot", tmp_path / "figures.json", "--output", tmp_path / "two.svg")
    texts = re.findall(r"<!-- (.*?) -->", (tmp_path / "two.svg").read_text("utf-8"))
    assert {"20.0  llama.cpp", "9.0  ik_llama.cpp"} <= set(texts)
