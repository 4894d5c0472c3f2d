"""Embedding models in llama.cpp, and what the commands say of their files."""

import signal

import gguf
import numpy as np
import pytest
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.serving import model_setup
from dspark.models import families
from dspark.models.config import EmbeddingModelError, ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library, llama_install, messages
from dspark.models.engines.llama_cpp.embedding_model import LlamaEmbeddingModel
from dspark.process.children.signals import exit_on_signals
from dspark.random_models import tiny_vocabulary
from dspark.random_models.gguf_writer import new_gguf
from dspark.startup.model_summary import summarize
from dspark.startup.settings import ModelOptions
from dspark.targets.source import GgufSource
from tests.e2e.embeddings import models
from tests.e2e.embeddings.models import CLS, JAMO, LAST, MEAN, RANK, normalize, token_ids, write_bert, write_decoder

pytestmark = pytest.mark.usefixtures("with_llama_cpp")


def open_model(path, max_context=8192, **options):
    return LlamaEmbeddingModel(GgufSource("tiny", path), ModelEngineOptions(threads=1, **options), max_context)


@pytest.mark.parametrize("pooling", [MEAN, CLS, LAST])
def test_each_input_of_a_pass_gets_the_pooling_of_the_file(tmp_path, pooling):
    context = open_model(write_bert(tmp_path / "bert.gguf", pooling)).load_context()
    random = np.random.default_rng(1)
    inputs = [random.integers(len(models.TOKENS), size=size).tolist() for size in (7, 1, models.CONTEXT, 30)]
    expected = [models.compute_bert(ids, pooling) for ids in inputs]
    np.testing.assert_allclose(normalize(context.embed(inputs)), expected, atol=5e-3)


@pytest.mark.parametrize(
    ("in_file", "option", "pooling"), [(None, "cls", CLS), (MEAN, "last", LAST), (MEAN, "mean", MEAN)]
)
def test_the_option_supplies_or_replaces_the_pooling(tmp_path, in_file, option, pooling):
    path = write_bert(tmp_path / "bert.gguf", in_file)
    assert summarize(path, option).is_embedding_model
    with pytest.raises(EmbeddingModelError):
        model_setup.describe(ModelOptions(str(path), pooling=option))
    model = open_model(path, pooling=option)
    ids = token_ids(" a", " b")
    np.testing.assert_allclose(
        normalize(model.load_context().embed([ids]))[0], models.compute_bert(ids, pooling), atol=5e-3
    )
    assert bool(model.list_warnings()) == (in_file not in (None, pooling))


def test_the_option_makes_no_embedding_model_of_a_reranker(tmp_path):
    with pytest.raises(ModelConfigError, match="only from safetensors"):
        model_setup.describe(ModelOptions(str(write_bert(tmp_path / "bert.gguf", RANK)), pooling="mean"))


@pytest.mark.parametrize(
    ("architecture", "rows_by_tensor", "refusal"),
    [
        ("gemma-embedding", {}, "--sentence-transformers-dense-modules"),
        ("gemma-embedding", {"dense_2": 32}, "dense_3.weight"),
        ("gemma-embedding", {"dense_2": 32, "dense_3": 32}, None),
        ("bert", {"cls": 32, "cls.output": 1}, "only from safetensors"),
        ("jina-bert-v2", {"cls": 1}, "only from safetensors"),
        ("bert", {"cls": 32}, None),
    ],
)
@pytest.mark.parametrize(("keys", "option"), [({"pooling_type": MEAN}, None), ({}, "mean")])
def test_tensors_that_cannot_give_the_authors_vectors_are_refused(
    tmp_path, architecture, rows_by_tensor, refusal, keys, option
):
    path = tmp_path / "model.gguf"
    with new_gguf(
        path, architecture, {"context_length": 8, "embedding_length": 32, "block_count": 1, **keys}
    ) as writer:
        for name, rows in {"token_embd": 32, **rows_by_tensor}.items():
            writer.add_tensor(f"{name}.weight", np.ones((rows, 32), np.float32))
    if refusal is None:
        assert summarize(path, option).is_embedding_model
        assert open_model(path, pooling=option).pooling == "mean"
    else:
        assert refusal in summarize(path, option).refusal
        with pytest.raises(ModelConfigError, match=refusal):
            open_model(path, pooling=option)


@pytest.mark.parametrize(
    ("architecture", "advice"),
    [
        ("NomicBertModel", "as an embedding model.*dspark serve"),
        ("Gemma3TextModel", "--sentence-transformers-dense-modules"),
        ("ElectraForSequenceClassification", "a reranker or a classifier"),
    ],
)
def test_the_refusal_of_a_checkpoint_says_what_its_gguf_would_do(architecture, advice):
    with pytest.raises(ModelConfigError, match=advice):
        families.of_directory({"architectures": [architecture]})


@pytest.mark.parametrize(("architecture", "pooling"), [("gemma2", LAST), ("gemma2", MEAN), ("lfm2", LAST)])
def test_a_decoder_gives_an_input_the_same_vector_in_any_pass(tmp_path, architecture, pooling):
    path = write_decoder(tmp_path / "decoder.gguf", architecture, pooling)
    whole = open_model(path, 512).load_context()
    in_micro_batches = open_model(path, 512, ubatch_size=64).load_context()
    inputs = [np.random.default_rng(size).integers(256, size=size).tolist() for size in (5, 150, 40)]
    alone = normalize(np.concatenate([whole.embed([ids]) for ids in inputs]))
    assert alone[0] @ alone[1] < 0.9
    for _ in range(3):  # a KV cache that kept its cells would be full
        np.testing.assert_allclose(normalize(in_micro_batches.embed(inputs)), alone, atol=1e-2)


@pytest.mark.system
def test_a_decoder_ends_its_input_as_the_file_says(tmp_path):
    tokenizer = open_model(write_decoder(tmp_path / "decoder.gguf")).read_tokenizer()
    assert tokenizer.encode("a", True)[-2:] == [*tokenizer.encode("a", False), tokenizer.eos_ids[0]]


@pytest.mark.parametrize(
    ("text", "tokens"),
    [
        ("CAFÉs!", [" cafe", "s", " !"]),
        ("한", [f" {JAMO[0]}", *JAMO[1:]]),
        ("a中b 😀", [" a", " 中", " b", "[UNK]"]),
        ("a[SEP]b", [" a", "[SEP]", " b"]),
        ("a" * 101, ["[UNK]"]),
        (" \n\0", []),
    ],
)
def test_word_pieces_are_those_of_bert(tmp_path, text, tokens):
    assert open_model(write_bert(tmp_path / "bert.gguf")).read_tokenizer().encode(text, True) == token_ids(*tokens)


def test_the_limit_is_the_lower_of_the_option_and_the_file(tmp_path):
    path = write_bert(tmp_path / "bert.gguf")
    assert [open_model(path, tokens).max_context for tokens in (16, 8192)] == [16, models.CONTEXT]


@pytest.mark.parametrize("write", [write_bert, write_decoder])
def test_only_a_server_takes_an_embedding_model(tmp_path, write):
    path = write(tmp_path / "model.gguf")
    assert summarize(path).is_embedding_model
    assert summarize(path).refusal is None
    with pytest.raises(EmbeddingModelError, match=r"generates no text.*`dspark serve`"):
        model_setup.describe(ModelOptions(str(path)))
    with pytest.raises(ModelConfigError, match="cannot draft") as refusal:
        register.choose(GgufSource("tiny", path), ModelEngineOptions(role="draft model"))
    assert not isinstance(refusal.value, EmbeddingModelError)


@pytest.mark.parametrize(
    ("pooling", "lacks_llama", "reason"),
    [
        (RANK, False, "only from safetensors"),
        (None, False, "without mean, CLS or last pooling"),
        (MEAN, True, "dspark install llama"),
    ],
)
def test_a_file_that_cannot_be_served_is_refused_with_the_reason(tmp_path, monkeypatch, pooling, lacks_llama, reason):
    path = (write_decoder if lacks_llama else write_bert)(tmp_path / "model.gguf", pooling=pooling)
    if lacks_llama:
        monkeypatch.setattr(library, "obstacle", lambda: "llama-cpp-python is not installed")
        monkeypatch.setattr(llama_install.packages, "install_remedy", lambda name: f"dspark install {name}")
    assert reason in summarize(path).refusal
    with pytest.raises(ModelConfigError, match=reason) as refusal:
        model_setup.describe(ModelOptions(str(path)))
    assert not isinstance(refusal.value, EmbeddingModelError)


@pytest.mark.parametrize(("command", "said"), [("doctor", "with mean pooling"), ("pull", "is an embedding model")])
def test_commands_say_what_the_file_is_for(tmp_path, command, said):
    result = CliRunner().invoke(app, [command, str(write_bert(tmp_path / "bert.gguf"))], catch_exceptions=False)
    assert result.exit_code == 0
    assert said in result.output
    assert "/v1/embeddings" in result.output


def write_header(path, architecture, sizes, add_keys=lambda writer: None):
    with new_gguf(path, architecture, sizes, tiny_vocabulary.make_vocabulary("gpt-2")) as writer:
        add_keys(writer)
        writer.add_tensor("token_embd.weight", np.ones((4, 4), np.float32))
    return path


@pytest.mark.parametrize(
    ("name", "architecture"), [("mini.gguf", "bert"), ("Qwen3-Embedding.gguf", "qwen3"), ("sha256-ab", "qwen3")]
)
def test_a_listing_finds_a_pooling_behind_the_vocabulary(tmp_path, name, architecture):
    def add_keys(writer):
        writer.add_token_scores([0.0] * 20_000)
        writer.add_pooling_type(gguf.PoolingType.MEAN)

    assert summarize(write_header(tmp_path / name, architecture, {}, add_keys)).is_embedding_model


@pytest.mark.parametrize(("charsmap", "is_refused"), [(list("AAAA"), True), (bytes(4), False)])
def test_ollamas_form_of_a_normalisation_table_is_named(tmp_path, charsmap, is_refused):
    def add_keys(writer):
        writer.add_array("tokenizer.ggml.precompiled_charsmap", charsmap)

    summary = summarize(write_header(tmp_path / "sha256-ab", "bert", {"pooling_type": CLS}, add_keys))
    assert summary.is_embedding_model != is_refused
    assert ("Ollama's own layout" in str(summary.refusal)) == is_refused


def test_a_language_model_for_embedded_devices_is_no_embedding_model(tmp_path):
    summary = summarize(write_header(tmp_path / "model.gguf", "pangu-embedded", {}))
    assert summary.refusal is None
    assert summary.is_for_chat


@pytest.mark.parametrize("words", ["--embeddings", "--pooler-config {}", "--task embed", "--runner pooling"])
def test_other_servers_options_for_embeddings_get_a_hint(tmp_path, words):
    result = CliRunner().invoke(app, ["serve", str(tmp_path / "model.gguf"), *words.split()])
    assert result.exit_code == 2
    assert "leave it out" in result.output


@pytest.mark.parametrize("line", ["llama_model_loader", "llama_context"])
def test_sigterm_during_a_callback_of_the_load_ends_the_process(tmp_path, monkeypatch, line):
    model = open_model(write_bert(tmp_path / "bert.gguf"))
    monkeypatch.setattr(messages, "watchers", [lambda said: line in said and signal.raise_signal(signal.SIGTERM)])
    with pytest.raises(SystemExit, match="143"), exit_on_signals():
        model.load_context()
