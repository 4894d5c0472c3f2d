"""Perplexity of a target: the windows and passes through the cache, the formats, and texts that cannot be used."""

import math
from functools import partial
from pathlib import Path

import pytest
import torch

from dspark.errors import UserError
from dspark.models.engines.on_torch.loading import load_target
from dspark.models.segments import Segment
from dspark.native import step_library
from dspark.random_models.tiny_pair import write_target
from dspark.targets.source import open_target
from tests.benchmarks import perplexity

pytestmark = pytest.mark.system

IDS = [(11 * i) % 251 for i in range(101)]


def surprisals(predictions):
    return [-log_p[token] for log_p, token in predictions]


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_target(tmp_path_factory.mktemp("target"), scale=0.12, head_dim=32)


@pytest.mark.parametrize("count", [100, 101, 81, 2])
def test_every_token_but_a_windows_first_is_judged_by_what_precedes_it(target: Path, count: int) -> None:
    model = load_target(open_target(str(target)), device="cpu", dtype=torch.float32)
    wanted = []
    for first in range(0, count, 40):
        window = IDS[first : min(first + 40, count)]
        rows = model.forward(model.new_cache(1, 64), [Segment(0, 0, window)]).logits.log_softmax(-1)
        wanted += [-float(rows[i, token]) for i, token in enumerate(window[1:])]
    found = surprisals(perplexity.predictions(model, IDS[:count], window=40, rows=16))
    assert found == pytest.approx(wanted, abs=1e-4)


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
def test_fewer_bits_cost_more(target: Path, tmp_path: Path) -> None:
    text = tmp_path / "text"
    text.write_text("Any text will do for a target that has learned none. " * 8, "utf-8")
    exact = perplexity.run(str(target), device="cpu", dtype="fp32", quantization="none", text=text)
    assert (exact.dtype, exact.tokens, exact.text) == ("fp32", 423, "text")
    off = {}
    for how in ("none", "int8", "int4"):
        result = perplexity.run(str(target), device="cpu", dtype="packed16", quantization=how, text=text)
        assert (result.dtype, result.quantization, result.tokens) == ("packed16", how, exact.tokens)
        off[how] = abs(math.log(result.perplexity / exact.perplexity))
    assert off["none"] < off["int8"] < off["int4"]


def test_the_divergence_is_that_from_the_reference(target: Path, tmp_path: Path) -> None:
    text, other = tmp_path / "text", write_target(tmp_path / "other", scale=0.2, head_dim=32)
    text.write_text("Any text will do.", "utf-8")
    ids = open_target(str(target)).tokenizer().encode(text.read_text("utf-8"))
    models = [load_target(open_target(str(path)), device="cpu", dtype=torch.float32) for path in (target, other)]
    rows = [m.forward(m.new_cache(1, 64), [Segment(0, 0, ids[:-1])]).logits.log_softmax(-1) for m in models]
    wanted = float(torch.nn.functional.kl_div(*rows, log_target=True, reduction="batchmean"))
    run = partial(perplexity.run, str(target), device="cpu", dtype="fp32", quantization="none", text=text)
    result = run(reference=str(other))
    assert result.divergence == pytest.approx(wanted, rel=1e-3)
    assert f"KL divergence {result.divergence:.5f}" in perplexity.as_table(result)
    with pytest.raises(UserError, match="--reference embedded has other sizes"):
        run(reference="embedded")


def test_texts_that_cannot_be_used_are_named(target: Path, tmp_path: Path) -> None:
    short, latin = tmp_path / "short", tmp_path / "latin"
    short.write_text("a", "utf-8")
    latin.write_bytes(b"caf\xe9")
    for path, words in ((short, "fewer than two"), (latin, "no UTF-8"), (tmp_path / "none", "No such file")):
        with pytest.raises(UserError, match=f"--text {path}.*{words}"):
            perplexity.run(str(target), device="cpu", dtype="fp32", quantization="none", text=path)


def test_like_the_peer_only_second_halves_of_whole_windows_count(target: Path) -> None:
    model = load_target(open_target(str(target)), device="cpu", dtype=torch.float32)
    every = surprisals(perplexity.predictions(model, IDS, window=40))
    assert surprisals(perplexity.second_halves(model, IDS, 40)) == every[20:39] + every[59:78]
