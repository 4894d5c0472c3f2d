"""The bounds of a TASK."""

import pytest

from dspark_proto.join.fields import JoinError
from dspark_proto.join.messages import FRAME_BYTES_MAX, decode, encode
from dspark_proto.join.task import FILES_MAX, PIECE_BYTES_MAX, PIECES_MAX
from tests.proto.join_tasks import file, heard, piece

ORIGIN = {"repository": "org/name", "commit": "c" * 40, "name": "Q8/m.gguf"}
NAMES = ["../a.gguf", "/a.gguf", "a/b.gguf", "a\\b.gguf", "c:a.gguf", "..", "", ".a.gguf", "-a.gguf", "a.gguf\n"]
NAMES += ["NUL.gguf", "com1.x.gguf", "a.py", "mask_embedding.pt", "chat_template.jinja", "é.gguf", "a" * 99 + ".gguf"]
ORIGINS = [("repository", one) for one in ("http://a/b", "a/b/c", "../b", "a/..", "a/b?c", "a/b\n", "a/*")]
ORIGINS += [("name", one) for one in ("../a", "/a", "a/../b", "a?b", "a%2fb", "*")] + [("commit", "main")]
MANY = [piece(8192 * n) for n in range(PIECES_MAX // 2 + 1)]
BAD = [
    *(([file(name)], {}) for name in NAMES),
    *(([file(origin=ORIGIN | {key: value})], {}) for key, value in ORIGINS),
    ([file("a.gguf"), file("A.gguf")], {}),
    ([file("a.gguf"), file("config.json")], {}),
    ([file(f"{n}.gguf") for n in range(FILES_MAX + 1)], {}),
    ([file(name, size=1 << 30, pieces=MANY) for name in ("a.gguf", "b.gguf")], {}),
    ([file(size=1 << 41)], {}),
    ([file(size=4095)], {}),
    ([file(size=8192, pieces=[piece(1)])], {}),
    ([file(size=8192, pieces=[piece(0, 1)])], {}),
    ([file(size=8192, pieces=[piece(), piece()])], {}),
    ([file(size=1 << 30, pieces=[piece(0, 2 * PIECE_BYTES_MAX)])], {}),
    ([file("config.json", size=1 << 20)], {}),
    ([file("config.json", size=5 << 24, pieces=[piece(n << 24, 1 << 24) for n in range(5)])], {}),
    *(([file()], {"options": one}) for one in ({"slots": 257}, {"slots": "--tp"}, {"stop_below": float("nan")})),
    ([file()], {"form": "../"}),
]


def test_what_is_out_of_bounds_is_no_task():
    assert heard(file(origin=ORIGIN), file("config.json"), options={"answers_folder": "/tmp"}).size == 8192
    for files, fields in BAD:
        with pytest.raises(JoinError, match="a bad TASK"):
            heard(*files, **fields)


def test_the_longest_task_fits_into_a_frame():
    origin = {"repository": f"{'a' * 96}/{'b' * 96}", "commit": "c" * 40, "name": "n" * 255}
    pieces = [piece(2**39 + (n << 24), 1 << 24) for n in range(PIECES_MAX // FILES_MAX // 2)]
    files = [file(f"{n:088}.safetensors", size=2**40, pieces=pieces, origin=origin) for n in range(FILES_MAX)]
    task = heard(*files, drafter_files=files, target="😀" * 1000, reason="😀" * 1000).numbered()
    assert len(frame := encode(task)) <= FRAME_BYTES_MAX
    assert decode(frame) == task


def test_the_number_follows_the_content_alone():
    tasks = heard(file()), heard(file(), number=2), heard(file(content=b"y")), heard(file(), options={"slots": 1})
    first, *others = (task.numbered().number for task in tasks)
    assert [number == first for number in others] == [True, False, False]
