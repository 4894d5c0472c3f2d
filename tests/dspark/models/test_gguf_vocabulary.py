"""SentencePiece and the splits and ends of each family, from a GGUF's metadata and from a directory."""

import json
import sys
from base64 import b64encode
from copy import replace

import pytest
from tokenizers import pre_tokenizers

from dspark.models.config import ModelConfigError
from dspark.models.files.gguf_source import GgufFile
from dspark.models.text import gguf_vocabulary
from dspark.models.text.gguf_vocabulary import GgufTokenizer
from dspark.models.text.splits import SPLITS
from dspark.models.text.tokenizer import from_directory, from_gguf
from dspark.random_models.gguf_writer import new_gguf
from dspark.targets.identity import tokenizer_hash
from dspark.targets.outline import open_outline
from tests.dspark.models.conversations import tokenizer_with_control_tokens, write_tokenizer

SCORES = {"▁": -9, "a": -9, "b": -9, "c": -9, "ab": -2, "bc": -1, "▁b": -3, "<": -9, "s": -9, ">": -9, "<s": -4}
PIECES = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *SCORES, "<end_of_turn>"]
SENTENCEPIECE = GgufTokenizer(
    PIECES,
    [],
    [2, 3, 3, *[6] * 256, *[1] * len(SCORES), 3],
    "default",
    "",
    1,
    2,
    model="llama",
    scores=[0.0] * 259 + [*map(float, SCORES.values()), 0.0],
)
TOKENS = [*sorted(pre_tokenizers.ByteLevel.alphabet()), "12", "34", ".a", "xyz", "<s>"]
BYTE_LEVEL = GgufTokenizer(TOKENS, ["1 2", "3 4", ". a"], [1] * 260 + [3], "gpt-2", "", 260, 260)


def pieces(meta, text):
    return " ".join(meta.tokens[token] for token in from_gguf(meta).encode(text, add_special=True))


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, "x y z . a 12 34"),
        ({"pre": "llama-bpe"}, "<s> xyz .a 12 3 4"),
        ({"pre": "llama-bpe", "add_bos": False}, "xyz .a 12 3 4"),
        ({"pre": "qwen2", "bos_id": None}, "x y z .a 1 2 3 4"),
        ({"pre": "smollm", "add_bos": True}, "<s> x y z . a 1 2 3 4"),
        ({"pre": "refact"}, "x y z . a 1 2 3 4"),
        ({"pre": "tekken"}, "<s> xyz .a 1 2 3 4"),
        ({"pre": "gpt-4o"}, "xyz .a 12 3 4"),
        ({"pre": "smaug-bpe"}, "x y z .a 12 3 4"),
        ({"pre": "smaug-bpe", "architecture": "smollm3"}, "xyz .a 12 3 4"),
    ],
)
def test_byte_level_splits(changes, expected):
    assert pieces(replace(BYTE_LEVEL, **changes), "xyz.a1234") == expected


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("qwen2", "myURL|'s| e|\u0301x|;\n|/"),
        ("qwen35", "myURL|'s| e\u0301x|;\n|/"),
        ("tekken", "my|URL|'s| e\u0301x|;\n/"),
        ("gpt-4o", "my|URL's| e\u0301x|;\n/"),
    ],
)
def test_splits_at_capitals_contractions_accents_and_slashes(name, expected):
    text = expected.replace("|", "")
    assert "|".join(text[slice(*span)] for _, span in SPLITS[name].pre_tokenizer().pre_tokenize_str(text)) == expected


def test_gemma_4_has_merges_and_marks_that_no_message_can_spell():
    tokens, kinds = [*PIECES, "<turn|>", "<|tool_response>", "<|tool_call>"], [*SENTENCEPIECE.token_types, 3, 4, 4]
    meta = replace(SENTENCEPIECE, model="gemma4", tokens=tokens, token_types=kinds, merges=["a b", "▁ b"], scores=[])
    assert pieces(meta, "abc bé<|tool_call>") == "<s> ab c ▁b <0xC3> <0xA9> <|tool_call>"
    assert pieces(replace(meta, add_bos=False), "c") == "<s> c"  # as its early files wrongly say
    tokenizer = from_gguf(replace(meta, chat_template="{{ messages[0].content }}"))
    assert tokenizer.decode(tokenizer.encode_chat([{"role": "user", "content": " b<|tool_call>"}])) == " b<|tool_call>"
    assert tokens.index("<|tool_call>") in tokenizer.special_texts
    assert {"<turn|>", "<|tool_response>"} < {tokens[token] for token in tokenizer.eos_ids}


@pytest.mark.parametrize(
    ("marks", "ends"),
    [("end", "end"), ("start channel constrain message end return call", "return call")],
    ids=["Phi-4-mini", "gpt-oss"],
)
def test_the_end_of_a_message_is_not_always_that_of_a_turn(marks, ends):
    added = [f"<|{mark}|>" for mark in marks.split()]
    meta = replace(BYTE_LEVEL, tokens=TOKENS + added, token_types=BYTE_LEVEL.token_types + [4] * len(added))
    assert [meta.tokens[token].strip("<|>") for token in from_gguf(meta).eos_ids[1:]] == ends.split()


def test_a_wrapper_has_its_template_and_its_ends_in_other_places(tmp_path):
    write_tokenizer(tmp_path, None)
    stored = tokenizer_with_control_tokens()
    stored.add_special_tokens(["<end_of_turn>", "<|call|>"])
    stored.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": "a<end_of_turn>"}))
    tokenizer = from_directory(tmp_path, ())
    assert tokenizer.apply_chat_template([]) == "a<end_of_turn>"
    assert [tokenizer.special_texts[token] for token in tokenizer.eos_ids] == ["</s>", "<end_of_turn>"]


@pytest.mark.system
def test_tekken_json_is_read_as_workers_know_it_or_refused_with_the_remedy(tmp_path, monkeypatch):
    words = [*(bytes([byte]) for byte in range(256)), b"ab"]
    tekken = {
        "config": {"pattern": r"\w+|\W", "default_vocab_size": 261, "default_num_special_tokens": 4},
        "vocab": [{"token_bytes": b64encode(word).decode()} for word in words],
        "special_tokens": [{"rank": n, "token_str": text} for n, text in enumerate(["<unk>", "<s>", "</s>", "<pad>"])],
    }
    (tmp_path / "tekken.json").write_text(json.dumps(tekken))
    (tmp_path / "config.json").write_text("{}")
    (tmp_path / "chat_template.jinja").write_text("{{ bos_token }}{{ messages[0].content }}")
    monkeypatch.setitem(sys.modules, "transformers.integrations.mistral.tokenizer", None)
    with pytest.raises(ModelConfigError, match="pip install mistral-common"):
        from_directory(tmp_path, ())
    monkeypatch.undo()
    tokenizer = from_directory(tmp_path, ())
    assert tokenizer.encode("ab", add_special=True) == tokenizer.encode_chat([{"content": "ab"}]) == [1, 260]
    assert tokenizer.eos_ids == (2,)
    assert tokenizer_hash(tokenizer) == tokenizer_hash(open_outline(str(tmp_path)).tokenizer())
    (tmp_path / "tekken.json").write_text(json.dumps(tekken), "utf-8-sig")
    assert from_directory(tmp_path, ()).pieces == tokenizer.pieces
    (tmp_path / "tekken.json").write_text(json.dumps(tekken), "utf-16")
    with pytest.raises(ModelConfigError, match="save it as UTF-8"):
        from_directory(tmp_path, ())


def test_sentencepiece_merges_by_score_and_falls_back_to_bytes():
    assert pieces(SENTENCEPIECE, "abc bé") == "<s> ▁ a bc ▁b <0xC3> <0xA9>"
    tokenizer = from_gguf(SENTENCEPIECE)
    assert tokenizer.decode(tokenizer.encode("abc  bé\n</s>")) == " abc  bé\n"


def test_the_markers_of_phi3_take_the_white_space_behind_them():
    assert pieces(SENTENCEPIECE, "</s>\nb") == "<s> </s> ▁ <0x0A> b"
    assert pieces(replace(SENTENCEPIECE, architecture="phi3"), "</s>\nb") == "<s> </s> ▁b"


def test_the_switches_of_a_file_are_obeyed(tmp_path):
    with new_gguf(tmp_path / "model.gguf", "llama", {}, SENTENCEPIECE) as writer:
        writer.add_add_bos_token(False)
        writer.add_add_eos_token(True)
        writer.add_add_space_prefix(False)
    assert pieces(GgufFile(tmp_path / "model.gguf").tokenizer(), "abc") == "a bc </s>"


def test_a_usual_end_token_ends_a_text_though_the_file_does_not_name_it():
    assert from_gguf(SENTENCEPIECE).eos_ids == (2, PIECES.index("<end_of_turn>"))


def test_another_kind_of_vocabulary_is_refused():
    with pytest.raises(ModelConfigError, match=r"tokenizer\.ggml\.model 't5'"):
        from_gguf(replace(SENTENCEPIECE, model="t5"))


def test_a_control_token_in_a_message_stays_text_and_adds_no_space(tmp_path):
    stored = gguf_vocabulary.build(SENTENCEPIECE)
    stored.normalizer, stored.pre_tokenizer = None, pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    stored.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "chat_template.jinja").write_text("{% for m in messages %}{{ m.content }}</s>{% endfor %}")
    ids = from_directory(tmp_path, ()).encode_chat([{"role": "user", "content": "b<s>"}] * 2, add_special=True)
    assert " ".join(PIECES[token] for token in ids) == "<s> ▁b <s > </s> b <s > </s>"
