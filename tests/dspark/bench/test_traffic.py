"""`dspark bench spec --requests`: several ways to draft on a file's held-out requests, and the winner's command."""

import json
import shlex
from copy import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.bench import traffic, traffic_report
from dspark.bench.traffic_report import PRIVACY, TARGET_ALONE, TODAY
from dspark.errors import UserError
from dspark.startup.settings.common import DEFAULT_TARGET
from dspark.training.request_file import read_request_file

pytestmark = pytest.mark.system


def write_log(folder, count):
    """Write greedy requests to the three APIs, after a broken line."""
    lines = ['{"model": "cut short']
    for number in range(count):
        messages = [{"role": "user", "content": f"Say {number}."}]
        bodies = [
            {"messages": messages},
            {"input": messages},
            {"system": "Hi.", "messages": messages, "max_tokens": 99},
        ]
        lines.append(json.dumps({"model": "gpt", "stream": True, "temperature": 0, **bodies[number % 3]}))
    (folder / "log.jsonl").write_text("\n".join(lines))
    return folder / "log.jsonl"


def bench(*words):
    return CliRunner().invoke(app, ["bench", "spec", *map(str, words)], catch_exceptions=False)


def test_each_choice_is_measured_on_held_out_requests_and_has_its_command(packed_pair, tmp_path, monkeypatch):
    log = write_log(tmp_path, 30)
    sent = []
    send = traffic._Comparison._send

    def record(self, arm, request, max_tokens):
        sent.append((arm.server, arm.name, request))
        return send(self, arm, request, max_tokens)

    monkeypatch.setattr(traffic._Comparison, "_send", record)
    sizes = ["--prompts", 2, "--max-tokens", 24, "--max-context", 256, "--threads", 1, "--fixed-depth"]
    patient = ["--serve-args", "--draft-deadline-ms 600000"]
    ran = bench(
        "--target", packed_pair.target, "--requests", log, "--drafter", packed_pair.drafter, *sizes, *patient, "--json"
    )
    assert "2 of 31 requests are measured; 1 unreadable" in ran.stderr
    assert "line 1: no valid JSON" in ran.stderr
    result = json.loads(ran.stdout)
    choices = result["choices"]
    drafter = str(packed_pair.drafter)
    assert list(choices) == [TARGET_ALONE, TODAY, f"{TODAY}, remembering", drafter, f"{drafter}, remembering"]
    assert [figures["remembered"] for figures in choices.values()] == [0, 0, 12, 0, 12]
    assert result["refused"] == []
    assert choices[drafter]["answers"] == 2
    assert choices[drafter]["tokens_per_step"] > 1
    assert choices[result["winner"]]["speedup"] == max(figures["speedup"] for figures in choices.values())
    assert shlex.split(choices[f"{drafter}, remembering"]["command"]) == [
        *("dspark", "serve", str(packed_pair.target), "--threads", "1", "--fixed-depth"),
        *("--draft-deadline-ms", "600000", "--max-context", "256"),
        *("--speculative-config", json.dumps({"model": drafter}), "--remember-answers"),
    ]
    assert traffic_report.as_table(result).endswith(choices[result["winner"]]["command"])
    # No server has seen a held-out request in the scope in which it is measured.
    held_out = read_request_file(log, "--requests").held_out
    measured = [one for one in sent if one[2] in held_out]
    assert len(measured) == len(set(measured)) == 4 * 2 * 2
    assert len({request.path for _, _, request in sent}) == 3


def test_a_request_that_the_server_refuses_is_named_and_left_out(packed_pair, tmp_path, monkeypatch):
    log = write_log(tmp_path, 30)
    file = read_request_file(log, "--requests")
    too_long = replace(file.held_out[0], path="/v1/responses", body_json=json.dumps({"input": "x" * 300}).encode())
    monkeypatch.setattr(traffic, "read_request_file", lambda *_: replace(file, held_out=[too_long, *file.held_out]))
    monkeypatch.setattr(traffic, "_list_choices", lambda options: [traffic._Choice(TODAY, "{}", remembers=False)])
    sizes = ["--prompts", 2, "--max-tokens", 8, "--max-context", 256, "--threads", 1]
    table = bench("--target", packed_pair.target, "--requests", log, *sizes).stdout
    assert table.startswith("1 held-out requests")
    assert table.count(f"refuses it: line {too_long.line}: This model's maximum context length is 256") == 1


def test_a_wrong_file_or_drafter_is_refused_before_a_server_starts(packed_pair, tmp_path, monkeypatch):
    monkeypatch.setattr(traffic, "DsparkServer", lambda *_: pytest.fail("a server was started"))
    options = traffic.TrafficOptions(str(packed_pair.target), write_log(tmp_path, 1), "{}", (), 2, 8, 0, ())
    with pytest.raises(UserError, match=r"at least two different requests.*\nline 1: no valid JSON"):
        traffic.run(options, print)
    with pytest.raises(UserError, match="No such file"):
        traffic.run(replace(options, file=Path(tmp_path, "none.jsonl")), print)
    with pytest.raises(UserError, match="nowhere"):
        traffic.run(replace(options, file=write_log(tmp_path, 5), drafters=[str(tmp_path / "nowhere")]), print)
    for arguments in (["--remember-answers"], ["--answers-folder=mine"]):
        with pytest.raises(UserError, match="measured with and without it"):
            traffic.run(replace(options, arguments=arguments), print)


def test_a_server_that_falls_back_to_another_model_is_not_measured(tmp_path, monkeypatch):
    monkeypatch.setattr(traffic.BenchRunner, "start", lambda self, server: None)
    monkeypatch.setattr(traffic, "call", lambda url, path: {"model_alias": "smollm2-135m-instruct"})
    with pytest.raises(UserError, match="runs smollm2-135m-instruct instead of"):
        traffic.run(traffic.TrafficOptions(DEFAULT_TARGET, write_log(tmp_path, 5), "{}", (), 2, 8, 0, ()), print)


def test_an_answer_ends_at_the_servers_own_default_limit(packed_pair, tmp_path, monkeypatch):
    log = tmp_path / "log.jsonl"
    log.write_text("\n".join(json.dumps({"input": f"Say {number}.", "model": "m"}) for number in range(5)))
    limits = []
    limited_body = traffic._limited_body

    def record(*arguments):
        body = limited_body(*arguments)
        limits.append(body["max_output_tokens"])
        return body | {"ignore_eos": True}

    monkeypatch.setattr(traffic, "_limited_body", record)
    monkeypatch.setattr(traffic, "_list_choices", lambda options: [traffic._Choice(TODAY, "{}", remembers=False)])
    arguments = ["--threads", "1", "--override-generation-config", '{"max_new_tokens": 5}']
    traffic.run(traffic.TrafficOptions(str(packed_pair.target), log, "{}", (), 1, 64, 256, arguments), print)
    assert set(limits) == {5}


def test_the_default_model_keeps_the_settings_that_it_has_without_a_name(tmp_path, monkeypatch):
    def check_command(self, server):
        assert "--target" not in server.child.command
        raise UserError("checked")

    monkeypatch.setattr(traffic.BenchRunner, "start", check_command)
    options = traffic.TrafficOptions(DEFAULT_TARGET, write_log(tmp_path, 5), "{}", (), 2, 8, 0, ())
    assert options.serve_command("{}", remembers=True) == "dspark serve --remember-answers"
    with pytest.raises(UserError, match="checked"):
        traffic.run(options, print)


@pytest.mark.parametrize(
    ("words", "named"),
    [(["--drafter", "a"], "it needs --requests"), (["--requests", "a", "--case", "t0"], "of its own")],
)
def test_options_of_the_other_comparison_are_refused(words, named):
    ran = bench(*words)
    assert ran.exit_code == 2
    assert named in " ".join(ran.output.split())


def result_with(speedups):
    choices = {TARGET_ALONE: {"speedup": 1.0, "error": 0.0, "remembered": 0, "command": "serve alone"}}
    for name, speedup in speedups.items():
        remembered = 50 if "remembering" in name else 0
        choices[name] = {"speedup": speedup, "error": 0.05, "remembered": remembered, "command": f"serve {name}"}
    choices[TODAY] |= {"answers": 24, "cut": 3}
    winner = max(choices, key=lambda name: choices[name]["speedup"])
    return {
        "file": "f",
        "max_tokens": 9,
        "choices": choices,
        "winner": winner,
        "refused": [],
        "other_programs_cores": 0,
    }


def test_a_winner_that_remembers_comes_with_its_price_and_an_alternative():
    table = traffic_report.as_table(result_with({TODAY: 1.3, "mine": 1.9, "mine, remembering": 2.0}))
    assert PRIVACY in table
    assert table.splitlines()[-5:] == [
        "Too close to the fastest to tell from so few requests: mine",
        "Fastest without remembering: mine",
        "  serve mine",
        "Fastest: mine, remembering",
        "  serve mine, remembering",
    ]


def test_no_drafts_win_where_drafts_cost_time():
    table = traffic_report.as_table(result_with({TODAY: 0.8, f"{TODAY}, remembering": 0.85}))
    assert table.splitlines()[-3:] == ["", "Fastest: no drafts", "  serve alone"]
