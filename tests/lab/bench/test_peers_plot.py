"""`dspark bench plot`: saved results as one picture."""

import json
import re

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.errors import UserError
from dspark.lab.bench.peers_report import result_of
from dspark.lab.bench.record import Record, Turn


def saved(file, model, rates, encoding="utf-8"):
    def turns(*rates):
        return [Turn(rate, 1) for rate in rates]

    peer = "llama-server with Tiny-Q4_0.gguf"
    cases = {case: {"dspark": turns(*rates), peer: turns(10, 20, 30)} for case in ("16_t0", "prefill_330")}
    facts = {"target": f"/home/me/{model}", "cores": 2, "turns": 3, "max_tokens": 9, "peer_version": "b7"}
    facts |= {"instruction_sets": ["avx2"], "processor": "Z80"}
    file.write_text(json.dumps(facts | result_of(Record(cases, memory={"dspark": [1], peer: [1]}))), encoding)
    return str(file)


def plot(*words):
    return CliRunner().invoke(app, ["bench", *map(str, words)], catch_exceptions=False)


def test_several_results_become_one_picture_that_names_what_was_measured(tmp_path):
    files = [
        saved(tmp_path / "a.json", "Tiny-Q8_0.gguf", (15, 31, 45), "utf-8-sig"),
        saved(tmp_path / "b.json", "Tiny-Q4_0.gguf", (2000, 4000, 6000), "utf-16"),
    ]
    for name in ("one.svg", "two.svg"):
        plot("plot", *files, "--output", tmp_path / name)
    picture = (tmp_path / "one.svg").read_text("utf-8")
    assert picture == (tmp_path / "two.svg").read_text("utf-8")
    texts = re.findall(r"<!-- (.*?) -->", picture)
    assert {"Tiny-Q8_0.gguf", "Tiny-Q4_0.gguf", "16 requests,", "31.0", "4,000", "20.0", "20.0  Q4_0"} <= set(texts)
    assert [text[:-1] for text in texts if text.endswith("\N{MULTIPLICATION SIGN}")] == 2 * ["1.50"] + 2 * ["200.00"]
    assert "2 cores of Z80 (AVX2); dspark, llama.cpp b7" in picture
    assert "/home/me" not in picture


@pytest.mark.parametrize("content", ["", "a table", "[]", "{}", '{"target": "t", "raw": {}}'])
def test_another_file_is_named(tmp_path, content):
    (tmp_path / "r.json").write_text(content)
    with pytest.raises(UserError, match=r"r\.json is not what `dspark bench peers --json` prints"):
        plot("plot", tmp_path / "r.json", "--output", tmp_path / "p.png")


@pytest.mark.parametrize(("name", "said"), [("p.txt", "ends in .svg or .png"), ("no/p.svg", "there is no folder")])
def test_a_picture_that_cannot_be_written_is_refused_before_anything_is_measured(tmp_path, name, said):
    with pytest.raises(UserError, match=said):
        plot("peers", "--llama-server", "none", "--plot", tmp_path / name)
