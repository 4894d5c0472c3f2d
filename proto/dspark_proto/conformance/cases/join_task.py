"""Conformance cases (family TSK) for how a guest of the join protocol validates a task. Spec: SPEC.md 19.

A host (`dspark serve`) sends its guest (`dspark join`) a TASK that lists model files to fetch. Each file has *pieces*,
which are hashed byte ranges, and may have an *origin* on the model hub. A *description* is a file that holds no
weights, such as config.json. The guest must refuse any task that could make it write elsewhere, or download without
bound.

Each case gives its number, title, requirement, and the bug that it would catch.
"""

from collections.abc import Sequence
from functools import partial

from ..as_joiner import JoinerUnderTest, message, same
from ..record import CaseFamily, Role

TSK = CaseFamily("TSK", Role.GUEST)
Files = Sequence[dict[str, object]]
BLOCK = 4096
"""The alignment of pieces, in bytes."""
PIECE = 1 << 24
"""The size of the largest piece, in bytes."""


def _file(
    name: str = "a.safetensors", size: int = BLOCK, pieces: Sequence[tuple[int, int]] = ((0, BLOCK),), **more: object
) -> dict[str, object]:
    piece_fields = [{"offset": offset, "size": length, "digest": bytes(32)} for offset, length in pieces]
    return {"name": name, "size": size, "pieces": piece_fields, **more}


def _with_origin(**changes: str) -> Files:
    return [_file(origin={"repository": "org/name", "commit": "c" * 40, "name": "Q8/a.gguf"} | changes)]


def _complete_file(name: str, size: int, piece_bytes: int) -> dict[str, object]:
    """Describe a file of ``size`` bytes that is fully covered by pieces of `piece_bytes` bytes."""
    return _file(name, size, [(offset, min(piece_bytes, size - offset)) for offset in range(0, size, piece_bytes)])


def _judge(t: JoinerUnderTest, good: Files, *bad: Files) -> None:
    """Require that the guest refuses each list of ``bad`` files and accepts ``good``, for target and drafter."""
    for files_field in ("target_files", "drafter_files"):
        task = partial(message, "TASK", number=1, target="model")
        for files in bad:
            t.link()
            t.refuses_task(task(**{files_field: files}))
        t.link()
        t.takes(task(**{files_field: good}))
        same(t.sent, [], "the answers to a valid task")


@TSK.case(1, "a file name that is a path, code or a device", "REQ-TSK-1", "a host that writes where it likes")
def names(t: JoinerUnderTest) -> None:
    bad = ("../a.gguf", "/a.gguf", "a\\b.gguf", "c:a.gguf", ".a.gguf", "-a.gguf", "NUL.gguf", "a.py", "a.pt", "")
    _judge(t, [_file("config.json"), _file("model-00001-of-00002.safetensors")], *([_file(name)] for name in bad))


@TSK.case(2, "names that repeat, and a GGUF beside other kinds", "REQ-TSK-1", "a file that overwrites a checked one")
def one_model(t: JoinerUnderTest) -> None:
    good, *bad = ([_file("a.gguf"), _file(name)] for name in ("b.gguf", "a.gguf", "A.gguf", "config.json"))
    _judge(t, good, *bad)


@TSK.case(3, "an origin that leads elsewhere", "REQ-TSK-1", "a host that chooses an address")
def origins(t: JoinerUnderTest) -> None:
    repositories = (_with_origin(repository=repository) for repository in ("http://a/b", "../b", "a/b/c"))
    _judge(
        t,
        _with_origin(),
        *repositories,
        _with_origin(name="a/../b"),
        _with_origin(name="/a"),
        _with_origin(commit="main"),
    )


@TSK.case(4, "too many files or pieces", "REQ-TSK-2", "a task without bound")
def counts(t: JoinerUnderTest) -> None:
    files = [_complete_file(f"{number}.gguf", 32 * BLOCK, BLOCK) for number in range(256)]
    _judge(
        t, files, [*files[1:], _complete_file("a.gguf", 33 * BLOCK, BLOCK)], [_file(f"{n}.gguf") for n in range(257)]
    )


@TSK.case(5, "too long a file, piece or description", "REQ-TSK-2", "a download without bound")
def sizes(t: JoinerUnderTest) -> None:
    oversized_files = (
        _file(size=2**40 + 1),
        _complete_file("a.gguf", PIECE + 1, 2 * PIECE),
        _complete_file("config.json", 2**26 + 1, PIECE),
    )
    _judge(t, [_file(size=2**40), _complete_file("config.json", 2**26, PIECE)], *([file] for file in oversized_files))


@TSK.case(6, "pieces that are out of place, and a description with holes", "REQ-TSK-2", "bytes that no digest covers")
def places(t: JoinerUnderTest) -> None:
    bad_pieces = [(0, BLOCK)] * 2, [(BLOCK, BLOCK), (0, BLOCK)], [(2 * BLOCK, BLOCK)], [(1, BLOCK - 1)], [(0, 1)]
    good_files, *bad_files = (
        [_file(size=2 * BLOCK + 1, pieces=pieces)] for pieces in ([(0, BLOCK), (2 * BLOCK, 1)], *bad_pieces)
    )
    _judge(t, good_files, *bad_files, [_file("config.json", 2 * BLOCK)])
