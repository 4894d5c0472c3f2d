"""Embedding models and cross-encoders on the packed engine, beside transformers, and the files that it refuses."""

import json
import shutil

import numpy as np
import pytest
from gguf import GGMLQuantizationType
from tokenizers import Tokenizer, pre_tokenizers, processors
from tokenizers.models import Unigram, WordLevel, WordPiece
from typer.testing import CliRunner

from dspark.app.cli import app
from dspark.app.doctor import model_doctor
from dspark.app.multi_model.folder_models import FolderModels
from dspark.app.options import aliases
from dspark.errors import UserError
from dspark.models.config import EmbeddingModelError, ModelConfigError
from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.packed import embedding_models
from dspark.models.files import (
    embedding_checkpoints,
    encoder_files,
    encoder_tokenizers,
    safetensors_file,
    sentence_modules,
)
from dspark.models.files.gguf_container import GgufContainer
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.files.sentence_modules import SentenceModules
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.text.pairs import TokenSequence
from dspark.native import step_library
from dspark.random_models import hashed_networks
from dspark.random_models.gguf_writer import new_gguf
from dspark.startup.model_summary import summarize
from dspark.targets.source import open_target
from tests.dspark.native import bit_matrix
from tests.e2e.embeddings import models
from tests.e2e.embeddings.models import CLS, LAST, MEAN, normalize, write_bert, write_decoder

WORDS = ["<s>", "<pad>", "</s>", "<unk>", *"abcdefghijkl"]
SIZES = {"vocab_size": len(WORDS), "hidden_size": 64, "intermediate_size": 96, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "max_position_embeddings": 600, "initializer_range": 0.15}
PLAIN_TEXT = {"method": "forward", "method_output_name": "last_hidden_state"}
PAIRS = {"Bert": "<s> $A </s> $B:1 </s>:1", "XLMRoberta": "<s> $A </s> </s> $B </s>"}


@pytest.fixture(autouse=True)
def without_llama_cpp(monkeypatch):
    monkeypatch.setattr(library, "obstacle", lambda: "llama-cpp-python is not installed")


def plan(path, **options):
    return register.choose_embedding_model(open_target(str(path)), ModelEngineOptions(**{"threads": 1} | options), 8192)


def make_inputs(*lengths):
    return [TokenSequence(np.random.default_rng(n).integers(len(WORDS), size=n).astype(np.int32)) for n in lengths]


def put_json(file, value):
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps(value))


def write_modules(folder, *kinds, pooling="mean"):
    paths = ["", *(f"{index}_{kind}" for index, kind in enumerate(kinds, 1))]
    types = [f"sentence_transformers.models.{kind}" for kind in ("Transformer", *kinds)]
    put_json(folder / "modules.json", [{"type": kind, "path": path} for kind, path in zip(types, paths, strict=True)])
    put_json(folder / "1_Pooling" / "config.json", {"pooling_mode": pooling})


def write_checkpoint(folder, class_name, **fields):
    """Save a random model of a class of transformers, and return a function that runs it. Even its norms are random."""
    import torch
    import transformers

    torch.manual_seed(0)
    model_class = getattr(transformers, class_name)
    model = model_class(model_class.config_class(**SIZES, **fields)).eval().requires_grad_(False)
    for parameter in model.parameters():
        if parameter.ndim == 1:
            parameter += torch.randn_like(parameter) / 8
    model.save_pretrained(folder)
    tokenizer = Tokenizer(WordLevel({word: index for index, word in enumerate(WORDS)}, "<unk>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    pair = PAIRS["Bert" if class_name.startswith("Bert") else "XLMRoberta"]
    tokenizer.post_processor = processors.TemplateProcessing("<s> $A </s>", pair, [("<s>", 0), ("</s>", 2)])
    tokenizer.save(str(folder / "tokenizer.json"))
    network = model if class_name.endswith("Classification") else model.base_model
    return lambda **inputs: network(**{name: torch.tensor([values]) for name, values in inputs.items()})


@pytest.fixture(scope="module")
def saved_bert(tmp_path_factory):
    folder = tmp_path_factory.mktemp("bert")
    write_checkpoint(folder, "BertModel")
    write_modules(folder, "Pooling", "Normalize")
    return folder


@pytest.fixture
def bert(saved_bert, tmp_path):
    return shutil.copytree(saved_bert, tmp_path / "bert")


@pytest.mark.system
@pytest.mark.parametrize(
    ("class_name", "pooling", "fields"),
    [
        ("BertModel", "mean", {}),
        ("BertForMaskedLM", "cls", {}),
        ("XLMRobertaModel", "mean", {"type_vocab_size": 1}),
        ("Qwen3Model", "lasttoken", {"num_key_value_heads": 1, "head_dim": 32}),
        ("LlamaForCausalLM", "mean", {}),
    ],
)
def test_a_checkpoint_gives_the_vectors_of_transformers_in_any_pass(tmp_path, class_name, pooling, fields):
    reference = write_checkpoint(tmp_path, class_name, **fields)
    write_modules(tmp_path, "Pooling", pooling=pooling)
    assert summarize(tmp_path).is_embedding_model
    with pytest.raises(EmbeddingModelError):
        register.choose(open_target(str(tmp_path)), ModelEngineOptions(role="verifier"))
    inputs = make_inputs(7, 1, 590, 33)  # they have padding tokens, which RoBERTa's positions skip
    vectors = plan(tmp_path, threads=2).load()(inputs)
    embed_alone = plan(tmp_path).load()
    for sequence, vector in zip(inputs, vectors, strict=True):
        states = reference(input_ids=sequence.ids.tolist()).last_hidden_state[0].numpy()
        expected = {"mean": states.mean(0), "cls": states[0], "lasttoken": states[-1]}[pooling]
        np.testing.assert_allclose(vector, expected, atol=1e-2)
        np.testing.assert_array_equal(embed_alone([sequence])[0], vector)


@pytest.mark.parametrize("family", ["Qwen3", "Qwen3_5", "Qwen3Moe", "Gemma4", "GptOss"])
def test_a_decoders_vector_depends_on_no_neighbour_and_no_earlier_pass(family):
    config = hashed_networks.make_config(family, 64)
    tensors = hashed_networks.make_tensors(config, GGMLQuantizationType.Q8_0)
    options = ModelEngineOptions(threads=1, max_num_batched_tokens=48)
    model = embedding_models._DecoderModel(None, options, 128, config, tensors, SentenceModules(pooling="mean"))
    compute_states = model._load_network()
    inputs = make_inputs(7, 1, 100, 33)
    for sequence, states in zip(inputs, compute_states(inputs), strict=True):
        assert np.isfinite(states).all()
        np.testing.assert_array_equal(compute_states([sequence])[0], states)


@pytest.mark.system
@pytest.mark.parametrize("family", PAIRS)
def test_a_cross_encoder_gives_the_logits_of_transformers(tmp_path, family):
    reference = write_checkpoint(tmp_path, f"{family}ForSequenceClassification", num_labels=1)
    assert summarize(tmp_path).is_cross_encoder
    put_json(tmp_path / "config_sentence_transformers.json", {"activation_fn": "torch.nn.modules.linear.Identity"})
    model = plan(tmp_path)
    assert model.score_activation == "Identity"
    texts = [("a b", "c d e f"), ("g", ""), ("h i j", "k " * 40)]
    encode = model.read_tokenizer().encode
    logits = model.load()([model.read_pair_format().join(*(encode(one, False) for one in pair)) for pair in texts])
    encodings = Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode_batch(texts)
    expected = [reference(input_ids=one.ids, token_type_ids=one.type_ids).logits[0].numpy() for one in encodings]
    np.testing.assert_allclose(logits, expected, atol=5e-3)
    with pytest.raises(ModelConfigError, match="is a reranker"):
        plan(tmp_path, pooling="mean")


@pytest.mark.system
def test_dense_layers_normalisation_length_and_case_are_obeyed(bert):
    inputs = make_inputs(5)
    pooled = plan(bert).load()(inputs)
    assert plan(bert).is_normalized
    write_modules(bert, "Pooling", "Dense")
    weight = np.random.default_rng(0).standard_normal((3, 64), np.float32) / 8
    put_json(bert / "2_Dense" / "config.json", {"activation_function": "torch.nn.modules.activation.Tanh"})
    tensors = {"linear.weight": from_floats(weight), "linear.bias": from_floats(np.ones(3, np.float32))}
    safetensors_file.write(bert / "2_Dense" / "model.safetensors", tensors)
    put_json(bert / "tokenizer_config.json", {"model_max_length": 99})
    assert plan(bert).max_context == 99
    settings = {"max_seq_length": 20, "do_lower_case": True, "modality_config": {"text": PLAIN_TEXT}}
    put_json(bert / "sentence_bert_config.json", settings)
    model = plan(bert)
    np.testing.assert_allclose(model.load()(inputs), np.tanh(pooled @ weight.T + 1), atol=1e-5)
    assert not model.is_normalized
    assert model.max_context == summarize(bert).max_context_tokens == 20
    assert model.read_tokenizer().encode("A", True) == [0, WORDS.index("a"), 2]


@pytest.mark.system
@pytest.mark.parametrize(
    ("file", "fields", "reason"),
    [
        ("1_Pooling/config.json", {"pooling_mode": "max"}, "names max pooling"),
        ("1_Pooling/config.json", {"pooling_mode": None, "pooling_mode_a": True, "pooling_mode_b": True}, "a and b"),
        ("1_Pooling/config.json", {"include_prompt": False}, "include_prompt"),
        ("config_sentence_transformers.json", {"prompts": {"q": "Q: "}, "default_prompt_name": "q"}, "with 'Q: '"),
        ("sentence_bert_config.json", {"modality_config": {"text": PLAIN_TEXT, "message": {}}}, "chat template"),
        ("sentence_bert_config.json", {"modality_config": {"text": {"method_output_name": "x"}}}, "last hidden states"),
        ("sentence_bert_config.json", {"transformer_task": "fill-mask"}, "last hidden states"),
        ("sentence_bert_config.json", {"config_kwargs": {"is_causal": False}}, "sets config_kwargs"),
        ("config.json", {"hidden_act": "relu"}, "hidden_act 'relu'"),
        ("config.json", {"position_embedding_type": "alibi"}, "position_embedding_type"),
        ("config.json", {"auto_map": {"AutoModel": "own.Model"}}, "auto_map"),
        ("config.json", {"num_attention_heads": 4}, "heads have 16 dimensions"),
        ("config.json", {"num_hidden_layers": 1}, "tensor blk.1"),
        ("config.json", {"num_hidden_layers": 3}, "lacks the tensor blk.2"),
        ("config.json", {"max_position_embeddings": 601}, "position_embd.weight has the shape"),
        ("config.json", {"architectures": ["BertForSequenceClassification"]}, "a classifier with 2 labels"),
        ("config.json", {"architectures": ["MPNetModel"]}, "'MPNetModel' is not supported"),
        ("modules.json", [{"type": "own.Pooling", "path": "1_Pooling"}], "lists own.Pooling"),
        ("modules.json", [{"type": "Pooling", "path": "../other"}], "outside the model's folder"),
        ("modules.json", [], "--pooling mean, cls or last"),
    ],
)
def test_what_would_give_other_vectors_is_refused_by_name(bert, file, fields, reason):
    path = bert / file
    put_json(path, json.loads(path.read_text()) | fields if path.exists() and isinstance(fields, dict) else fields)
    assert reason in summarize(bert).refusal
    with pytest.raises(ModelConfigError, match=reason) as refusal:
        register.choose(open_target(str(bert)), ModelEngineOptions(role="verifier"))
    assert not isinstance(refusal.value, EmbeddingModelError)


@pytest.mark.system
def test_a_download_that_left_zeros_is_refused(bert):
    offset, size = safetensors_file.places(bert / "model.safetensors")["encoder.layer.1.intermediate.dense.weight"]
    with (bert / "model.safetensors").open("r+b") as file:
        file.seek(offset)
        file.write(bytes(size))
    with pytest.raises(ModelConfigError, match="is all zeros"):
        plan(bert).load()


@pytest.mark.system
def test_a_folder_of_models_takes_no_module_for_a_model(bert):
    assert [model.name for model in FolderModels(bert.parent).list_all()] == ["bert"]


def test_the_option_makes_a_language_model_an_embedding_model(packed_pair):
    assert not summarize(packed_pair.target).is_embedding_model
    assert summarize(packed_pair.target, "last").is_embedding_model
    assert plan(packed_pair.target, pooling="last").pooling == "last"


@pytest.mark.parametrize("pooling", [MEAN, CLS, LAST])
def test_a_gguf_needs_no_llama_cpp(tmp_path, pooling):
    path = write_bert(tmp_path / "bert.gguf", pooling)
    assert summarize(path).is_embedding_model
    inputs = make_inputs(7, 1, models.CONTEXT, 30)
    expected = [models.compute_bert(sequence.ids, pooling) for sequence in inputs]
    np.testing.assert_allclose(normalize(plan(path).load()(inputs)), expected, atol=1e-3)


@pytest.mark.parametrize(("write", "options"), [(write_decoder, {}), (write_bert, {"engine": "llama.cpp"})])
def test_another_architecture_or_the_option_needs_llama_cpp(tmp_path, write, options):
    with pytest.raises(ModelConfigError, match=r"needs llama\.cpp"):
        plan(write(tmp_path / "model.gguf"), **options)


@pytest.mark.system
def test_a_decoders_gguf_needs_no_llama_cpp():
    model = plan(embedded_gguf(), pooling="last")
    texts = ["The cat sat on the mat.", "A cat is sitting on a rug.", "int main(void) { return"]
    ids = [np.array(model.read_tokenizer().encode(text, True), np.int32) for text in texts]
    cat, similar, code = normalize(model.load()([TokenSequence(one) for one in ids]))
    assert cat @ similar > cat @ code


@pytest.mark.parametrize(
    ("model", "config", "text"),
    [
        (Unigram([("<unk>", 0), ("\u2581a", -1), ("\u2581", -1)], 0), {"tokenizer_class": "XLMRobertaTokenizer"}, "a "),
        (WordPiece({"[UNK]": 0, "a": 1}), {"tokenizer_class": "BertTokenizer", "do_lower_case": True}, "A"),
    ],
)
def test_the_tokenizers_class_overrides_its_file_as_in_transformers(tmp_path, model, config, text):
    Tokenizer(model).save(str(tmp_path / "tokenizer.json"))
    put_json(tmp_path / "tokenizer_config.json", config)
    assert encoder_tokenizers.from_directory(tmp_path, lowercases=False).encode(text, False) == [1]


def test_a_ggufs_unigram_vocabulary_splits_as_sentencepiece_does(tmp_path):
    with new_gguf(tmp_path / "model.gguf", "bert", {}) as writer:
        writer.add_tokenizer_model("t5")
        writer.add_token_list([*WORDS[:4], "\u2581", "\u2581a", "b", "\u2581ab"])
        writer.add_token_scores([0.0] * 4 + [-1.0, -1.0, -1.0, -9.0])
        writer.add_add_space_prefix(True)
        writer.add_remove_extra_whitespaces(True)
        writer.add_tensor("token_embd.weight", np.ones((4, 4), np.float32))
    tokenizer = encoder_tokenizers.from_gguf(GgufContainer(tmp_path / "model.gguf"))
    assert tokenizer.encode(" ab   b? ", True) == [0, 5, 6, 4, 6, 3, 2]


@pytest.mark.parametrize("instructions", step_library.usable_instructions())
def test_every_instruction_set_gives_the_known_bits(instructions):
    assert bit_matrix.digest_encoder(instructions) == bit_matrix.KNOWN_ENCODER_DIGEST


@pytest.mark.system
@pytest.mark.parametrize(
    ("missing", "finding"), [(None, None), ("1_Pooling/config.json", "dspark pull"), ("config.json", "whole model")]
)
def test_doctor_finds_fault_only_with_an_incomplete_folder(bert, missing, finding):
    if missing:
        (bert / missing).unlink()
    try:
        findings = model_doctor.examine(str(bert), "cpu", "auto").findings
    except UserError as error:
        findings = [str(error)]
    assert [finding in text for text in findings] == ([True] if missing else [])


@pytest.mark.system
@pytest.mark.parametrize(("class_name", "type_count", "cut_rows"), [("XLMRobertaModel", 1, 2), ("BertModel", 2, 0)])
def test_a_literal_padding_token_has_the_position_of_transformers_in_a_gguf(tmp_path, class_name, type_count, cut_rows):
    reference = write_checkpoint(tmp_path, class_name, type_vocab_size=type_count)
    config = encoder_files.read_config(json.loads((tmp_path / "config.json").read_text()))
    sizes = {"context_length": config.max_context, "embedding_length": 64, "feed_forward_length": 96, "block_count": 2}
    sizes |= {"attention.head_count": 2, "attention.layer_norm_epsilon": 1e-12, "pooling_type": MEAN}
    with new_gguf(tmp_path / "model.gguf", "bert", sizes) as writer:
        writer.add_tokenizer_model("t5")
        for name, tensor in encoder_files.read_checkpoint(tmp_path, config).items():
            values = as_floats(tensor).reshape(tensor.shape)
            writer.add_tensor(name, values[cut_rows:] if name == "position_embd.weight" else values)
    ids = [0, 4, WORDS.index("<pad>"), 5, 6, 2]
    (vector,) = plan(tmp_path / "model.gguf").load()([TokenSequence(np.array(ids, np.int32))])
    np.testing.assert_allclose(vector, reference(input_ids=ids).last_hidden_state[0].mean(0), atol=5e-3)


@pytest.mark.parametrize("fields", [{"num_attention_heads": 4}, {"auto_map": {"AutoModel": "own.Model"}}])
def test_only_an_embedding_models_refusal_advises_a_gguf(fields):
    for class_name, remedy in [("BertModel", "take a GGUF"), ("BertForSequenceClassification", "another reranker$")]:
        with pytest.raises(ModelConfigError, match=remedy):
            embedding_checkpoints.read_config(SIZES | fields | {"architectures": [class_name], "num_labels": 1})


@pytest.mark.parametrize("words", ["--runner pooling", "--task score", "--convert classify", "--reranking", "--rerank"])
def test_other_servers_options_for_a_reranker_get_a_true_hint(tmp_path, words):
    result = CliRunner().invoke(app, ["serve", str(tmp_path), *words.split()])
    assert result.exit_code == 2
    assert "/v1/rerank" in result.output
    assert aliases.reason_to_ignore("--pooling", "rank")
    assert not aliases.reason_to_ignore("--pooling", "mean")


@pytest.mark.parametrize(
    ("config", "settings", "activation"),
    [
        ({}, {}, "Sigmoid"),
        ({"problem_type": "regression"}, {}, "Identity"),
        ({"sbert_ce_default_activation_function": "torch.nn.modules.linear.Identity"}, {}, "Identity"),
        ({"sentence_transformers": {"activation_fn": "torch.nn.modules.linear.Identity"}}, {}, "Identity"),
        ({"sentence_transformers": {"activation_fn": "a.Identity"}}, {"activation_fn": "a.Tanh"}, "Tanh"),
    ],
)
def test_a_cross_encoders_activation_is_read_from_any_of_its_places(tmp_path, config, settings, activation):
    put_json(tmp_path / "config.json", config)
    put_json(tmp_path / "config_sentence_transformers.json", settings)
    assert sentence_modules.read_score_activation(tmp_path) == activation


def test_the_older_names_of_the_transformers_settings_are_read(tmp_path):
    put_json(tmp_path / "sentence_xlm-roberta_config.json", {"max_seq_length": 20, "do_lower_case": True})
    assert sentence_modules.read(tmp_path, 64) == SentenceModules(max_tokens=20, lowercases=True)
    put_json(tmp_path / "sentence_bert_config.json", {"max_seq_length": 30})
    assert sentence_modules.read(tmp_path, 64) == SentenceModules(max_tokens=30)


def test_a_normalize_module_for_other_values_leaves_the_vector_alone(tmp_path):
    write_modules(tmp_path, "Pooling", "Normalize")
    file = tmp_path / "2_Normalize" / "config.json"
    for config, is_normalized in [
        ({"module_input_name": "sentence_embedding"}, True),
        ({"module_input_name": "token_embeddings"}, False),
        ({"module_output_name": "other"}, False),
    ]:
        put_json(file, config)
        assert sentence_modules.read(tmp_path, 64).is_normalized == is_normalized
    put_json(file, {"module_input_name": "token_embeddings", "module_output_name": "sentence_embedding"})
    with pytest.raises(ModelConfigError, match="replaces the pooled vector"):
        sentence_modules.read(tmp_path, 64)
