"""The cached table of a tokenizer: when it replaces the tokenizer, and that it never outlives its files."""

import shutil

import pytest

from dspark.drafters.translation.vocabulary import TranslationVocabulary
from dspark.models.text.tokenizer import ChatTokenizer
from dspark.process.files import derived_cache
from dspark.targets import token_table
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from dspark.targets.source import open_target
from dspark.targets.token_table import TokenTable
from dspark_workers.server import build
from tests.dspark.drafters.translation.vocabularies import TEXT, copy_with_another_token, vocabulary
from tests.support.settings import worker_settings
from tests.support.tiny_gguf import write_gguf


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv(derived_cache.FOLDER_VARIABLE, str(tmp_path / "derived"))


@pytest.mark.parametrize("kind", ["llama3", "smollm"])
def test_a_table_encodes_as_its_byte_level_tokenizer_does(kind):
    expected = vocabulary(kind)
    from_table = TranslationVocabulary(TokenTable.from_tokenizer(expected.tokenizer), len(expected.pieces))
    text = f"{TEXT} </think>\n<tool_call>".encode()
    for start in range(len(text)):
        assert from_table.encode_bytes(text[start : start + 16]) == expected.encode_bytes(text[start : start + 16])


def test_a_table_does_not_encode_for_sentencepiece():
    assert TokenTable.from_tokenizer(vocabulary("sentencepiece").tokenizer).word_splitter_json is None


@pytest.mark.parametrize("open_model", [open_outline, open_target])
def test_a_changed_tokenizer_file_gets_a_new_table(packed_pair, tmp_path, open_model):
    folder = str(shutil.copytree(packed_pair.target, tmp_path / "model"))
    before = token_table.of_target(open_model(folder))
    assert token_table.of_target(open_model(folder)) == before
    copy_with_another_token(packed_pair.target, tmp_path / "model")
    assert before.digest != token_table.of_target(open_model(folder)).digest
    assert token_table.of_target(open_model(folder)).digest == tokenizer_hash(open_model(folder).tokenizer())


def test_a_changed_gguf_gets_a_new_table(tmp_path):
    write_gguf(tmp_path / "first.gguf", pre="gpt-2")
    before = token_table.of_target(open_outline(str(tmp_path / "first.gguf")))
    token, text = max(before.special_texts.items())
    changed = (tmp_path / "first.gguf").read_bytes().replace(text.encode(), text.upper().encode())
    (tmp_path / "second.gguf").write_bytes(changed)
    assert (
        token_table.of_target(open_outline(str(tmp_path / "second.gguf"))).special_texts[token] == text.upper() != text
    )


def test_a_gguf_s_tokenizer_decodes_no_list_the_second_time(tmp_path, monkeypatch):
    write_gguf(tmp_path / "model.gguf", pre="gpt-2")
    first = open_target(str(tmp_path / "model.gguf")).tokenizer()
    source = open_target(str(tmp_path / "model.gguf"))
    monkeypatch.delattr("dspark.models.files.gguf_container._strings")
    monkeypatch.delattr(ChatTokenizer, "_piece")
    second = source.tokenizer()
    assert (second.pieces, second.eos_ids, second.encode(TEXT)) == (first.pieces, first.eos_ids, first.encode(TEXT))


@pytest.mark.parametrize(("drafter", "tokenizers"), [("dspark", 0), ("sibling", 0), ("translated", 1)])
def test_a_second_start_of_a_worker_builds_only_a_translated_drafters_tokenizer(
    packed_pair, tmp_path, monkeypatch, drafter, tokenizers
):
    locations = {
        "dspark": packed_pair.drafter,
        "sibling": packed_pair.target,
        "translated": copy_with_another_token(packed_pair.target, tmp_path / "other"),
    }
    settings = worker_settings(
        "tcp://127.0.0.1:0", str(packed_pair.target), locations[drafter], dtype="packed", slots=1
    )
    build(settings)
    built = []
    initialize = ChatTokenizer.__init__
    monkeypatch.setattr(ChatTokenizer, "__init__", lambda *args, **options: built.append(initialize(*args, **options)))
    build(settings)
    assert len(built) == tokenizers
