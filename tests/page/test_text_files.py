"""How the page decodes attached text files, in Node."""

from tests.page.node import run_script

SCRIPT = """
import { decodeTextFile } from "./text_files.mjs";
console.log(JSON.stringify(cases.map((bytes) => {
  try {
    return decodeTextFile(new Uint8Array(bytes));
  } catch (error) {
    return error.message;
  }
})));
"""
TEXT = "  Grüße;café\n\n1;2\t"


def decode(*files):
    return run_script(SCRIPT, [list(content) for content in files])


def test_unicode_with_any_line_ends_gives_the_same_text():
    files = [
        f"{mark}{TEXT}\n".replace("\n", line_end).encode(encoding)
        for encoding in ("utf-8", "utf-16-le", "utf-16-be")
        for mark in ("", "\ufeff")
        for line_end in ("\n", "\r\n", "\r", "\r\r\n")
    ]
    assert decode(*files) == [{"text": TEXT}] * len(files)


def test_a_guess_or_a_repair_is_reported():
    western, damaged = decode(TEXT.encode("cp1252"), TEXT.encode() + b"\xc3")
    assert western["text"] == TEXT
    assert "windows-1252" in western["warning"]
    assert damaged["text"] == TEXT + "\ufffd"
    assert "replaced" in damaged["warning"]


def test_what_is_no_text_is_refused():
    empty, *binary = decode(b"\xef\xbb\xbf\r\n", b"%PDF-1.7", b"PK\x03\x04", b"\x7fELF\0\0\0\0")
    assert empty == "is empty"
    assert all("save it as UTF-8 text" in error for error in binary)
