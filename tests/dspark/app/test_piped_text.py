"""Piped text arrives as it was written, in the encodings in which people save it."""

import gzip
import io
import re
import sys

import pytest

from dspark.app.chat import piped_text, question
from dspark.errors import UserError

GERMAN = "Grüße aus Köln: „die Größe“ kostet 5 €.\n\tDanke\n"
RUSSIAN = "Секретное слово записано в этом файле. Никому его не говорите, пожалуйста.\n"
JAPANESE = "秘密の言葉はペリカンです。このファイルを誰にも見せないでください。\n"
CHINESE = "这个文件里有一个秘密。请不要把它告诉任何人。我们明天上午在办公室开会。\n"


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_a_marked_text_is_read_silently_whole_and_by_lines(encoding, line_end, monkeypatch, capsys):
    text = GERMAN + CHINESE + "🦙\n"
    raw = ("\ufeff" + text).replace("\n", line_end).encode(encoding)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(raw)))
    assert piped_text.decode(raw) == piped_text.decode(raw, "cp1252") == piped_text.decode(text.encode()) == text
    assert list(piped_text.read_lines(None)) == text.splitlines()
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("naïve résumé", "cp1252"),
        ("¥500", "cp1252"),
        ("什么时候", "gbk"),
        ("Größe", "cp850"),
        ("Le fichier a été créé après la vérification.", "mac_roman"),
        (GERMAN, "utf-16-le"),
        ("plain words\nin two lines", "utf-16-be"),
    ],
)
def test_any_other_text_needs_the_option(text, encoding, monkeypatch):
    raw = text.encode(encoding)
    with pytest.raises(UserError, match="such as --encoding"):
        piped_text.decode(raw)
    assert piped_text.decode(raw, encoding) == text
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(raw)))
    assert list(piped_text.read_lines(encoding)) == text.splitlines()


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (GERMAN, "cp1252"),
        (RUSSIAN, "cp866"),
        (RUSSIAN, "cp1251"),
        (JAPANESE, "cp932"),
        (CHINESE, "gb18030"),
        (GERMAN, "utf-16-le"),
    ],
)
def test_the_suggested_encoding_reads_a_few_sentences(text, encoding):
    with pytest.raises(UserError) as refusal:
        piped_text.decode(text.encode(encoding))
    suggested_encoding = re.search(r"--encoding ([\w-]+)", str(refusal.value))[1]
    assert piped_text.decode(text.encode(encoding), suggested_encoding) == text


@pytest.mark.parametrize(
    ("raw", "encoding", "said"),
    [
        (b"%PDF-1.7\n", None, "not text"),
        (gzip.compress(b"text", mtime=0), None, "not text"),
        (b"\x7fELF\x02\x01\x01\0\0\0\0\0", None, "not text"),
        (b"y\n" * 600, None, "more than"),
        (b"caf\xe9 au lait", "utf-8", "not valid utf-8 at byte 3"),
        (CHINESE.encode()[:-2], None, "not valid utf-8 at byte 102: .*iconv -c"),
        (b"text", "klingon", "--encoding klingon"),
    ],
)
def test_what_cannot_be_sent_is_refused(raw, encoding, said, monkeypatch):
    monkeypatch.setattr(piped_text, "MAX_INPUT_BYTES", 1000)
    with pytest.raises(UserError, match=said):
        piped_text.decode(raw, encoding)


def test_a_model_is_told_from_a_question(tmp_path):
    (spaced := tmp_path / "my model").mkdir()
    for name in ("embedded", "qwen3:8b", "Org/Name-GGUF:Q4_K_M", "./modèle.gguf", r"C:\models\x", str(spaced)):
        assert question.split_model(name, ["why"]) == (name, ["why"])
    for text in ("Why?", "Summarise.", "What is TCP/IP", "你好", "long " * 2000):
        assert question.split_model(text, []) == (None, [text])


def test_a_long_run_of_carriage_returns_is_read_at_once():
    assert piped_text.decode(b"a\r\r\nb" + b"\r" * 1_000_000) == "a\nb" + "\n" * 1_000_000


def test_a_mark_holds_for_the_following_lines(monkeypatch):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("Größe\nGröße\n".encode("utf-8-sig"))))
    assert list(piped_text.read_lines("cp1252")) == ["Größe", "Größe"]
