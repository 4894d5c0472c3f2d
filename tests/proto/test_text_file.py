"""Small text files: however they were saved they mean the same, and what cannot be read says how to save it."""

from collections.abc import Callable
from pathlib import Path

import pytest

from dspark.process.access.api_keys import read_api_keys
from dspark_proto.conformance import read_known_failures
from dspark_proto.transports import TransportError
from dspark_proto.transports.curve import read_public_keys, read_secret_key
from dspark_proto.transports.security import read_secret
from dspark_proto.transports.text_file import TextFileError, decode, entries, plain_bytes
from dspark_spark.drafting.workers_file import parse

KEY = "rq:rM>}U?@Lns47E1%kR.o@n%FcmmsL/@{H8]yf7"
HASH_KEY = "0#" + KEY[2:]
MARK = b"\xef\xbb\xbf"

SAVED: dict[str, Callable[[bytes], bytes]] = {
    "as it was": lambda raw: raw,
    "mark": lambda raw: MARK + raw,
    "crlf": lambda raw: raw.replace(b"\n", b"\r\n"),
    "mark and crlf": lambda raw: MARK + raw.replace(b"\n", b"\r\n"),
    "cr": lambda raw: raw.replace(b"\n", b"\r"),
    "no last newline": lambda raw: raw.rstrip(b"\n"),
    "blank lines": lambda raw: b"\n \t\n" + raw + b"\n\n",
    "outer spaces": lambda raw: b"  " + raw.replace(b"\n", b" \t\n"),
    "two files in one": lambda raw: b"\n" + MARK + raw,
}


def _secret_key(path: Path) -> object:
    path.chmod(0o600)
    return read_secret_key(path)


def _api_keys(path: Path) -> object:
    path.chmod(0o600)
    return read_api_keys(path)


READERS: dict[str, tuple[str, Callable[[Path], object], object]] = {
    "API keys": (
        "# keys\nsk-one # phone\nsk#two\n",
        _api_keys,
        ("sk-one", "sk#two"),
    ),
    "workers": (
        "# workers\ntcp://a:1 # old\ntcp://b:2\n",
        lambda path: [line.address for line in parse(path.read_bytes(), path)],
        ["tcp://a:1", "tcp://b:2"],
    ),
    "CURVE clients": (
        f"# clients\n{KEY} # the first\n{HASH_KEY} second\n#{KEY}\n",
        read_public_keys,
        [KEY.encode(), HASH_KEY.encode()],
    ),
    "CURVE secret key": (f"# mine\n{KEY}\n", _secret_key, KEY.encode()),
    "known failures": (
        "# known\nDSP2-TST-002 zmq # why\n",
        lambda path: read_known_failures(decode(path.read_bytes(), path)).entries,
        {("DSP2-TST-002", "zmq")},
    ),
}


@pytest.mark.parametrize("saved", SAVED)
@pytest.mark.parametrize("reader", READERS)
def test_however_it_was_saved_it_means_the_same(tmp_path: Path, reader: str, saved: str) -> None:
    text, read, meaning = READERS[reader]
    path = tmp_path / "file"
    path.write_bytes(SAVED[saved](text.encode()))
    assert read(path) == meaning


@pytest.mark.parametrize("reader", READERS)
@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "latin-1"])
def test_another_encoding_is_refused_with_the_remedy(tmp_path: Path, reader: str, encoding: str) -> None:
    text, read, _ = READERS[reader]
    path = tmp_path / "file"
    path.write_bytes((text + "# für später\n").encode(encoding))
    with pytest.raises((ValueError, TransportError), match=rf"{path}: .*save .* as UTF-8"):
        read(path)


def test_errors_name_the_line(tmp_path: Path) -> None:
    for raw, line in ((b"\xe9\n", 1), (MARK + b"a\n\xe9", 2), (b"a\r\nb\xe9\n", 2), (b"a\n\n\nb \xe9", 4)):
        with pytest.raises(TextFileError, match=f"f: line {line}: byte 0xe9"):
            decode(raw, Path("f"))
    assert [entry.where for entry in entries(b"#\na\n\nb # c\n", Path("f"))] == ["f: line 2", "f: line 4"]


def test_a_hash_inside_a_value_stays() -> None:
    assert [e.text for e in entries(b"a#b\na b#c\n#d\n #e\nf\t#g\n", Path("f"))] == ["a#b", "a b#c", "f"]


TEXT = b"0123456789 # abcdef\nsecond line\n"


@pytest.mark.parametrize("saved", ["as it was", "mark", "crlf", "mark and crlf", "cr", "no last newline"])
def test_a_secret_is_the_same_however_its_text_was_saved(tmp_path: Path, saved: str) -> None:
    path = tmp_path / "secret"
    path.write_bytes(SAVED[saved](TEXT))
    path.chmod(0o600)
    assert read_secret(path) == TEXT.strip()
    path.write_bytes(SAVED[saved](TEXT).decode("utf-8-sig").encode("utf-16"))
    assert read_secret(path) == TEXT.strip()


@pytest.mark.parametrize(
    "raw",
    [
        MARK + b"\x01\r\n" + bytes(range(128, 160)),
        MARK + b"text\r\nwith a control \x02 character",
        b"\xff\xfe" + bytes(range(65, 97)),
        b"\xff\xfe" + bytes(range(200, 217)),
        b"\xe9t\xe9\r\n0123456789abcdef",
    ],
)
def test_a_secret_of_bytes_stays_as_it_is(raw: bytes) -> None:
    assert plain_bytes(raw) == raw
