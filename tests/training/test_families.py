"""A target whose layers cannot be copied gets a new drafter, whose drafts a server accepts. `-s` prints the counts."""

from dataclasses import replace

import numpy as np
import pytest

from dspark.drafters.blocks import drafter_config
from dspark.random_models.tiny_pair import write_target
from dspark.training import run
from dspark.training.dataset import Corpus
from tests.models.family_cases import CASES, random_model
from tests.training.conftest import no_head
from tests.training.serving import served_with
from tests.training.tiny_run import options_for

pytestmark = pytest.mark.system


@pytest.mark.expensive_except("qwen3.5-experts")
@pytest.mark.parametrize("name", ["qwen3.5-experts", "gpt-oss", "gemma4-small"])
def test_a_new_drafter_has_drafts_accepted(name, tmp_path, monkeypatch):
    """A random model cannot be predicted after seconds of training, so the server continues the training's texts."""
    monkeypatch.setattr(run, "write_report", lambda path, *_: path)  # its plots take as long as the training
    target = write_target(tmp_path / "target")  # for its tokenizer
    random_model(CASES[name]).save_pretrained(target)
    options = replace(options_for(target, tmp_path / "run"), taps="", rank=32, draft_vocab=1000, phrases=False)
    run.train(replace(options, tokens=600, blocks=20 * 320, greedy_share=1.0, learning_rate=5e-3, rows=4))
    checkpoint = options.output / "checkpoint"
    assert "| started from | random layers" in (checkpoint / "README.md").read_text()

    corpus = Corpus(options.output / "corpus", drafter_config.read(checkpoint).target_layer_ids, no_head)
    longest = max(corpus.training, key=lambda conversation: conversation.positions - conversation.answer_start)
    ends = np.linspace(longest.answer_start, longest.positions - 8, 12, dtype=int)
    with served_with(target, checkpoint) as server:
        answers = server.answers(*(longest.tokens[:end].tolist() for end in ends), tokens=8)
    accepted = sum(answer.last.stats.accepted for answer in answers)
    print(f"\n{name}: {accepted} drafts accepted in 96 tokens")
    assert accepted >= 8  # chance gives less than one
