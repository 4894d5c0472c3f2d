"""Where a target comes from: what opens, what is refused, what its identity covers, what a checkpoint must hold."""

import json
from collections.abc import Callable
from copy import replace
from pathlib import Path

import gguf
import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from dspark.models.config import ModelConfigError
from dspark.models.engines.on_torch.loading import load_embedding, load_target, read_weights
from dspark.models.files.weight_digests import file_digest
from dspark.models.segments import Segment
from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_pair import hf_config, write_target
from dspark.targets.source import DirectorySource, GgufSource, open_target
from tests.dspark.models.gguf_files import write_gguf


def test_a_gguf_and_a_directory_of_one_model_are_the_same_network(tmp_path: Path) -> None:
    config = write_gguf(tmp_path / "Tiny-F32.gguf")
    source = open_target(str(tmp_path / "Tiny-F32.gguf"))
    assert isinstance(source, GgufSource)
    assert source.name == "tiny-f32"
    assert source.config == replace(config, rms_eps=float(np.float32(config.rms_eps)))
    directory = open_target(str(write_target(tmp_path / "dir")))
    expected = dict(read_weights(directory))
    weights = dict(read_weights(source))
    assert weights.keys() == expected.keys()
    assert all(torch.equal(weights[name], expected[name]) for name in expected)
    text = "round trip <|end|>"
    assert source.tokenizer().encode(text) == directory.tokenizer().encode(text)


def test_a_split_gguf_is_the_model_of_its_parts(tmp_path: Path) -> None:
    write_gguf(tmp_path / "Tiny.gguf")
    write_gguf(tmp_path / "Tiny.gguf", split_max_tensors=15)
    whole, (first, second, third) = open_target(str(tmp_path / "Tiny.gguf")), sorted(tmp_path.glob("*-of-00003.gguf"))
    split, identity = open_target(str(second)), open_target(str(first)).identity()
    assert (split.name, split.config, split.identity()) == ("tiny", whole.config, identity)
    assert {n: t.tolist() for n, t in read_weights(split)} == {n: t.tolist() for n, t in read_weights(whole)}
    assert split.tokenizer().encode("ab") == whole.tokenizer().encode("ab")
    third.write_bytes(second.read_bytes())
    assert open_target(str(first)).identity() != identity
    with pytest.raises(ModelConfigError, match="each tensor once"):
        _ = open_target(str(first)).config
    third.unlink()
    with pytest.raises(ModelConfigError, match=r"00003-of-00003\.gguf is missing: fetch all 3 parts"):
        _ = open_target(str(first)).config


def add_bias(writer: gguf.GGUFWriter) -> None:
    writer.add_tensor("blk.0.attn_q.bias", np.zeros(64, np.float32))


@pytest.mark.parametrize(
    ("extra", "named"),
    [
        (add_bias, r"tensor blk\.0\.attn_q\.bias"),
        (lambda writer: writer.add_float32("llama.rope.scaling.alpha", 2), r"llama\.rope\.scaling\.alpha"),
        (lambda writer: writer.add_key_length(32), r"llama\.rope\.dimension_count"),
        (lambda writer: writer.add_causal_attention(False), r"llama\.attention\.causal"),
        (lambda writer: writer.add_uint16("split.count", 2), r"split\.count"),
    ],
)
def test_a_gguf_with_more_than_a_plain_llama_is_refused(
    tmp_path: Path, extra: Callable[[gguf.GGUFWriter], None], named: str
) -> None:
    write_gguf(tmp_path / "more.gguf", extra)
    with pytest.raises(ModelConfigError, match=named):
        _ = open_target(str(tmp_path / "more.gguf")).config


def test_rotary_rows_of_another_shape_are_refused_before_they_are_reordered(tmp_path: Path) -> None:
    def one_row_less(writer: gguf.GGUFWriter) -> None:
        del writer.tensors[0]["blk.0.attn_q.weight"]
        writer.add_tensor("blk.0.attn_q.weight", np.ones((63, 64), np.float32))

    write_gguf(tmp_path / "short.gguf", one_row_less)
    with pytest.raises(ModelConfigError, match=r"q_proj\.weight has shape \(63, 64\)"):
        dict(read_weights(open_target(str(tmp_path / "short.gguf"))))


def test_a_gguf_of_another_architecture_is_refused(tmp_path: Path) -> None:
    with new_gguf(tmp_path / "phi.gguf", "phi2") as writer:
        writer.add_block_count(1)
    with pytest.raises(ModelConfigError, match=r"general\.architecture 'phi2'"):
        _ = open_target(str(tmp_path / "phi.gguf")).config


def test_a_file_that_is_no_gguf_is_refused(tmp_path: Path) -> None:
    (tmp_path / "bad.gguf").write_bytes(b"this is not a model file at all")
    with pytest.raises(ModelConfigError, match=r"bad\.gguf is no GGUF file"):
        _ = open_target(str(tmp_path / "bad.gguf")).config


@pytest.mark.parametrize("where", ["nothing-here", "missing.gguf", ""])
def test_a_target_that_is_not_there(tmp_path: Path, where: str) -> None:
    with pytest.raises(ModelConfigError, match=r"--target .*(no file or folder|neither a config.json)"):
        open_target(str(tmp_path / where))


def test_the_embedded_target_names_the_remedy_when_it_is_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ModelConfigError, match="install embedded"):
        open_target("embedded")


def test_a_directory_opens_without_reading_weights(tmp_path: Path) -> None:
    source = open_target(str(write_target(tmp_path / "My-Model")))
    assert isinstance(source, DirectorySource)
    assert source.name == "my-model"
    (tmp_path / "My-Model" / "model.safetensors").unlink()
    assert source.config.vocab_size == 288
    with pytest.raises(ModelConfigError, match="only safetensors weights are loaded"):
        next(iter(read_weights(source)))
    with pytest.raises(ModelConfigError, match=r"no \*\.safetensors"):
        source.identity()


def test_sharded_weights_are_read_together(tmp_path: Path) -> None:
    directory = write_target(tmp_path)
    whole = load_file(str(directory / "model.safetensors"))
    names = sorted(whole)
    (directory / "model.safetensors").unlink()
    for i, part in enumerate((names[::2], names[1::2]), 1):
        save_file({n: whole[n] for n in part}, str(directory / f"model-0000{i}-of-00002.safetensors"))
    source = open_target(str(directory))
    assert {n for n, _ in read_weights(source)} == set(names)
    assert torch.equal(load_embedding(source), whole["model.embed_tokens.weight"])
    assert [n for n, _ in read_weights(source, frozenset({names[0]}))] == [names[0]]


def test_a_target_without_an_embedding(tmp_path: Path) -> None:
    directory = write_target(tmp_path)
    save_file({"model.norm.weight": torch.ones(64)}, str(directory / "model.safetensors"))
    with pytest.raises(ModelConfigError, match=r"no tensor model\.embed_tokens\.weight"):
        load_embedding(open_target(str(directory)))


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"num_hidden_layers": 3}, r"has the tensor model\.layers\.3\..*config does not imply"),
        ({"num_hidden_layers": 5}, r"lacks the tensor model\.layers\.4\."),
        ({"vocab_size": 300}, r"model\.embed_tokens\.weight has shape \(288, 64\), the config implies \(300, 64\)"),
        ({"head_dim": 8}, r"q_proj\.weight has shape"),
        ({"architectures": ["Qwen3ForCausalLM"]}, "lacks the tensor .*q_norm"),
    ],
)
def test_a_config_that_does_not_fit_its_weights(tmp_path: Path, change: dict[str, object], named: str) -> None:
    directory = write_target(tmp_path)
    (directory / "config.json").write_text(json.dumps(hf_config() | change))
    with pytest.raises(ModelConfigError, match=named):
        load_target(open_target(str(directory)), device="cpu", dtype=torch.float32)


def test_a_bias_that_the_config_does_not_mention_is_refused(tmp_path: Path) -> None:
    directory = write_target(tmp_path)
    weights = load_file(str(directory / "model.safetensors"))
    weights["model.layers.0.self_attn.q_proj.bias"] = torch.zeros(64)
    save_file(weights, str(directory / "model.safetensors"))
    with pytest.raises(ModelConfigError, match=r"q_proj\.bias"):
        load_target(open_target(str(directory)), device="cpu", dtype=torch.float32)


def test_max_positions_bounds_the_rotary_table_only(tmp_path: Path) -> None:
    source = open_target(str(write_target(tmp_path)))
    short = load_target(source, device="cpu", dtype=torch.float32, max_positions=8)
    whole = load_target(source, device="cpu", dtype=torch.float32)
    tokens = list(range(8))
    logits = [m.forward(m.new_cache(1, 8), [Segment(0, 0, tokens)]).logits for m in (short, whole)]
    assert torch.equal(*logits)
    with pytest.raises(IndexError):
        short.forward(short.new_cache(1, 16), [Segment(0, 0, list(range(9)))])


def test_identity_follows_the_bytes(tmp_path: Path) -> None:
    first, same, other = (
        open_target(str(write_target(tmp_path / name, seed=seed))) for name, seed in (("a", 0), ("b", 0), ("c", 1))
    )
    assert first.identity() == same.identity()
    assert first.identity() != other.identity()


def test_file_digest_covers_size_and_both_ends(tmp_path: Path) -> None:
    file = tmp_path / "weights"
    content = bytearray(3 << 20)
    digests = set()
    for change in (None, 0, len(content) - 1):
        changed = bytes(content) if change is None else bytes(content[:change] + b"x" + content[change + 1 :])
        file.write_bytes(changed)
        digests.add(file_digest([file]))
    file.write_bytes(bytes(content) + b"\0")
    assert len(digests | {file_digest([file])}) == 4


def test_the_generation_config_adds_end_tokens(tmp_path: Path) -> None:
    """A chat model's end of turn is often named there alone."""
    write_target(tmp_path, eos_token_id=257)
    assert open_target(str(tmp_path)).config.eos_ids == (257,)
    (tmp_path / "generation_config.json").write_text('{"eos_token_id": [257, 259]}')
    source = open_target(str(tmp_path))
    assert source.config.eos_ids == (257, 259)
    assert source.tokenizer().eos_ids == (257, 259)
    (tmp_path / "generation_config.json").write_text('{"temperature": 0.6}')
    assert open_target(str(tmp_path)).config.eos_ids == (257,)
