"""The golden vectors in proto/vectors: other implementations are held to the same files."""

import json
from pathlib import Path
from typing import Any

import pytest
from wire_pairs import write_reply

from dspark_proto import (
    ErrorCode,
    MessageType,
    RemoteProtocolError,
    ReplyLayout,
    decode_frame,
    encode_frame,
    prefix_digest,
)
from dspark_proto.capture.explain import explain_frame
from dspark_proto.capture.own_drafter import OwnDrafter
from dspark_proto.capture.reader import read_frames
from dspark_proto.capture.records import Direction, TransportKind
from dspark_proto.capture.replay import replay
from dspark_proto.capture.writer import CaptureWriter
from dspark_proto.checksums import pieces_checksum
from dspark_proto.messages import Row
from dspark_proto.registry import Checksum
from dspark_proto.rows import RowRecords, check_reply

ROOT = Path(__file__).parents[2] / "proto"


def load(suite: str, version: str = "2.0") -> list[dict[str, Any]]:
    document = json.loads((ROOT / "vectors" / f"{suite}.json").read_text())
    assert (document["suite"], document["wire_version"]) == (suite, version)
    vectors: list[dict[str, Any]] = document["vectors"]
    return vectors


FRAMES, REFUSALS, DIGESTS, ROWS = load("frames"), load("refusals"), load("digests"), load("rows")
WITHOUT_TAPS = load("without_taps", "2.1")
FINAL_NORM = load("final_norm", "2.2")


def shown(value: Any) -> Any:
    """A control value as the vectors write it: byte strings as {"hex": ...}."""
    if isinstance(value, bytes):
        return {"hex": value.hex()}
    return [shown(one) for one in value] if isinstance(value, list) else value


@pytest.mark.parametrize("vector", [*FRAMES, *WITHOUT_TAPS, *FINAL_NORM], ids=lambda vector: vector["id"])
def test_frame_decodes_and_encodes_again(vector: dict[str, Any]) -> None:
    frame = decode_frame(bytes.fromhex(vector["frame_hex"]))
    prefix = frame.prefix
    assert prefix.type.name == vector["type"]
    assert [prefix.slot, prefix.generation, prefix.round] == vector["key"]
    assert shown(frame.message.values()) == vector["control"]
    assert [body.hex() for body in frame.bodies] == vector["bodies_hex"]
    assert encode_frame(frame.message, prefix.key, frame.bodies).hex() == vector["frame_hex"]


@pytest.mark.parametrize("vector", REFUSALS, ids=lambda vector: vector["id"])
def test_refusal(vector: dict[str, Any]) -> None:
    with pytest.raises(RemoteProtocolError) as caught:
        decode_frame(bytes.fromhex(vector["frame_hex"]))
    assert caught.value.code is ErrorCode[vector["error"]]
    assert vector["hunts"]


@pytest.mark.parametrize("vector", DIGESTS, ids=lambda vector: vector["id"])
def test_digest(vector: dict[str, Any]) -> None:
    assert prefix_digest(vector["tokens"]).hex() == vector["digest_hex"]


@pytest.mark.parametrize("vector", load("checksums"), ids=lambda vector: vector["id"])
def test_checksums_of_the_compiled_codec(vector: dict[str, Any]) -> None:
    data = bytes.fromhex(vector["data_hex"])
    for kind in Checksum:
        assert pieces_checksum(kind, [data]).hex() == vector[f"{kind.name.lower()}_hex"]


@pytest.mark.parametrize("vector", ROWS, ids=lambda vector: vector["id"])
def test_reply_block(vector: dict[str, Any]) -> None:
    """Sizes, records and crcs; whether the values are dyadic rows is another layer's question (`test_codec_pipe`)."""
    block = memoryview(bytes.fromhex(vector["block_hex"]))
    support, vocab_size, error = vector["support"], vector["vocab_size"], vector.get("error", "")
    layout = ReplyLayout(vector["depth"], support, 0 if support else vocab_size)
    assert (len(block) == layout.total_bytes) is (error != "WRONG_SIZE")
    if error.startswith("BAD_ROW"):
        with pytest.raises(RemoteProtocolError) as caught:
            check_reply(block, layout, vocab_size)
        assert caught.value.code is ErrorCode[error]
    elif error != "WRONG_SIZE":
        _written_again(block, layout, check_reply(block, layout, vocab_size), vector.get("value"))


def _written_again(
    block: memoryview, layout: ReplyLayout, records: RowRecords, value: dict[str, list[int]] | None
) -> None:
    """The records are those of the vector, and a writer makes the same bytes of them."""
    if value is not None:
        assert records._asdict() == {name: tuple(column) for name, column in value.items()}
    again = memoryview(bytearray(len(block)))
    ids, q = block[layout.ids_offset : layout.q_offset], block[layout.q_offset :]
    write_reply(again, layout, records.tokens, records.entries, ids, q, records.confidences)
    assert again == block


@pytest.mark.parametrize("names", [("ROW-1",), ("ROW-2", "ROW-3")])
def test_rows_of_the_frame_vectors_are_a_reply(names: tuple[str, ...]) -> None:
    rows = [decode_frame(bytes.fromhex(v["frame_hex"])) for v in FRAMES if v["id"] in names]
    message = rows[0].message
    assert isinstance(message, Row)
    layout = ReplyLayout(message.depth, message.support, 0 if message.support else message.bodies[-1].entries)
    block = memoryview(bytearray(layout.total_bytes))
    for row in rows:
        assert isinstance(row.message, Row)
        spans = layout.spans(row.message.first_row, row.message.row_count)
        for (start, length), body in zip(spans, row.bodies, strict=True):
            block[start : start + length] = body
    assert len(check_reply(block, layout, 1000).tokens) == message.depth


@pytest.mark.parametrize(
    ("vectors", "taps"),
    [(WITHOUT_TAPS, "compat.tap_layers ()"), (FINAL_NORM, "65535 is the one behind the final norm")],
)
def test_the_vectors_of_a_minor_version_are_a_connection_that_is_explained_and_replayed(
    tmp_path: Path, vectors: list[dict[str, Any]], taps: str
) -> None:
    with CaptureWriter(tmp_path / "a.dspcap") as writer:
        for vector in vectors:
            direction = Direction.DOWN if vector["type"] in ("ACCEPT", "ROW", "COMPLETION") else Direction.UP
            writer.frame(direction, TransportKind.INPROC, 0, bytes.fromhex(vector["frame_hex"]))
    entries = read_frames(tmp_path / "a.dspcap")
    report = replay(entries, OwnDrafter(entries), timeout_ms=30)
    assert (report.differences, report.identical) == ([], 2)
    text = "\n".join(line for entry in entries for line in explain_frame(entry.content))
    assert taps in text
    assert "first [42, 8, 9, 10]" in text


def test_the_scoped_digest_of_the_specification() -> None:
    assert f"is `{prefix_digest([5, 6, 7], b'tenant-1').hex()}`" in (ROOT / "SPEC.md").read_text()


def test_every_message_type_has_a_vector() -> None:
    assert {vector["type"] for vector in FRAMES} == {kind.name for kind in MessageType}


def test_each_refusal_names_a_bug_of_its_own() -> None:
    hunted = [vector["hunts"] for vector in REFUSALS]
    assert len(set(hunted)) == len(hunted)
    assert all(len(bug.split()) >= 5 for bug in hunted)


def test_ids_are_unique_and_requirements_exist_in_the_specification() -> None:
    vectors = [*FRAMES, *REFUSALS, *DIGESTS, *ROWS, *WITHOUT_TAPS, *FINAL_NORM]
    assert len({vector["id"] for vector in vectors}) == len(vectors)
    specification = (ROOT / "SPEC.md").read_text()
    for vector in vectors:
        assert f"{{#{vector['requirement']}}}" in specification, vector["id"]
