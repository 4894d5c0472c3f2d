"""Targets as workers and the vLLM plugin read them: of any family, and without most of their weights."""

import json

import pytest
import torch
from gguf import TokenType
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.drafters.blocks.stored_drafter import target_embedding, target_head
from dspark.models.config import ModelConfigError, TargetSizes
from dspark.models.files.weight_digests import END_BYTES
from dspark.models.files.weight_files import INDEX
from dspark.random_models.gguf_writer import byte_vocabulary, new_gguf
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark_workers.server import build
from tests.support.settings import worker_settings

SIZES = {"hidden_size": 64, "vocab_size": 288, "num_hidden_layers": 4}
EMBEDDING, HEAD = torch.ones(288, 64), torch.full((288, 64), 2.0)


def foreign(directory, config=SIZES, embedding="model.embed_tokens", head="lm_head"):
    """A model in two shards that no family of ours reads, with a tokenizer that we cannot read either."""
    shards = {
        "1.safetensors": {f"{embedding}.weight": EMBEDDING, **({f"{head}.weight": HEAD} if head else {})},
        "2.safetensors": {"audio.embed_tokens.weight": torch.arange(700_000, dtype=torch.int32)},
    }
    directory.mkdir()
    for name, tensors in shards.items():
        save_file(tensors, directory / name)
    (directory / INDEX).write_text(json.dumps({"weight_map": {t: name for name in shards for t in shards[name]}}))
    (directory / "config.json").write_text(json.dumps({"architectures": ["Unheard"], **config}), "utf-8-sig")
    (directory / "tiktoken.model").write_text("IQ== 0\n")
    return directory


def hello(target, drafter, **settings):
    return build(worker_settings("tcp://127.0.0.1:1", str(target), drafter, **settings)).parameters.compatibility


@pytest.mark.parametrize("whole", [False, True])
def test_a_known_family_has_the_identities_that_our_engine_gives_it(tiny_pair, whole):
    outline, source = open_outline(str(tiny_pair.target), whole), open_target(str(tiny_pair.target), whole)
    assert (outline.name, outline.identity()) == (source.name, source.identity())
    assert tokenizer_hash(outline.tokenizer()) == tokenizer_hash(source.tokenizer())


@pytest.mark.parametrize(
    ("config", "embedding", "head"),
    [
        ({"hidden_size": 8, "text_config": SIZES}, "model.language_model.embed_tokens", "lm_head"),
        ({"llm_config": SIZES}, "language_model.model.embed_tokens", "language_model.lm_head"),
        ({"n_embd": 64, "n_layer": 4, "vocab_size": 288}, "transformer.wte", None),
        ({"dim": 64, "n_layers": 4, "vocab_size": 288}, "tok_embeddings", "output"),
        (SIZES, "gpt_neox.embed_in", "embed_out"),
    ],
)
def test_sizes_embedding_and_head_are_found_under_other_names(tmp_path, config, embedding, head):
    outline = open_outline(str(foreign(tmp_path / "model", config, embedding, head)))
    assert outline.config == TargetSizes(64, 288, 4, False)
    assert target_embedding(outline).data.tobytes() == EMBEDDING.numpy().tobytes()
    assert target_head(outline).data.tobytes() == (HEAD if head else EMBEDDING).numpy().tobytes()


def test_a_worker_says_the_same_hello_with_the_outline_as_with_the_model(tiny_pair, tmp_path):
    model, small = foreign(tmp_path / "model"), tmp_path / "small"
    assert CliRunner().invoke(app, ["outline", str(model), str(small)]).output == f"{small}: 0.1 MB\n"
    assert hello(small, tiny_pair.drafter) == hello(model, tiny_pair.drafter)
    assert load_file(small / "model.safetensors")["lm_head.weight"].equal(HEAD)
    (model / "tiktoken.model").write_text("Ig== 0\n")
    assert hello(small, tiny_pair.drafter).tokenizer_hash != hello(model, tiny_pair.drafter).tokenizer_hash
    with pytest.raises(ModelConfigError, match="dspark outline --digest-whole-files"):
        hello(small, tiny_pair.drafter, digest_whole_files=True)
    assert "exists already" in str(CliRunner().invoke(app, ["outline", str(small), str(model)]).exception)
    (model / "2.safetensors").unlink()
    with pytest.raises(ModelConfigError, match=r"2\.safetensors is missing: .*dspark outline"):
        hello(model, tiny_pair.drafter)


def test_a_cached_model_without_an_index_has_its_identity_offline(hub, tmp_path):
    model = foreign(tmp_path / "model")
    (model / INDEX).unlink()
    hub.files = {file.name: file.read_bytes() for file in model.iterdir()}
    open_outline("some/model", digest_whole_files=True).identity()
    hub.status = (403, "")
    assert open_outline("some/model").identity() == open_outline(str(model)).identity()


def test_from_a_mirror_without_ranges_a_worker_takes_whole_files(hub, tiny_pair):
    hub.files, hub.has_ranges = {file.name: file.read_bytes() for file in tiny_pair.target.iterdir()}, False
    assert hello("some/model", tiny_pair.drafter) == hello(tiny_pair.target, tiny_pair.drafter)
    assert "model.safetensors" in hub.downloads


@pytest.mark.parametrize("layout", ["shards", "one file", "gguf"])
def test_of_a_model_on_the_hub_a_worker_downloads_only_what_it_reads(hub, tiny_pair, tmp_path, layout):
    model, layers = foreign(tmp_path / "model"), torch.arange(4_000_000, dtype=torch.int32)
    save_file({"audio.embed_tokens.weight": layers}, model / "2.safetensors")
    (model / "vocab.json").write_text("{}")
    if layout == "one file":
        save_file(load_file(model / "1.safetensors") | {"layers": layers}, model / "model.safetensors")
        for name in ("1.safetensors", "2.safetensors", INDEX):
            (model / name).unlink()
    elif layout == "gguf":
        vocabulary = byte_vocabulary(
            {TokenType.CONTROL: [f"<{n}>" for n in range(31)], TokenType.NORMAL: ["<0"]}, ["< 0"], "gpt-2", None, 256
        )
        sizes = {"embedding_length": 64, "block_count": 4}
        with new_gguf(model := tmp_path / "m-Q8_0.gguf", "unheard", sizes, vocabulary) as writer:
            tensors = {"blk.0.a": layers, "token_embd.weight": EMBEDDING, "output.weight": HEAD, "blk.1.a": layers}
            for name, tensor in tensors.items():
                writer.add_tensor(name, tensor.numpy())
    hub.files = {file.name: file.read_bytes() for file in (model.iterdir() if model.is_dir() else [model])}
    first = hello("some/model", tiny_pair.drafter)
    assert sum(hub.sent) < 2.5 * END_BYTES
    assert "vocab.json" not in hub.downloads
    hub.asked.clear()
    assert first == hello("some/model", tiny_pair.drafter) == hello(model, tiny_pair.drafter)
    assert hub.asked == []
    for read in (target_embedding, target_head):
        ours, theirs = read(open_outline("some/model", partial_download=True)), read(open_outline(str(model)))
        assert ours.data.tobytes() == theirs.data.tobytes()
