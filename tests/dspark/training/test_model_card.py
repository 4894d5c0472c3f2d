"""The parts of a model card that need no training."""

import shlex
from copy import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from dspark.app import cli
from dspark.app.serving import standalone
from dspark.models.families import from_hf
from dspark.random_models.tiny_pair import hf_config
from dspark.training import model_card, run

pytestmark = pytest.mark.system


@pytest.mark.parametrize(
    "words",
    [
        "--layers 3 --taps 1,2 --seed 0 --greedy-share 0 --learning-rate 5e-5 --prompts 'my prompts.txt'",
        "--target org/name --quantization int8 --initial old/checkpoint --renew-vocab --rounds 10 --compact",
        "--initial-target embedded --taps 3,9 --tokens 5000 --blocks 800 --rows 4 --max-prompt 99",
        """--max-answer 500 --default-chat-template-kwargs '{"enable_thinking": false}'""",
    ],
)
def test_the_command_makes_the_same_run(monkeypatch, words):
    seen = []
    monkeypatch.setattr(run, "train", seen.append)
    monkeypatch.setattr(standalone, "prepare_options", lambda *_, **__: None)
    CliRunner().invoke(cli.app, ["train", "--output", "run", *shlex.split(words)], catch_exceptions=False)
    again = shlex.split(model_card.command(seen[0]).replace("\\\n", ""))
    CliRunner().invoke(cli.app, again[1:], catch_exceptions=False)
    assert seen[1] == seen[0]
    target = from_hf(hf_config())
    private = replace(seen[0], target="/home/me/big", initial=Path("~/me/old"), initial_target="../me/small")
    assert "me/" not in model_card.command(private) + model_card.origin(private, target)
    on_windows = replace(seen[0], target=r"C:\Users\me\big", initial_target=r"..\me\small")
    assert "me\\" not in model_card.command(on_windows) + model_card.origin(on_windows, target)


def test_the_curve_has_few_points_and_both_ends():
    figures = {"accept_t0": [0.5], "accept_t1": [0.25], "tokens_per_step_t0": 2, "tokens_per_step_t1": 1.5}
    log = [{"step": 0, **figures}, *({"step": 200 * n, "core_hours": n / 4, **figures} for n in range(1, 51))]
    rows = model_card.curve(log)[1].splitlines()[2:]
    assert len(rows) == model_card.CURVE_POINTS
    assert (rows[0][:8], rows[-1]) == ("|  | 0 |", "| 12.50 | 10,000 | 50.0% | 25.0% | 2.00 | 1.50 |")
    assert len(model_card.curve(log[:3])[1].splitlines()[2:]) == 3
