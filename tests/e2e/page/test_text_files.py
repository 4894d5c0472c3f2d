"""How the page decodes attached text files, in Node."""

from tests.e2e.page.node import run_script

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
        for encoding, mark in (("utf-8", ""), ("utf-8", "\ufeff"), ("utf-16-le", "\ufeff"), ("utf-16-be", "\ufeff"))
        for line_end in ("\n", "\r\n", "\r", "\r\r\n")
    ]
    assert decode(*files) == [TEXT] * len(files)


def test_another_encoding_is_refused_and_never_guessed():
    errors = decode(TEXT.encode("cp1252"), "Příliš".encode("cp1250"), TEXT.encode("utf-16-le"), TEXT.encode() + b"\xc3")
    assert all("save it as UTF-8 text" in error for error in errors)


def test_what_is_no_text_is_refused():
    empty, *binary = decode(b"\xef\xbb\xbf\r\n", b"%PDF-1.7", b"PK\x03\x04\x14\0", b"\x7fELF\0\0\0\0")
    assert empty == "is empty"
    assert all("save it as UTF-8 text" in error for error in binary)
