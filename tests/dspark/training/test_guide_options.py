"""Every option that the training guide names has its effect when it is given on the command line."""

import csv
import json
import re
import shlex
from pathlib import Path

import pytest
import torch
from typer.testing import CliRunner

from dspark import native
from dspark.app import cli
from dspark.app.serving import cores
from dspark.drafters.blocks import drafter_config, phrases
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.targets.source import open_target
from dspark.training import phrase_fitting, run
from dspark.training.corpus import read_progress, stored_settings
from dspark.training.dataset import Corpus
from tests.dspark.drafters.blocks.given_phrases import trusting
from tests.dspark.drafters.on_llama_cpp.served import letters
from tests.dspark.training.conftest import no_head
from tests.dspark.training.serving import served_with
from tests.support import tiny_variants

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(native.choice().library is None, reason="phrases and int8 need the compiled library"),
]

ROOT = Path(__file__).parents[3]
NEW = (
    "train --target target --output new --tokens 1000 --blocks 640 --rounds 2 --rows 16 --layers 1 --taps 0,1 "
    "--draft-vocab 96 --max-prompt 100 --max-answer 24 --greedy-share 1 --quantization int8 --no-phrases --compact "
    """--default-chat-template-kwargs '{"greeting": "Ahoy"}' --export new.gguf"""
)
TUNED = (
    "train --target target --output tuned --tokens 1000 --blocks 320 --rows 16 --max-answer 24 --prompts prompts.txt "
    "--initial new/checkpoint --initial-target target --renew-vocab --learning-rate 1e-6 --phrases --export exported"
)
TESTED_ELSEWHERE = {
    "--device": "tests/platforms/device/test_commands.py",
    "--drafter": "tests/dspark/bench/test_traffic.py",
    "--requests": "tests/dspark/bench/test_traffic.py",
    "--speculative-config": "tests/benchmarks/test_ranks.py",
    "--no-prompt-lookup": "tests/e2e/test_serve_workers_file.py",
}
OF_LLAMA_SERVER = {"--spec-type"}


def dspark(command):
    result = CliRunner().invoke(cli.app, shlex.split(command), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def options_in(text):
    return set(re.findall(r"--[a-z][a-z-]+", text))


def fit_phrases_that_gain(text, *_):
    return phrase_fitting.FittedPhrases(trusting(text), [0.5, 0.5], [0.6, 0.6])


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """A folder with a target, and with what the commands `NEW` and `TUNED` have written."""
    folder = tmp_path_factory.mktemp("guide")
    target = tiny_variants.write_packable_target(folder / "target")
    settings = json.loads((target / "tokenizer_config.json").read_text())
    settings["chat_template"] = "{{ greeting }}" + settings["chat_template"]
    (target / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "prompts.txt").write_text("".join(f"Say {number}.\n" for number in range(30)))
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(cores, "prepare", lambda *_: None)  # it would set this process's threads
        patch.setattr(run, "write_report", lambda path, *_: path)  # its plots take as long as the training
        patch.setattr(phrase_fitting, "fit", fit_phrases_that_gain)  # so few answers would get none
        assert "has no effect" not in dspark(NEW)
        dspark(TUNED)
    return folder


def read_texts(folder, run_name):
    tokenizer = open_target(str(folder / "target")).tokenizer()
    corpus = Corpus(folder / run_name / "corpus", (0, 1), no_head)
    return [tokenizer.decode(one.tokens.tolist()) for one in corpus.training]


def test_no_option_of_the_guide_is_left_out():
    named = options_in((ROOT / "docs/guides/train-a-drafter.md").read_text("utf-8"))
    assert named - options_in(f"{NEW} {TUNED}") - OF_LLAMA_SERVER <= TESTED_ELSEWHERE.keys()
    for option, file in TESTED_ELSEWHERE.items():
        assert option in options_in((ROOT / file).read_text("utf-8"))


def test_the_options_of_the_corpus(folder):
    corpus = Corpus(folder / "new" / "corpus", (0, 1), no_head)
    assert max(len(one.tokens) - one.answer_start for one in corpus.training) == 24
    assert max(one.answer_start for one in corpus.training) <= 100
    assert read_progress(folder / "new" / "corpus").too_long > 0
    assert corpus.answer_temperatures() == [(0, 1)]
    assert stored_settings(folder / "new" / "corpus")["rows"] == 16
    assert all(text.startswith("Ahoy") for text in read_texts(folder, "new"))
    assert all(text.startswith("Say ") for text in read_texts(folder, "tuned"))


def test_each_round_writes_and_trains_its_share(folder):
    first, last = csv.DictReader((folder / "new" / "curve.csv").read_text().splitlines())
    assert (first["step"], last["step"]) == ("1", "2")
    assert 500 <= int(first["answer_tokens"]) < 1000 <= int(last["answer_tokens"])


def test_the_options_of_the_checkpoint(folder):
    checkpoint = folder / "new" / "checkpoint"
    config = drafter_config.read(checkpoint)
    assert (config.layers, config.target_layer_ids, config.draft_vocab_size) == (1, (0, 1), 96)
    assert b"fc.weight:Q8_0" in (checkpoint / "model.safetensors").read_bytes()
    assert "--quantization int8" in (checkpoint / "README.md").read_text()
    assert phrases.read(checkpoint, config.vocab_size) is None


def test_the_options_of_tuning(folder):
    old, new = (DrafterCheckpoint(folder / name / "checkpoint") for name in ("new", "tuned"))
    assert "fitted to the new taps" in (new.directory / "README.md").read_text()
    name = "layers.0.mlp.up_proj.weight"
    torch.testing.assert_close(new.tensors[name], old.tensors[name].bfloat16(), rtol=0.01, atol=1e-5)
    assert len(new.draft_ids) == len(old.draft_ids)
    assert not torch.equal(new.draft_ids, old.draft_ids)
    assert phrases.read(new.directory, new.config.vocab_size) is not None


def test_the_export_command_writes_what_the_option_does(folder, monkeypatch):
    monkeypatch.chdir(folder)
    assert "again.gguf" in dspark("export new/checkpoint again.gguf --target target")
    assert Path("again.gguf").read_bytes() == Path("new.gguf").read_bytes()
    dspark("export tuned/checkpoint again --target target")
    assert Path("again/model.safetensors").read_bytes() == Path("exported/model.safetensors").read_bytes()


def test_the_gguf_of_a_compact_checkpoint_drafts(folder):
    with served_with(folder / "target", folder / "new.gguf") as server:
        (answer,) = server.answers(letters(1, 20))
    assert answer.rounds
