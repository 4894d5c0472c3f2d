"""A run that starts from another drafter: which drafters it takes, and what it keeps of them."""

import json
import shutil
from copy import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

from dspark import native
from dspark.app import cli
from dspark.app.serving import cores
from dspark.drafters.blocks import drafter_config, phrases
from dspark.drafters.blocks.phrases import BREAK
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_embedding
from dspark.models.files.weight_files import PHRASES
from dspark.models.shapes import EMBED
from dspark.random_models import tiny_pair
from dspark.startup.speculative import SHIPPED, model_fingerprint
from dspark.training import phrase_fitting, run
from dspark.training.dataset import make_batch
from dspark.training.trainer import Trainer, TrainSettings, read_state
from tests.dspark.drafters.blocks.given_phrases import trusting
from tests.dspark.training.serving import served_with
from tests.dspark.training.tiny_run import options_for
from tests.support import tiny_variants

pytestmark = pytest.mark.system
needs_library = pytest.mark.skipif(native.choice().library is None, reason="phrases need the compiled library")

TAPS = (0, 1)
"""The taps of the drafter that ships in these tests. The default for its target is (2,)."""
SHIPPED_TEXT = [5, 6, 7, 8]
BLOCKS = {
    "causal windows": {"windows": (6, 6), "causal": (0, 1)},
    "open windows": {"windows": (6, 6)},
    "one window": {"windows": (0, 6), "causal": (1,)},
    "causal": {"causal": (0, 1)},
    "1+N": {"first_row": 1},
}


@pytest.fixture(autouse=True)
def without_plots(monkeypatch):
    monkeypatch.setattr(run, "write_report", lambda path, *_: path)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return tiny_variants.write_packable_target(tmp_path_factory.mktemp("target"))


@pytest.fixture
def shipped(target, tmp_path, monkeypatch):
    """A drafter with phrases that ships for the target."""
    directory = tiny_pair.write_drafter(tmp_path / "shipped", target, target_layer_ids=TAPS, reach=64)
    (directory / PHRASES).write_bytes(trusting(SHIPPED_TEXT).packed())
    monkeypatch.setitem(SHIPPED, model_fingerprint(str(target)), directory)
    for fingerprint in [key for key, value in SHIPPED.items() if value != directory]:
        monkeypatch.delitem(SHIPPED, fingerprint)
    return directory


@pytest.fixture
def options(target, tmp_path):
    """The options of one step on the user's prompts."""
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("".join(f"secret {number}\n" for number in range(30)))
    usual = options_for(target, tmp_path / "run")
    return replace(usual, prompts=prompts, taps="", tokens=200, max_answer=20, blocks=320, rows=4)


def train(options, **changes):
    options = replace(options, **changes)
    run.train(options)
    return options.output / "checkpoint"


def text_of_phrases(checkpoint):
    found = phrases.read(checkpoint, 288)
    return found and found.corpus.tolist()


@pytest.mark.parametrize("case", BLOCKS)
def test_training_computes_a_block_as_a_worker_does(case, written, tmp_path):
    config = written.drafter(**BLOCKS[case])
    assert drafter_config.from_json(config.to_json()) == config
    weights = tiny_pair.drafter_weights(config) | {EMBED: load_embedding(written.source)}
    corpus = written.read(config.target_layer_ids)
    trainer = Trainer(config, weights, tiny_pair.draft_ids(config), corpus, TrainSettings(steps=1), tmp_path)
    network = trainer.network
    conversation = max(corpus.training, key=lambda one: one.positions - one.answer_start)
    batch = make_batch([conversation], 3, config.block_size, torch.Generator().manual_seed(1))
    with torch.no_grad():
        trained = trainer.drafted(network, batch)[0]
        for logits, anchor, tokens in zip(trained, batch.anchors[0].tolist(), batch.block_tokens[0], strict=True):
            assert anchor > 6
            memory = network.new_memory(1, 256)
            slots = torch.zeros(anchor, dtype=torch.int64)
            network.write_context(memory, batch.taps[0, :anchor], slots, torch.arange(anchor))
            hidden = network.blocks(memory, slots[:1], torch.tensor([anchor]), tokens[:1], anchor)[0]
            served = network.base_logits(hidden) + network.markov_bias(tokens[:-1])
            torch.testing.assert_close(logits, served, rtol=1e-3, atol=1e-3)


def publish_as_speculators_does(directory, target):
    """Write a drafter with a sliding window, and with a tensor that only its trainer reads."""
    tiny_pair.write_drafter(directory, target)
    layers = json.loads((directory / "config.json").read_text())
    fields = {name: layers.pop(name) for name in ("block_size", "mask_token_id", "markov_rank", "draft_vocab_size")}
    fields |= {"speculators_model_type": "dspark", "architectures": ["DSparkDraftModel"]}
    fields["aux_hidden_state_layer_ids"] = [layer + 1 for layer in layers.pop("target_layer_ids")]
    fields["sample_from_anchor"] = layers.pop("sample_from_anchor")
    del layers["num_target_layers"]
    layers |= {"layer_types": ["sliding_attention"] * 2, "sliding_window": 6}
    (directory / "config.json").write_text(json.dumps(fields | {"transformer_layer_config": layers}))
    weights = load_file(directory / "model.safetensors") | {"verifier_norm.weight": torch.ones(64)}
    save_file(weights, directory / "new")
    (directory / "new").replace(directory / "model.safetensors")
    return directory


def test_a_published_drafter_with_a_window_is_tuned_resumed_and_served(options, target, tmp_path):
    published = publish_as_speculators_does(tmp_path / "published", target)
    with pytest.raises(UserError, match=r"sliding_window: export it to a name that ends in \.gguf"):
        train(options, initial=published, export=tmp_path / "exported")
    assert not options.output.exists()
    train(options, initial=published)
    checkpoint = train(options, initial=published, blocks=640, export=tmp_path / "tuned.gguf")
    assert read_state(options.output / "training")["step"] == 2
    assert drafter_config.read(checkpoint) == drafter_config.read(published)
    for drafter in (checkpoint, tmp_path / "tuned.gguf"):
        with served_with(target, drafter) as server:
            (answer,) = server.answers(list(range(40, 60)))
        assert answer.last.stats.accepted >= 5


def test_a_tuned_drafter_swaps_into_a_running_verifier(options, target, shipped, tmp_path):
    checkpoint = train(options, initial=Path("shipped"), learning_rate=1e-6)
    before, after = (load_file(folder / "model.safetensors") for folder in (shipped, checkpoint))
    assert after.keys() == before.keys()
    torch.testing.assert_close(after["fc.weight"], before["fc.weight"].bfloat16(), rtol=0.01, atol=1e-5)
    assert drafter_config.read(checkpoint).target_layer_ids == TAPS
    assert drafter_config.read(checkpoint).reach == 64
    assert text_of_phrases(checkpoint) == SHIPPED_TEXT
    assert "none of this training's" in (checkpoint / "README.md").read_text()
    with served_with(target, shipped, swaps_to=checkpoint) as server:
        (answer,) = server.answers(np.random.default_rng(0).integers(256, size=300).tolist())
    assert answer.last.stats.accepted >= 5


def test_a_folder_named_shipped_stays_what_it_was(options, target, shipped, tmp_path, monkeypatch):
    tiny_pair.write_drafter(tmp_path / "mine" / "shipped", target, target_layer_ids=(1,))
    monkeypatch.chdir(tmp_path / "mine")
    assert drafter_config.read(train(options, initial=Path("shipped"))).target_layer_ids == (1,)


def test_moving_a_drafter_to_its_own_target_keeps_its_taps_and_warns(options, target, shipped, capsys):
    checkpoint = train(options, initial_target=str(target))
    assert "give only --initial shipped" in capsys.readouterr().err
    assert drafter_config.read(checkpoint).target_layer_ids == TAPS
    assert text_of_phrases(checkpoint) == SHIPPED_TEXT


@pytest.mark.parametrize("export", ["run", "run/checkpoint", "prompts.txt/drafter.gguf"])
def test_an_export_that_cannot_succeed_is_refused_before_the_run(options, tmp_path, export):
    with pytest.raises(UserError, match="name another place"):
        train(options, export=tmp_path / export)
    assert not options.output.exists()


def test_an_export_leaves_the_files_beside_it_alone(options, tmp_path):
    (tmp_path / "drafter.gguf.partial").write_text("mine")
    train(options, export=tmp_path / "drafter.gguf")
    assert sorted(file.name for file in tmp_path.glob("drafter*")) == ["drafter.gguf", "drafter.gguf.partial"]
    assert (tmp_path / "drafter.gguf.partial").read_text() == "mine"


def test_a_new_drafter_gets_the_taps_of_the_shipped_one(options, shipped, capsys):
    checkpoint = train(options)
    assert "--initial shipped tunes it" in capsys.readouterr().err
    assert drafter_config.read(checkpoint).target_layer_ids == TAPS
    assert text_of_phrases(checkpoint) is None


def test_a_run_that_began_with_the_default_taps_resumes_with_them(options, shipped):
    train(options, taps="2")
    assert drafter_config.read(train(options, blocks=640)).target_layer_ids == (2,)


@needs_library
def test_private_phrases_are_kept_only_if_asked(options, shipped, tmp_path, monkeypatch, capsys):
    def fit(text, *_):
        return phrase_fitting.FittedPhrases(trusting(text), [0.5, 0.5], [0.6, 0.6])

    monkeypatch.setattr(phrase_fitting, "fit", fit)
    private = shutil.copytree(train(options, initial=shipped, phrases=True), tmp_path / "private")
    text = text_of_phrases(private)
    assert text[:5] == [*SHIPPED_TEXT, BREAK]
    assert len(text) > 20

    assert text_of_phrases(train(options, initial=private, phrases=True))[: len(text)] == text
    assert "may be private" not in capsys.readouterr().err
    assert text_of_phrases(train(options, initial=private)) == SHIPPED_TEXT
    assert "may be private: only --phrases keeps them" in capsys.readouterr().err
    assert text_of_phrases(train(options, initial=private, phrases=False)) is None
    (private / PHRASES).write_bytes(trusting(text[5:]).packed())
    assert text_of_phrases(train(options, initial=private)) is None


@needs_library
def test_the_command_trains_with_a_quantised_target(options, monkeypatch):
    monkeypatch.setattr(cores, "prepare", lambda *_: None)  # it would set this process's threads
    words = ["train", "--target", options.target, "--output", options.output, "--prompts", options.prompts]
    words += ["--tokens", 1000, "--blocks", 320, "--rows", 16, "--max-answer", 40, "--quantization", "int8"]
    result = CliRunner().invoke(cli.app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert "has no effect" not in result.output
    assert "--quantization int8" in (options.output / "checkpoint" / "README.md").read_text()
