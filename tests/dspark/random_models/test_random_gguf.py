"""`dspark bench random-model`: sizes and formats as published, weights of a sound size, and no half file."""

import errno
import math
from copy import replace
from types import SimpleNamespace

import gguf
import numpy as np
import pytest
from gguf import GGMLQuantizationType as Format

from dspark.drafters.mtp import mtp_tensors
from dspark.errors import UserError
from dspark.models.files.gguf_source import GgufFile
from dspark.models.segments import Segment
from dspark.models.shapes import check_target
from dspark.models.text.tokenizer import from_gguf
from dspark.random_models import random_gguf
from dspark.random_models.random_blocks import RandomBlocks
from dspark.random_models.tiny_vocabulary import make_vocabulary
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target

pytestmark = pytest.mark.system

REAL = random_gguf.published_sizes_of("Qwen3-30B-A3B", None)
_SIZES = {"block_count": 2, "embedding_length": 256, "expert_feed_forward_length": 256, "expert_count": 16}
SMALL = replace(REAL, vocab=50_000, metadata={**REAL.metadata, **_SIZES, "attention.head_count": 4})


def test_the_model_has_the_published_number_of_weights_and_mix_of_formats():
    assert sum(map(math.prod, REAL.shapes().values())) == pytest.approx(30.5e9, rel=0.002)
    kinds = random_gguf.choose_tensor_formats(REAL, "Q4_K_M")
    finer = [layer for layer in range(48) if kinds[f"blk.{layer}.ffn_down_exps.weight"] == Format.Q6_K]
    assert finer == [*range(6), *range(8, 42, 3), *range(42, 48)]
    assert (kinds["token_embd.weight"], kinds["output.weight"]) == (Format.Q4_K, Format.Q6_K)
    assert set(random_gguf.choose_tensor_formats(REAL, "Q8_0").values()) == {Format.F32, Format.Q8_0}


def test_qwen_3_5_has_the_published_number_of_weights_and_its_head():
    model = random_gguf.published_sizes_of("Qwen3.5-4B", None)
    target = {name: shape for name, shape in model.shapes().items() if not name.startswith("blk.32.")}
    assert sum(map(math.prod, target.values())) == pytest.approx(4.206e9, rel=0.001)
    kinds = random_gguf.choose_tensor_formats(model, "Q4_K_M")
    names = "token_embd", "blk.0.attn_qkv", "blk.4.attn_qkv", "blk.0.ssm_conv1d", "blk.32.nextn.eh_proj"
    assert [kinds[f"{name}.weight"].name for name in names] == ["Q6_K", "Q6_K", "Q4_K", "F32", "Q4_K"]
    with pytest.raises(UserError, match="needs 4"):
        random_gguf.published_sizes_of("qwen3.5-4b", 3)


@pytest.mark.parametrize(
    ("name", "billions"),
    [
        ("qwen3.5-9b", 9.2),
        ("qwen3.8-27b", 27.3),
        ("qwen3.6-35b-a3b", 35.5),
        ("qwen4-35b-a3b", 56.4),
        ("gpt-oss-20b", 20.9),
        ("gemma-4-12b", 11.9),
        ("gemma-4-26b-a4b", 25.2),
        ("gemma-4-31b", 30.7),
        ("muse-glimmer-30b", 27.9),
    ],
)
def test_the_others_have_their_published_numbers_of_weights(name, billions):
    assert round(sum(map(math.prod, random_gguf.published_sizes_of(name, None).shapes().values())) / 1e9, 1) == billions


@pytest.mark.expensive
def test_a_hollow_file_has_its_size_and_takes_no_room(tmp_path):
    random_gguf.write(
        file := tmp_path / "a.gguf", random_gguf.published_sizes_of("gemma-4-31b", 6), "Q4_K_M", print, hollow=True
    )
    assert file.stat().st_blocks * 512 < file.stat().st_size / 100
    source = open_target(str(file))
    check_target(source.config, dict(source.stored()))
    assert source.config.windows == (1024,) * 5 + (0,)


def test_a_random_qwen_3_5_gives_logits_of_a_sound_size(tmp_path):
    model = random_gguf.published_sizes_of("qwen3.5-4b", 4)
    sizes = {"embedding_length": 256, "feed_forward_length": 256, "attention.head_count": 4, "ssm.group_count": 1}
    sizes |= {"ssm.time_step_rank": 2, "ssm.inner_size": 256}
    random_gguf.write(
        tmp_path / "a.gguf", replace(model, vocab=50_000, metadata=model.metadata | sizes), "Q4_K_M", print
    )
    source = open_target(str(tmp_path / "a.gguf"))
    assert mtp_tensors.in_gguf(source.file)
    target, _ = load_for_serving(source, device="cpu", dtype="packed", max_positions=16)
    logits = target.forward(target.new_cache(1, 16), [Segment(0, 0, range(500, 516))]).logits
    assert 0.5 < logits.std() < 2
    assert np.abs(logits).max() < 8


@pytest.mark.parametrize("kind", [Format.F32, Format.Q8_0, Format.Q4_K, Format.Q6_K])
def test_rows_are_centred_have_their_sizes_and_differ(kind):
    sizes = np.repeat(np.float32([1, 0.002]), 600)
    data = np.concatenate([piece.view(np.uint8).ravel() for piece in RandomBlocks().matrix(kind, sizes, 1024)])
    weights = gguf.dequantize(data.reshape(1200, -1), kind) / sizes[:, None]
    for half in np.split(weights, 2):
        assert (half.mean(), half.std()) == pytest.approx((0, 1), abs=0.02)
    assert len({row.tobytes() for row in weights}) == 1200


def test_the_file_has_its_tensors_and_a_tokenizer_of_its_size(tmp_path):
    random_gguf.write(tmp_path / "small.gguf", SMALL, "Q4_K_M", print)
    (path,) = tmp_path.iterdir()
    file = GgufFile(path)
    assert {name: file.container.stored(name).shape for name in file.container.tensors} == SMALL.shapes()
    last = file.container.tensors["blk.1.ffn_down_exps.weight"]
    assert gguf.dequantize(last.data, last.tensor_type).std() == pytest.approx(1 / 32, rel=0.05)
    tokenizer = from_gguf(file.tokenizer())
    assert tokenizer.vocab_size == 50_000
    assert "Why? w49999" in tokenizer.decode(
        [*tokenizer.encode_chat([{"role": "user", "content": "Hi"}]), *tokenizer.encode("Why?"), 49_999]
    )


@pytest.mark.expensive
@pytest.mark.parametrize(
    ("error", "seen"), [(KeyboardInterrupt(), KeyboardInterrupt), (OSError(errno.ENOSPC, ""), UserError)]
)
def test_a_broken_run_leaves_nothing(tmp_path, monkeypatch, error, seen):
    def fail(_line):
        assert [path.suffix for path in tmp_path.iterdir()] == [".part"]
        raise error

    monkeypatch.setattr(random_gguf, "_REPORT_EVERY_BYTES", 1)
    with pytest.raises(seen):
        random_gguf.write(tmp_path / "small.gguf", SMALL, "Q8_0", fail)
    assert not any(tmp_path.iterdir())


def test_what_cannot_be_written_is_refused(tmp_path, monkeypatch):
    (tmp_path / "real.gguf").write_text("weights")
    for name, mix, message in (
        ("real.gguf", "Q8_0", "does not exist yet"),
        ("none/a.gguf", "Q8_0", "a directory that can be written"),
        ("a.gguf", "Q2_K", "use Q4_K_M or Q8_0"),
    ):
        with pytest.raises(UserError, match=message):
            random_gguf.write(tmp_path / name, SMALL, mix, print)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1e9))
    with pytest.raises(UserError, match=r"takes 18\.6 GB, .* has 1\.0 free"):
        random_gguf.write(tmp_path / "a.gguf", REAL, "Q4_K_M", print)
    for name, layers, message in (("llama", None, "name one of qwen3-30b-a3b"), ("qwen3-30b-a3b", 49, "has 48")):
        with pytest.raises(UserError, match=message):
            random_gguf.published_sizes_of(name, layers)


def test_qwen4_has_a_table_that_can_shrink_and_a_head(tmp_path):
    model = random_gguf.published_sizes_of("qwen4-35b-a3b", 5, ngram_rows=90)
    assert model.metadata["ple.head_vocab_sizes"][:3] == [97, 101, 103]
    assert model.metadata["attention.compress_ratios"] == [0, 0, 0, 4, 0, 4]
    small = replace(model, vocab=1000, metadata=model.metadata | {"expert_count": 8})
    random_gguf.write(
        file := tmp_path / "a.gguf", small, "Q4_K_M", print, hollow=True, vocabulary=make_vocabulary("gpt-2")
    )
    source = open_target(str(file))
    check_target(source.config, dict(source.stored()))
    assert source.ngram_table() is not None
    assert mtp_tensors.in_gguf(source.file)
    for name, rows, message in (("qwen3.5-4b", 9, "no n-gram table"), ("qwen4-35b-a3b", 10**8, "that many or fewer")):
        with pytest.raises(UserError, match=message):
            random_gguf.published_sizes_of(name, None, rows)
