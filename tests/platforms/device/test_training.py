"""`dspark train --device cuda`: it learns what a CPU learns, within the memory that it announces."""

import gc
import re
import shutil
from copy import replace
from pathlib import Path

import pytest
import torch

from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.families import from_hf
from dspark.models.segments import Segment
from dspark.random_models.tiny_pair import drafter_config, drafter_weights, hf_config, write_target
from dspark.targets.source import open_target
from dspark.training import first_weights, run
from dspark.training.corpus import read_progress
from dspark.training.dataset import Corpus
from dspark.training.estimate import MatmulSpeed, RemainingTrainingWork, duration
from dspark.training.shards import ShardSequence, TargetTopTokens
from dspark.training.trainer import Trainer, TrainSettings, read_state
from tests.compatibility import surface
from tests.dspark.training.conftest import no_head
from tests.dspark.training.tiny_run import options_for
from tests.lab.fake_cuda import FakeCuda

pytestmark = pytest.mark.system
ROOT = Path(__file__).parents[3]


@pytest.fixture(autouse=True)
def no_plots(monkeypatch):
    monkeypatch.setattr(run, "write_report", lambda path, log, config: path)


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    return write_target(
        tmp_path_factory.mktemp("target"), seed=2, scale=0.06, num_hidden_layers=3, eos_token_id=[257, *range(100, 124)]
    )


def on_gpu(target, output, **changes):
    return replace(
        options_for(target, output), **{"device": "cuda", "tokens": 500, "taps": "0,1", "max_prompt": 200, **changes}
    )


@pytest.mark.expensive
def test_a_run_writes_and_trains_on_the_gpu_and_moves_between_devices(gpu, target, tmp_path, capsys):
    products, held = set(), []

    def watch(call):
        if call.name == "linear" and len(call.args[1]) > 1:  # all but the confidence head
            products.add(call.args[1].dtype)
        if call.name == "backward":
            held.append(gpu.memory)

    gpu.hooks.append(watch)
    options = on_gpu(target, tmp_path / "gpu", blocks=2 * 320)
    run.train(options)
    assert re.match(r"estimate: .* GB on the GPU, ", capsys.readouterr().err)
    assert (products, len(held)) == ({torch.bfloat16}, 2)
    network = load_target(open_target(str(target)), device="cpu", dtype=torch.float32)
    for s in Corpus(options.output / "corpus", (0, 1), no_head).training[:8]:
        fed = [Segment(0, 0, s.tokens[:-1].tolist())]
        taps = network.forward(network.new_cache(1, 400), fed, tap_layers=(0, 1)).taps.float()
        assert (s.taps() - taps).norm() < 0.03 * taps.norm()
    shutil.copytree(options.output, tmp_path / "cpu")
    for device in ("cuda", "cpu"):
        run.train(replace(options, output=tmp_path / device.replace("cuda", "gpu"), device=device, blocks=4 * 320))
    there, here = (read_state(tmp_path / name / "training")["log"][-1] for name in ("gpu", "cpu"))
    assert there["step"] == 4
    for figure in ("loss", "gradient_norm", "tokens_per_step_t1"):
        assert there[figure] == pytest.approx(here[figure], rel=0.02)
    moved = on_gpu(
        target, tmp_path / "moved", initial=options.output / "checkpoint", initial_target=str(target), blocks=320
    )
    run.train(replace(moved, rounds=2))
    assert read_state(moved.output / "training")["log"][0]["tokens_per_step_t1"] == pytest.approx(
        there["tokens_per_step_t1"], rel=0.2
    )


@pytest.mark.parametrize("release", ["0.1.0", "4975fc1"])
def test_a_run_of_a_release_goes_on_on_a_gpu(gpu, release, tmp_path):
    folder = ROOT / "tests" / "compatibility" / release
    output = shutil.copytree(folder / "run", tmp_path / "run")
    before, config = read_state(output / "training"), run.StoredDrafter(output / "checkpoint").config
    shape = {
        "layers": config.layers,
        "block": config.block_size,
        "rank": config.markov_rank,
        "draft_vocab": config.draft_vocab_size,
    }
    shape |= {
        "taps": ",".join(map(str, config.target_layer_ids)),
        "tokens": read_progress(output / "corpus").answer_tokens,
    }
    more = surface.TRAINING | shape | {"blocks": 320 * (before["step"] + 1)}
    run.train(run.TrainOptions(output=output, target=str(folder / "target"), device="cuda", **more))
    after = read_state(output / "training")
    assert (after["step"], after["log"][:-1]) == (before["step"] + 1, before["log"])
    assert gpu.counts.launches


def test_writing_stays_within_its_estimate_and_leaves_the_gpu_to_the_training(gpu, target, tmp_path, monkeypatch):
    monkeypatch.setattr(run, "Trainer", lambda *arguments: pytest.fail(f"{gpu.memory} bytes are held"))
    gc.disable()
    try:
        with pytest.raises(pytest.fail.Exception, match=r"^0 bytes"):
            run.train(on_gpu(target, tmp_path, tokens=100))
    finally:
        gc.enable()
    config = open_target(str(target)).config
    job = RemainingTrainingWork(
        config, drafter_config(config, target_layer_ids=(0, 1)), tokens=100, blocks=0, rows=8, length=200 + 192
    )
    assert job.gpu_writing_memory(lower_bound=True) <= gpu.peak <= job.gpu_writing_memory()


def test_a_gpu_that_is_too_small_is_named_with_a_remedy(target, tmp_path, capsys):
    with FakeCuda(capacity=500_000), pytest.raises(UserError, match=r"the run needs over .* fewer --rows"):
        run.train(on_gpu(target, tmp_path))
    assert list(tmp_path.iterdir()) == []
    with FakeCuda(capacity=4_000_000), pytest.raises(UserError, match=r"out of memory: .* resumes"):
        run.train(on_gpu(target, tmp_path, tokens=100))
    assert "warning: 0.0 GB of cuda are free" in capsys.readouterr().err
    assert read_progress(tmp_path / "corpus").answer_tokens >= 100


def longest_conversations(config, length):
    """Answers of 50 tokens at the end of the longest prompts."""
    best = TargetTopTokens(torch.zeros(50, 128, dtype=torch.int32), torch.full((50, 128), 1 / 128))

    def taps(device="cpu"):
        return torch.ones(length, config.tap_width, device=device)

    return [ShardSequence(torch.ones(length + 1, dtype=torch.int32), length - 49, 1.0, False, taps, lambda: best)] * 8


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("sizes", "drafter", "length"),
    [
        ({}, {}, 60),
        ({"num_attention_heads": 8}, {"layers": 1}, 400),
        ({"vocab_size": 4000}, {}, 60),
        (
            {"hidden_size": 128, "intermediate_size": 384, "head_dim": 32},
            {"layers": 1, "target_layer_ids": (0, 1, 2)},
            200,
        ),
    ],
)
def test_the_announced_memory_is_the_peak_or_up_to_two_fifths_more(gpu, tmp_path, sizes, drafter, length):
    source = open_target(str(write_target(tmp_path / "target", **sizes)))
    config = drafter_config(source.config, **drafter)
    job = RemainingTrainingWork(source.config, config, tokens=0, blocks=320, rows=256, length=length)
    corpus = Corpus.__new__(Corpus)
    corpus.training = longest_conversations(config, length)
    weights = drafter_weights(config) | {"embed_tokens.weight": torch.ones(config.vocab_size, config.hidden_size)}
    trainer = Trainer(
        config, weights, torch.arange(config.draft_vocab_size), corpus, TrainSettings(steps=4), tmp_path, "cuda"
    )
    trainer.state.step = 2  # the next step makes the optimiser's state, and the last has all rows
    for _ in range(2):
        gpu.reset()
        trainer._step()
    assert job.gpu_memory(lower_bound=True) <= gpu.peak <= job.gpu_memory() <= 1.4 * gpu.peak
    assert gpu.counts.blocking <= 20


@pytest.mark.parametrize(("layers", "tokens", "blocks"), [(2, 400_000, 560_000), (5, 10_000_000, 25_000_000)])
def test_the_guide_has_the_estimate_for_an_8b_model(layers, tokens, blocks):
    sizes = {"hidden_size": 4096, "intermediate_size": 12288, "num_attention_heads": 32, "num_key_value_heads": 8}
    sizes |= {"head_dim": 128, "num_hidden_layers": 36, "vocab_size": 151_936, "max_position_embeddings": 40_960}
    target = from_hf(hf_config("Qwen3ForCausalLM", **sizes))
    options = replace(options_for(ROOT, ROOT), layers=layers, block=5, rank=64)
    drafter = first_weights.drafter_config(target, run.parse_taps("", 36), options, 12288)
    left = RemainingTrainingWork(target, drafter, tokens, blocks, rows=32, length=1024 + 192).on_gpu(
        MatmulSpeed(150e12, 1e12)
    )
    cells = [str(layers), f"{tokens:,}", f"{blocks:,}", duration(left.writing_s), duration(left.training_s)]
    cells += [f"{size / 1e9:.0f} GB" for size in (left.gpu_bytes, left.memory_bytes, left.disk_bytes)]
    assert f"| {' | '.join(cells)} |" in (ROOT / "docs" / "guides" / "train-a-drafter.md").read_text("utf-8")
