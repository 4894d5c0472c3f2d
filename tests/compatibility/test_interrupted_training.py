"""A training run that release 0.8.0 left unfinished goes on today."""

import json
import shutil
import signal
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from dspark.random_models.tiny_pair import write_target
from dspark.training.corpus import read_progress
from dspark.training.dataset import Corpus
from dspark.training.trainer import read_state
from tests.compatibility.record_wire import ROOT, environment_for, unpack_release
from tests.dspark.training.conftest import no_head

pytestmark = pytest.mark.slow

RELEASE = "7b097ba0"
TOKENS = 3000
STEPS = 4
MAX_ANSWER_TOKENS = 192
OPTIONS = f"--tokens {TOKENS} --blocks {STEPS * 320} --layers 1 --taps 0,2 --draft-vocab 120 --rows 4 --threads 1"
INTERRUPTED_PROGRAM = """
import signal
import dspark
from dspark.app.serving import cores
from dspark.cli import main
from dspark.training.corpus import CorpusWriter
from dspark.training.trainer import Trainer

assert dspark.__version__ == "0.8.0"
cores.prepare = lambda *_: None  # it refuses to run once torch is imported
step = {owner}._step

def step_with_ctrl_c(self):
    if {condition}:
        signal.raise_signal(signal.SIGINT)
    return step(self)

{owner}._step = step_with_ctrl_c
main()
"""
INTERRUPTIONS = {
    "writing": {"owner": "CorpusWriter", "condition": "self.progress.answer_tokens >= 1000"},
    "training": {"owner": "Trainer", "condition": "self.state.step == 1"},
}


def write_log(path):
    """Write requests of which release 0.8.0 read only the system's and the user's texts, up to a tool message."""
    tools = [{"type": "function", "function": {"name": "clock", "parameters": {"type": "object"}}}]
    call = {"id": "1", "type": "function", "function": {"name": "clock", "arguments": "{}"}}
    records = []
    for number in range(5):
        first_turn = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": f"What is {number}?"}]
        second_turn = [{"role": "assistant", "content": "A number."}, {"role": "user", "content": "Why?"}]
        tool_turn = [
            {"role": "user", "content": f"Is it {number} o'clock?"},
            {"role": "assistant", "content": None, "tool_calls": [call]},
            {"role": "tool", "tool_call_id": "1", "content": "12:00"},
            {"role": "user", "content": "Thanks."},
        ]
        records += [
            {"model": "m", "messages": first_turn, "max_tokens": 5},
            {"model": "m", "messages": first_turn, "tools": tools},  # a repeat, for that release
            {"model": "m", "messages": first_turn + second_turn},
            {"model": "m", "messages": tool_turn, "tools": tools},
        ]
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def train(tree, words, output, program=("-m", "dspark.cli"), status=0):
    command = [sys.executable, *program, "train", *words, "--output", output]
    # The release is not compiled, and today's code must round as it does.
    environment = environment_for(tree) | {"DSPARK_NATIVE": "0", "OMP_NUM_THREADS": "1"}
    done = subprocess.run(command, cwd=tree, env=environment, capture_output=True, text=True)
    assert done.returncode == status, done.stderr


def read_texts(run):
    """Return the prompts with their answers. The release cut an answer one token later, so that token is left out."""
    corpus = Corpus(run / "corpus", (0, 2), no_head)
    answers = (*corpus.training, *corpus.held_out)
    return {tuple(answer.tokens[: answer.answer_start + MAX_ANSWER_TOKENS].tolist()) for answer in answers}


@pytest.fixture(scope="module", params=["a log", "model-written instructions"])
def released(request, tmp_path_factory):
    """The run's options, and a folder with the release's finished `run` and a copy of it after each interruption."""
    tree = unpack_release(tmp_path_factory.mktemp("release"), RELEASE)
    folder = tmp_path_factory.mktemp("runs")
    target = write_target(folder / "target", seed=2, scale=0.06, max_position_embeddings=8192)
    words = ["--target", target, *OPTIONS.split()]
    if request.param == "a log":
        words += ["--prompts", write_log(folder / "requests.jsonl")]
    for stage, interruption in INTERRUPTIONS.items():
        train(tree, words, folder / "run", ("-c", INTERRUPTED_PROGRAM.format(**interruption)), 128 + signal.SIGINT)
        shutil.copytree(folder / "run", folder / stage)
    train(tree, words, folder / "run")
    assert 0 < read_progress(folder / "writing" / "corpus").answer_tokens < TOKENS
    assert 0 < read_state(folder / "training" / "training")["step"] < STEPS
    return words, folder


def test_an_unfinished_corpus_keeps_its_answers_and_goes_on_with_the_same_prompts(released):
    words, folder = released
    before = read_texts(folder / "writing")
    train(ROOT, words, folder / "writing")
    ours = read_texts(folder / "writing")
    assert before < ours
    # After a cut answer, the next turn's prompt lacks that one token, and gets another answer.
    theirs = read_texts(folder / "run") - before
    assert len(ours & theirs) >= len(theirs) / 3 > 0
    assert read_progress(folder / "writing" / "corpus").answer_tokens >= TOKENS
    assert read_state(folder / "writing" / "training")["step"] == STEPS


def test_an_unfinished_training_ends_with_the_weights_of_the_release(released):
    words, folder = released
    train(ROOT, words, folder / "training")
    ours, theirs = (folder / name / "checkpoint" for name in ("training", "run"))
    assert (ours / "config.json").read_text() == (theirs / "config.json").read_text()
    torch.testing.assert_close(load_file(ours / "model.safetensors"), load_file(theirs / "model.safetensors"))
