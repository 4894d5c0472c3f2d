"""`dspark train` on a tiny target: every stage, interrupted and resumed; the checkpoint and the report it leaves."""

import base64
import csv
import json
import re
import shutil
import signal
import sys
from copy import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from dspark import native
from dspark.drafters.blocks import phrases
from dspark.drafters.blocks.on_torch.drafter import DrafterCheckpoint
from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_embedding, read_weights
from dspark.random_models.tiny_pair import drafter_config, write_target
from dspark.startup.speculative import parse, resolve
from dspark.targets.source import open_target
from dspark.training import phrase_fitting, run, run_folder
from dspark.training.corpus import CorpusProgress, CorpusWriter, read_progress
from dspark.training.dataset import Corpus
from dspark.training.report import write_report
from dspark.training.run import TrainOptions, parse_taps, train
from dspark.training.trainer import Trainer, read_state
from dspark.training.transfer import fitted_fc
from dspark.training.vocabulary import renewed_ids, renewed_weights
from tests.dspark.drafters.blocks.given_phrases import trusting
from tests.dspark.models.family_cases import CASES, random_model
from tests.dspark.training.conftest import no_head
from tests.dspark.training.tiny_run import options_for

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_target(tmp_path_factory.mktemp("target"), seed=2, scale=0.06)


@pytest.fixture(scope="module")
def finished(target: Path, tmp_path_factory: pytest.TempPathFactory) -> TrainOptions:
    options = options_for(target, tmp_path_factory.mktemp("run"))
    train(options)
    return options


def files(directory: Path) -> dict[str, bytes]:
    return {str(p.relative_to(directory)): p.read_bytes() for p in sorted(directory.rglob("*")) if p.is_file()}


def test_a_corpus_smaller_than_one_shard_is_kept(finished: TrainOptions) -> None:
    progress = read_progress(finished.output / "corpus")
    assert progress.answer_tokens >= 1500
    assert progress.shards == 1


@pytest.mark.parametrize(
    "name",
    [
        "checkpoint/model.safetensors",
        "corpus/corpus.json",
        "corpus/shard-00000.safetensors",
        "curve.csv",
        "report.html",
    ],
)
def test_the_files_of_another_project_are_not_overwritten(target: Path, tmp_path: Path, name: str) -> None:
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("{}")
    with pytest.raises(UserError, match=f"would overwrite {name}"):
        train(options_for(target, tmp_path))
    assert files(tmp_path) == {name: b"{}"}


@pytest.mark.parametrize("kept", [run_folder.MARKER_FILE, "corpus", "curve.csv"])
def test_any_sign_of_an_earlier_run_lets_it_go_on(finished: TrainOptions, tmp_path: Path, kept: str) -> None:
    for name in ("checkpoint", kept):
        (tmp_path / name).symlink_to(finished.output / name)
    run_folder.check(tmp_path)


def test_the_checkpoint_is_a_drafter_for_the_target(finished: TrainOptions) -> None:
    directory = finished.output / "checkpoint"
    checkpoint = DrafterCheckpoint(directory)
    config = checkpoint.config
    assert (config.layers, config.block_size, config.markov_rank, config.draft_vocab_size) == (1, 3, 8, 120)
    assert config.target_layer_ids == (0, 1, 2)
    assert config.reach in (256, 384)  # its conversations have a short prompt, and an answer of 192 tokens
    assert 257 in checkpoint.draft_ids  # the end of text can always be drafted
    source = open_target(finished.target)
    network = checkpoint.network(load_embedding(source))
    assert network.context_rows(torch.zeros(2, config.tap_width)).shape == (2, 64)
    speculative = parse(json.dumps({"method": "dspark", "model": str(directory)}))
    resolved = resolve(speculative, finished.target, source.config)
    assert resolved is not None
    assert resolved.depth == 3


def test_the_checkpoint_holds_the_trained_weights(finished: TrainOptions) -> None:
    from safetensors.torch import load_file

    state = load_file(str(finished.output / "training" / "state.safetensors"))
    checkpoint = DrafterCheckpoint(finished.output / "checkpoint")
    trained = [n for n in checkpoint.tensors if n != "lm_head.weight"]
    assert all(torch.equal(checkpoint.tensors[n], state[f"average.{n}"].bfloat16()) for n in trained)
    assert torch.equal(checkpoint.draft_ids, state["draft_ids"])
    head = dict(read_weights(open_target(finished.target)))["lm_head.weight"]
    assert torch.equal(checkpoint.tensors["lm_head.weight"], head[checkpoint.draft_ids].bfloat16())


def test_the_report_has_its_four_plots(finished: TrainOptions) -> None:
    page = (finished.output / "report.html").read_text("utf-8")
    images = re.findall(r'<img alt="([^"]+)" src="data:image/png;base64,([^"]+)">', page)
    titles = ["Loss", "Tokens per step", "Acceptance per position", "Confidence against acceptance"]
    assert [label.removesuffix(", held out") for label, _ in images] == titles
    assert all(base64.b64decode(data).startswith(b"\x89PNG") for _, data in images)
    assert "Qwen3DSparkModel" in page
    assert page.count("<tr>") == 3


def test_the_card_says_what_was_trained(finished: TrainOptions) -> None:
    card = (finished.output / "checkpoint" / "README.md").read_text("utf-8")
    state = read_state(finished.output / "training")
    assert state["step"] == 4
    assert "4 steps, 1,280 blocks" in card
    last = state["log"][-1]
    assert f"| T = 1 | {last['accept_t1'][0]:.1%} |" in card
    assert f"| {last['accept_t1'][-1]:.1%} | {last['tokens_per_step_t1']:.2f} |" in card
    assert str(finished.output.parent) not in card
    assert f"{read_progress(finished.output / 'corpus').answer_tokens:,} answer tokens" in card


def test_a_finished_run_repeats_only_its_output(finished, monkeypatch, capsys):
    before = files(finished.output / "corpus") | files(finished.output / "checkpoint")
    monkeypatch.setattr(Trainer, "_step", lambda self: pytest.fail("stepped"))
    monkeypatch.setattr(run, "CorpusWriter", lambda *arguments: pytest.fail("wrote a corpus"))
    capsys.readouterr()
    train(finished)
    said = "".join(capsys.readouterr())
    assert ("resuming after step" in said, "starting from" in said) == (True, False)
    assert files(finished.output / "corpus") | files(finished.output / "checkpoint") == before


def test_an_interrupted_run_ends_where_a_whole_one_does(
    finished: TrainOptions, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Interrupted once while it writes and once while it trains; status 130 both times, the same drafter at the end."""
    options = replace(finished, output=tmp_path)
    calls = {"writing": 0, "training": 0}

    def interrupt_after(limit: int, stage: str, original: Any) -> Any:
        def call(self: Any, *arguments: Any) -> Any:
            calls[stage] += 1
            if calls[stage] == limit:
                raise KeyboardInterrupt
            return original(self, *arguments)

        return call

    monkeypatch.setattr(CorpusWriter, "_step", interrupt_after(50, "writing", CorpusWriter._step))
    monkeypatch.setattr(Trainer, "_step", interrupt_after(3, "training", Trainer._step))
    for stage in ("writing", "training"):
        with pytest.raises(SystemExit) as stopped:
            train(options)
        assert stopped.value.code == 130
        assert calls[stage] >= 3
        assert not (tmp_path / "checkpoint").exists()
    train(options)
    weights = "checkpoint/model.safetensors"
    assert (tmp_path / weights).read_bytes() == (finished.output / weights).read_bytes()


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"taps": "0,3"}, "--taps .0,3.: give layers from 0 to 2"),
        ({"taps": "two"}, "--taps 'two': give zero-based layer numbers"),
        ({"layers": 5}, "--layers 5: .* target's 4"),
        ({"block": 33}, "block_size 33"),
        ({"rank": 0}, "markov_rank 0"),
        ({"target": "nothing-here"}, "--target 'nothing-here'"),
    ],
)
def test_impossible_options_are_refused_before_anything_is_written(
    target: Path, tmp_path: Path, changes: dict[str, Any], named: str
) -> None:
    with pytest.raises(UserError, match=named):
        train(replace(options_for(target, tmp_path / "run"), **changes))
    assert not (tmp_path / "run").exists()


def test_a_draft_vocabulary_is_at_most_the_targets(finished: TrainOptions, tmp_path: Path) -> None:
    (tmp_path / "corpus").mkdir()
    for name, content in files(finished.output / "corpus").items():
        (tmp_path / "corpus" / name).write_bytes(content)
    train(replace(finished, output=tmp_path, draft_vocab=8192, blocks=1))
    checkpoint = DrafterCheckpoint(tmp_path / "checkpoint")
    assert torch.equal(checkpoint.draft_ids, torch.arange(288))


@pytest.mark.parametrize(
    ("text", "layers", "taps"),
    [
        ("", 30, (2, 8, 15, 22, 28)),
        ("", 36, (2, 10, 18, 26, 34)),
        ("", 8, (2, 3, 4, 5, 6)),
        ("", 4, (2,)),
        ("", 2, (0,)),
        ("14,2,26", 30, (2, 14, 26)),
        (" 3 ,3", 30, (3,)),
    ],
)
def test_parse_taps(text: str, layers: int, taps: tuple[int, ...]) -> None:
    assert parse_taps(text, layers) == taps


@pytest.mark.parametrize("text", ["-1,2", "2,3"])
def test_training_taps_neither_the_embedding_nor_the_last_layer(text: str) -> None:
    with pytest.raises(UserError, match="give layers from 0 to 2"):
        parse_taps(text, 4)


def test_a_target_of_one_layer_has_nothing_to_tap() -> None:
    with pytest.raises(UserError, match="one layer"):
        parse_taps("", 1)


def test_the_report_needs_matplotlib(finished: TrainOptions, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    config = drafter_config(open_target(finished.target).config)
    with pytest.raises(UserError, match="dspark install plots"):
        write_report(tmp_path / "report.html", [], config)


def test_training_goes_on_from_a_checkpoint(finished: TrainOptions, tmp_path: Path) -> None:
    """Its taps, shape and vocabulary hold; the first step already starts from its weights."""
    before = DrafterCheckpoint(finished.output / "checkpoint")
    options = replace(
        finished,
        output=tmp_path / "more",
        initial=finished.output / "checkpoint",
        taps="0,1",
        block=2,
        draft_vocab=60,
        blocks=320,
        learning_rate=1e-6,
    )
    train(options)
    after = DrafterCheckpoint(options.output / "checkpoint")
    assert after.config == before.config
    assert torch.equal(after.draft_ids, before.draft_ids)
    for name, weight in before.tensors.items():
        assert torch.allclose(after.tensors[name].float(), weight.float(), atol=1e-2, rtol=1e-2), name
    assert any(not torch.equal(after.tensors[name], weight) for name, weight in before.tensors.items())
    card = (options.output / "checkpoint" / "README.md").read_text("utf-8")
    assert "an earlier checkpoint" in card


def test_a_checkpoint_for_another_target_is_refused(finished: TrainOptions, tmp_path: Path) -> None:
    other = write_target(tmp_path / "other", seed=3, num_hidden_layers=5)
    options = replace(finished, output=tmp_path / "run", target=str(other), initial=finished.output / "checkpoint")
    with pytest.raises(UserError, match="--initial"):
        train(options)
    assert not (tmp_path / "run").exists()


def test_time_left_is_said_only_once_there_is_a_rate() -> None:
    options, start = SimpleNamespace(rows=32, tokens=66_000), CorpusProgress()
    assert "left" not in run.corpus_line(CorpusProgress(answer_tokens=9, sequences=1), start, options, 10)
    assert run.corpus_line(CorpusProgress(answer_tokens=6000, sequences=40), start, options, 60).endswith("10 min left")


@pytest.mark.expensive
def test_a_drafter_moves_to_a_wider_target(finished: TrainOptions, tmp_path: Path, capsys) -> None:
    other = write_target(tmp_path / "other", seed=3, scale=0.06, num_hidden_layers=5, hidden_size=96)
    options = replace(
        finished,
        output=tmp_path / "run",
        target=str(other),
        initial=finished.output / "checkpoint",
        taps="1,3",
        initial_target=finished.target,
        blocks=320,
        learning_rate=1e-6,
        compact=True,
        export=tmp_path / "export",
    )
    train(options)
    assert capsys.readouterr().err.startswith("estimate: 1 min of writing")
    before, after = DrafterCheckpoint(options.initial), DrafterCheckpoint(options.output / "checkpoint")
    after.config.check_target(open_target(str(other)).config)
    assert after.tensors["fc.weight"].shape == (64, 2 * 96)
    assert torch.allclose(after.tensors["lm_head.weight"], before.tensors["lm_head.weight"].float(), atol=0.02)
    assert torch.allclose(after.tensors["embed_tokens.weight"], load_embedding(open_target(finished.target)), atol=0.3)
    assert DrafterCheckpoint(options.export).config.hidden_size == 96
    written = files(options.output / "checkpoint")
    assert b"fc.weight:Q8_0" in written["model.safetensors"]
    train(replace(options, export=None))
    assert capsys.readouterr().err.startswith("estimate: 0 min of writing, 0 min of training")
    assert files(options.output / "checkpoint") == written


def test_the_fit_finds_the_old_context_rows_in_other_taps(finished: TrainOptions) -> None:
    initial, corpus = (
        DrafterCheckpoint(finished.output / "checkpoint"),
        Corpus(finished.output / "corpus", (0, 1, 2), no_head),
    )
    mirrored = [replace(s, taps=lambda device="cpu", s=s: s.taps(device).flip(1)) for s in corpus.training]
    fc, taps = fitted_fc(initial, open_target(finished.target), mirrored), corpus.held_out[0].taps()
    assert torch.cosine_similarity(taps.flip(1) @ fc.T, taps @ initial.tensors["fc.weight"].float().T).min() > 0.98


def test_a_corpus_that_no_disk_holds_is_refused_at_once(finished: TrainOptions, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="fewer --tokens"):
        train(replace(finished, output=tmp_path / "a" / "run", tokens=10**15))
    assert not (tmp_path / "a").exists()


@pytest.mark.expensive
def test_rounds_leave_a_checkpoint_early_and_sigterm_loses_no_step(finished: TrainOptions, tmp_path: Path, monkeypatch):
    options, step = replace(finished, output=tmp_path, tokens=3000, rounds=2), Trainer._step

    def terminated_in_the_third(self):
        if self.state.step == 2:
            signal.raise_signal(signal.SIGTERM)
        return step(self)

    monkeypatch.setattr(Trainer, "_step", terminated_in_the_third)
    with pytest.raises(SystemExit, match="143"):
        train(options)
    assert read_state(tmp_path / "training")["step"] == 3
    assert "2 steps" in (tmp_path / "checkpoint" / "README.md").read_text()
    early = DrafterCheckpoint(tmp_path / "checkpoint")
    train(options)
    assert torch.equal(DrafterCheckpoint(tmp_path / "checkpoint").draft_ids, early.draft_ids)
    first, last = csv.DictReader((tmp_path / "curve.csv").read_text().splitlines())
    assert (first["step"], last["step"]) == ("2", "4")
    assert 1500 <= int(first["answer_tokens"]) < 3000 <= int(last["answer_tokens"])
    spent = read_progress(tmp_path / "corpus").cpu_seconds + read_state(tmp_path / "training")["cpu_seconds"]
    assert 0 < float(first["core_hours"]) < float(last["core_hours"]) == round(spent / 3600, 6)


@pytest.mark.expensive
def test_a_finished_run_goes_on_with_more_data_and_steps(finished: TrainOptions, tmp_path: Path) -> None:
    output = shutil.copytree(finished.output, tmp_path / "run")
    train(replace(finished, output=output, tokens=3000, blocks=5 * 320))
    log = read_state(output / "training")["log"]
    assert [(entry["step"], entry["answer_tokens"] >= 3000) for entry in log] == [(4, False), (5, True)]


@pytest.mark.expensive
def test_a_resumed_run_notices_other_prompts(finished: TrainOptions, tmp_path: Path, capsys) -> None:
    file = tmp_path / "prompts.txt"
    file.write_text("one\ntwo\n" + "long " * 300 + "\nthree\n")
    options = replace(finished, output=tmp_path / "run", prompts=file, tokens=1000, blocks=320, rows=4)
    train(options)
    assert "3 of 4 prompts are used; 1 longer than" in capsys.readouterr().err
    file.write_bytes(b"\xef\xbb\xbf" + file.read_bytes().replace(b"\n", b"\r\n"))
    train(options)
    assert "3 prompts of the file prompts.txt" in (options.output / "checkpoint" / "README.md").read_text()
    file.write_text("one\ntwo\nfour\n")
    for other, named in (
        (options, "the file, .* has changed"),
        (replace(options, prompts=None), "begun with --prompts"),
        (replace(finished, prompts=file), "begun with no --prompts"),
    ):
        with pytest.raises(UserError, match=named):
            train(other)


def test_a_renewed_vocabulary_keeps_trained_rows_and_derives_the_others() -> None:
    embedding, old = torch.randn(12, 3, generator=torch.Generator().manual_seed(1)), torch.arange(6)
    new = renewed_ids(old, torch.tensor([0, 5, 5, 0.5, 0, 0, 0, 9, 1.2, 3, 0, 0]), always=(11,))
    assert new.tolist() == [1, 2, 3, 7, 9, 11]
    weights = {"embed_tokens.weight": embedding, "lm_head.weight": 2 * embedding[old]}
    renewed = renewed_weights(weights | {"markov_head.markov_w2.weight": old[:, None].float()}, old, new)
    torch.testing.assert_close(renewed["lm_head.weight"], 2 * embedding[new])
    assert renewed["markov_head.markov_w2.weight"][:3, 0].tolist() == [1, 2, 3]


@pytest.mark.expensive
def test_a_run_with_a_renewed_vocabulary_resumes(finished: TrainOptions, tmp_path: Path) -> None:
    options = replace(finished, output=tmp_path, initial=finished.output / "checkpoint", renew_vocab=True, blocks=320)
    train(options)
    written = files(tmp_path / "checkpoint")
    ids = [DrafterCheckpoint(directory).draft_ids for directory in (tmp_path / "checkpoint", options.initial)]
    assert not torch.equal(*ids)
    assert [entry["step"] for entry in read_state(tmp_path / "training")["log"]] == [0, 1]
    train(options)
    assert files(tmp_path / "checkpoint") == written


@pytest.mark.expensive
@pytest.mark.skipif(native.choice().library is None, reason="phrases need the compiled library")
def test_answers_to_the_users_prompts_go_into_the_checkpoint_only_if_asked(target, tmp_path, monkeypatch, capsys):
    fit = phrase_fitting.fit
    monkeypatch.setattr(phrase_fitting, "fit", lambda text, held_out, *rest: fit(text, held_out * 20, *rest))
    monkeypatch.setattr(phrase_fitting, "STEPS", 2)
    monkeypatch.setattr(phrase_fitting.FittedPhrases, "gains", True)
    (tmp_path / "prompts.txt").write_text("".join(f"secret {number}\n" for number in range(60)))
    options = replace(options_for(target, tmp_path / "run"), prompts=tmp_path / "prompts.txt", blocks=320)
    checkpoint, vocab = options.output / "checkpoint", open_target(str(target)).config.vocab_size
    train(replace(options, phrases=True))
    training = Corpus(options.output / "corpus", (0,), no_head).training
    assert phrases.read(checkpoint, vocab).corpus.tolist() == phrase_fitting.corpus_text(training).tolist()
    assert re.search("## Phrases.* --phrases", (checkpoint / "README.md").read_text(), re.DOTALL)
    train(options)
    assert phrases.read(checkpoint, vocab) is None
    assert "hrases" not in (checkpoint / "README.md").read_text()
    assert "no phrases: --phrases raises acceptance" in capsys.readouterr().err


@pytest.mark.expensive
@pytest.mark.skipif(native.choice().library is None, reason="phrases need the compiled library")
@pytest.mark.parametrize(("asked", "after", "kept"), [(None, 0.6, True), (None, 0.4, False), (False, 0.6, False)])
def test_phrases_of_the_targets_own_prompts_are_kept_if_they_gain(finished, tmp_path, monkeypatch, asked, after, kept):
    fitted = phrase_fitting.FittedPhrases(trusting([5, 6]), [0.5, 0.5], [after, after])
    monkeypatch.setattr(phrase_fitting, "fit", lambda *_: fitted)
    train(replace(finished, output=shutil.copytree(finished.output, tmp_path / "run"), phrases=asked))
    assert (phrases.read(tmp_path / "run" / "checkpoint", 10) is not None) == kept


def of_family(name: str, folder: Path) -> str:
    write_target(folder)  # for its tokenizer
    random_model(CASES[name]).save_pretrained(folder)
    return str(folder)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["granite-experts", "gemma4-small"])
def test_a_drafter_moves_to_another_family(finished: TrainOptions, tmp_path: Path, name: str) -> None:
    options = replace(finished, output=tmp_path / "run", target=of_family(name, tmp_path / "target"), tokens=300)
    train(replace(options, initial=finished.output / "checkpoint", initial_target=finished.target, blocks=64))
    DrafterCheckpoint(options.output / "checkpoint").config.check_target(open_target(options.target).config)
