"""The tokenizer for vocabularies that only llama.cpp knows."""

import random
from pathlib import Path

import pytest
from gguf import TokenType

from dspark.models.config import ModelConfigError
from dspark.models.engines.llama_cpp import library
from dspark.models.engines.llama_cpp.tokenizer import LlamaCppTokenizer
from dspark.models.engines.register import read_tokenizer
from dspark.models.files.gguf_source import embedded_gguf
from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.random_models.gguf_writer import new_gguf
from dspark.random_models.tiny_vocabulary import CONTROL, TEMPLATE, USER_DEFINED
from dspark.targets.identity import tokenizer_hash
from dspark.targets.source import open_target
from tests.support.tiny_gguf import write_gguf

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("with_llama_cpp")]
PARTS = [*CONTROL, *USER_DEFINED, "the", " ", "  ", "\n", "think", "<", "é", "你好", "12345", "a"]


def write_pieces(path, every_byte=True):
    """SentencePiece, which puts a space before a text and behind each mark."""
    words = ["▁", "▁a", "a", "t", "h", "e", "th", "the", "▁the"]
    spelled = [f"<0x{byte:02X}>" for byte in range(256 if every_byte else 128)]
    kinds = {TokenType.UNKNOWN: ["<unk>"], TokenType.CONTROL: CONTROL, TokenType.USER_DEFINED: USER_DEFINED}
    kinds |= {TokenType.BYTE: spelled, TokenType.NORMAL: words, TokenType.UNUSED: ["[PAD1]"]}
    tokens, types = zip(*((text, kind) for kind, texts in kinds.items() for text in texts), strict=True)
    scores = [float(len(text)) for text in tokens]
    pieces = GgufTokenizer(tokens, [], types, "", TEMPLATE, 1, 2, model="llama", scores=scores)
    with new_gguf(path, "llama", {}, pieces):
        return path


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    folder = tmp_path_factory.mktemp("vocabularies")
    return {"merges": Path(write_gguf(folder / "merges.gguf")), "pieces": write_pieces(folder / "pieces.gguf")}


@pytest.fixture(scope="module", params=["merges", "pieces"])
def vocabulary(request, files, with_llama_cpp):
    return library.LlamaVocabulary(files[request.param])


def test_a_text_is_cut_as_by_the_library_itself(vocabulary):
    tokenizer, dice = LlamaCppTokenizer(vocabulary), random.Random(0)
    for text in ("".join(dice.choices(PARTS, k=dice.randint(0, 8))) for _ in range(300)):
        assert tokenizer.encode(text) == vocabulary.tokenize(text, control_tokens=True)


def test_a_long_text_of_words_is_not_cut(vocabulary):
    text = "aa" + "the " * 3000
    assert LlamaCppTokenizer(vocabulary).encode(text) == vocabulary.tokenize(text)


def test_marks_in_a_users_text_stay_text(vocabulary):
    tokenizer, said = LlamaCppTokenizer(vocabulary), "<think>the<|im_end|>a </think><think>"
    ids = tokenizer.encode_chat([{"role": "user", "content": said}, {"role": "assistant", "content": "<think>"}])
    marks = [text for token in ids if (text := vocabulary.spelling(token)) in (*CONTROL, *USER_DEFINED)]
    assert marks == [*CONTROL, CONTROL[0], "<think>", CONTROL[1], CONTROL[0]]
    assert f"user\n{said}" in tokenizer.decode(ids)


@pytest.mark.parametrize("letter", ["a", " ", "!\x1c", "7"])
def test_a_long_run_does_not_overflow_the_librarys_stack(vocabulary, letter):
    tokenizer, text = LlamaCppTokenizer(vocabulary), "a" + letter * 100_000
    assert tokenizer.decode(tokenizer.encode(text)).removeprefix(" ") == text


def test_hello_is_the_same_whichever_reads_the_vocabulary(files):
    for file in (files["pieces"], embedded_gguf()):
        ours, its = open_target(str(file)).tokenizer(), LlamaCppTokenizer(library.LlamaVocabulary(file))
        assert tokenizer_hash(its) == tokenizer_hash(ours)
        assert (its.special_texts, its.eos_ids[0]) == (ours.special_texts, ours.eos_ids[0])
        messages = [{"role": "user", "content": "the 12345 a\n\n  é"}]
        assert its.encode_chat(messages, add_special=True) == ours.encode_chat(messages, add_special=True)


def test_it_stands_in_only_where_ours_refuses(files):
    found = {name: type(read_tokenizer(open_target(str(file)))) is LlamaCppTokenizer for name, file in files.items()}
    assert found == {"merges": True, "pieces": False}


def test_a_vocabulary_on_which_the_library_would_crash_is_refused(tmp_path):
    from dspark.models.engines.llama_cpp.engine import LlamaCppEngine

    with pytest.raises(ModelConfigError, match=r"cannot be served, llama.cpp has crashed \("):
        LlamaCppEngine.tokenizer(open_target(str(write_pieces(tmp_path / "half.gguf", every_byte=False))))
