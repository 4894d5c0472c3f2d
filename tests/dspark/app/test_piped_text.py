"""Piped text arrives as it was written, in the encodings in which people save it."""

import gzip
import io
import sys

import pytest

from dspark.app.chat import piped_text, question
from dspark.errors import UserError

GERMAN = "Grüße aus Köln: „die Größe“ kostet 5 €.\n\tDanke\n"
RUSSIAN = "Секретное слово записано в этом файле. Никому его не говорите, пожалуйста.\n"
JAPANESE = "秘密の言葉はペリカンです。このファイルを誰にも見せないでください。\n"
CHINESE = "这个文件里有一个秘密。请不要把它告诉任何人。我们明天上午在办公室开会。\n"
SOURCE_CODE = "def main():\n    for i in range(10):\n        print(i)\n" * 30


@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_unicode_is_read_silently_whole_and_by_lines(encoding, line_end, monkeypatch, capsys):
    text = GERMAN + CHINESE + "🦙\n"
    raw = text.replace("\n", line_end).encode(encoding)
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(raw)))
    assert piped_text.decode(raw) == text
    assert list(piped_text.read_lines(None)) == text.splitlines()
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        (GERMAN, "cp1252"),
        ("café", "cp1252"),
        ("¿Qué año? Não, é a informação.", "cp1252"),
        ("Hasło zostało zapisane w tym pliku. Proszę, nie mów go nikomu, bo będą kłopoty.", "cp1250"),
        ("Děkuji za odpověď, přijedu ve čtvrtek.", "cp1250"),
        ("Köszönöm a választ, csütörtökön érkezem, időben.", "cp1250"),
        ("Hvala na odgovoru, doći ću u četvrtak.", "cp1250"),
        ("Mulţumesc pentru răspuns, vin şi eu joi.", "cp1250"),
        ("Yarın sabah İstanbul'a gideceğim, görüşürüz.", "cp1254"),
        ("Ačiū už atsakymą, atvyksiu ketvirtadienį.", "cp1257"),
        ("Paldies par atbildi, es ieradīšos ceturtdienā.", "cp1257"),
        ("Hasło zostało zapisane w tym pliku. Proszę, nie mów go nikomu, są z tym śmieszne kłopoty.", "iso8859_2"),
        ("Der Datenträger ist schreibgeschützt. Die Größe der Einträge kann nicht geändert werden.", "cp850"),
        (RUSSIAN, "cp866"),
        (f"{SOURCE_CODE}# Проверка значения\n", "cp1251"),
        (f"{SOURCE_CODE}# Děkuji za odpověď, přijedu ve čtvrtek.\n", "cp1250"),
        (f"{SOURCE_CODE}# 检查数值\n", "gb18030"),
        (RUSSIAN, "cp1251"),
        (RUSSIAN, "koi8_r"),
        (JAPANESE, "cp932"),
        (CHINESE, "gb18030"),
    ],
)
def test_a_code_page_is_guessed_and_named(text, encoding, capsys):
    assert piped_text.decode(text.encode(encoding)) == text
    assert "; --encoding names another" in capsys.readouterr().err


def test_a_japanese_text_may_have_a_lone_greek_letter():
    text = "これは新しいソフトウェアのβ版です。問題があれば、開発者に連絡してください。"
    assert piped_text.decode(text.encode("shift_jis")) == text


@pytest.mark.parametrize("line_end", ["\n", "\r"])
def test_a_late_line_shows_the_code_page(line_end):
    raw = f"x = 1{line_end}".encode() * 100_000 + RUSSIAN.encode("cp866")
    assert piped_text.decode(raw).endswith(RUSSIAN)


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Price: £100", "cp1252"),
        ("½ cup", "cp1252"),
        ("Perché non è venuto? Sarà già a casa.", "cp1252"),
        ("Il risultato è corretto e il test è passato.", "cp1252"),
        ("Il va à Paris", "cp1252"),
        ("20 °C, 5 µm", "cp1252"),
        ("Größe", "cp850"),
        ("Le fichier a été créé après la vérification.", "mac_roman"),
    ],
)
def test_an_ambiguous_encoding_needs_the_option(text, encoding):
    with pytest.raises(UserError, match=r"may be in .* --encoding"):
        piped_text.decode(text.encode(encoding))
    assert piped_text.decode(text.encode(encoding), encoding) == text


def test_a_cut_character_costs_only_itself(capsys):
    assert piped_text.decode(CHINESE.encode()[:-2]) == CHINESE[:-2] + "\ufffd"
    assert piped_text.decode(b"\xff" + GERMAN.encode()) == "\ufffd" + GERMAN
    assert "replaced" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("raw", "encoding", "said"),
    [
        (b"%PDF-1.7\n", None, "not text"),
        (gzip.compress(b"text", mtime=0), None, "not text"),
        (b"\x7fELF\x02\x01\x01\0\0\0\0\0", None, "not text"),
        (b"y\n" * 60, None, "more than"),
        (b"caf\xe9 au lait", "utf-8", "not valid utf-8 at byte 3"),
        (b"text", "klingon", "--encoding klingon"),
    ],
)
def test_what_cannot_be_sent_is_refused(raw, encoding, said, monkeypatch):
    monkeypatch.setattr(piped_text, "MAX_INPUT_BYTES", 100)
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
