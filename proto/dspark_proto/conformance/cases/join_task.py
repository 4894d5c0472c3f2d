"""Conformance cases (family TSK) for how a guest of the join protocol validates a task. Spec: SPEC.md 19.

A host (`dspark serve`) sends its guest (`dspark join`) a TASK that lists model files to fetch. Each file has *pieces*,
which are hashed byte ranges, and may have an *origin* on the model hub. A *description* is a file without weights, such
as config.json. The guest must refuse any task that could make it write elsewhere, or download without bound.

Each case gives its number, title, requirement, and the bug that it would catch.
"""

from collections.abc import Sequence
from functools import partial

from ..as_joiner import JoinHarness, encode, expect_equal
from ..record import CaseFamily, Role

TSK = CaseFamily("TSK", Role.GUEST)
Files = Sequence[dict[str, object]]
BLOCK = 4096
"""The alignment of pieces, in bytes."""
MAX_PIECE_BYTES = 1 << 24


def _file(
    name: str = "a.safetensors",
    size: int = BLOCK,
    pieces: Sequence[tuple[int, int]] = ((0, BLOCK),),
    **other_fields: object,
) -> dict[str, object]:
    """Describe a file as a TASK does. Each of ``pieces`` is (offset, length)."""
    piece_fields = [{"offset": offset, "size": length, "digest": bytes(32)} for offset, length in pieces]
    return {"name": name, "size": size, "pieces": piece_fields, **other_fields}


def _with_origin(**changes: str) -> Files:
    return [_file(origin={"repository": "org/name", "commit": "c" * 40, "name": "Q8/a.gguf"} | changes)]


def _complete_file(name: str, size: int, piece_bytes: int) -> dict[str, object]:
    """Describe a file of ``size`` bytes that is fully covered by pieces of `piece_bytes` bytes."""
    return _file(name, size, [(offset, min(piece_bytes, size - offset)) for offset in range(0, size, piece_bytes)])


def _check_file_lists(harness: JoinHarness, good: Files, bad: Sequence[Files]) -> None:
    """Require that the guest accepts the files ``good``, and refuses each list in ``bad``, for target and drafter."""
    for files_field in ("target_files", "drafter_files"):
        task = partial(encode, "TASK", number=1, target="model")
        for files in bad:
            harness.start_link_with_hellos()
            harness.expect_task_refused(task(**{files_field: files}))
        harness.start_link_with_hellos()
        harness.expect_accepted(task(**{files_field: good}))
        expect_equal(harness.outbox, [], "the answers to a valid task")


@TSK.case(1, "a file name that is a path, code or a device", "REQ-TSK-1", "a host that writes where it likes")
def unsafe_file_names(harness: JoinHarness) -> None:
    bad_names = ("../a.gguf", "/a.gguf", "a\\b.gguf", "c:a.gguf", ".a.gguf", "-a.gguf", "NUL.gguf", "a.py", "a.pt", "")
    good = [_file("config.json"), _file("model-00001-of-00002.safetensors")]
    _check_file_lists(harness, good, bad=[[_file(name)] for name in bad_names])


@TSK.case(2, "names that repeat, and a GGUF beside other kinds", "REQ-TSK-1", "a file that overwrites a checked one")
def conflicting_files(harness: JoinHarness) -> None:
    bad = [[_file("a.gguf"), _file(name)] for name in ("a.gguf", "A.gguf", "config.json")]
    _check_file_lists(harness, good=[_file("a.gguf"), _file("b.gguf")], bad=bad)


@TSK.case(3, "an origin that leads elsewhere", "REQ-TSK-1", "a host that chooses an address")
def unsafe_origins(harness: JoinHarness) -> None:
    bad = [_with_origin(repository=repository) for repository in ("http://a/b", "../b", "a/b/c")]
    bad += [_with_origin(name="a/../b"), _with_origin(name="/a"), _with_origin(commit="main")]
    _check_file_lists(harness, good=_with_origin(), bad=bad)


@TSK.case(4, "too many files or pieces", "REQ-TSK-2", "a task without bound")
def count_limits(harness: JoinHarness) -> None:
    files = [_complete_file(f"{number}.gguf", 32 * BLOCK, BLOCK) for number in range(256)]
    too_many_pieces = [*files[1:], _complete_file("a.gguf", 33 * BLOCK, BLOCK)]
    too_many_files = [_file(f"{number}.gguf") for number in range(257)]
    _check_file_lists(harness, good=files, bad=[too_many_pieces, too_many_files])


@TSK.case(5, "too long a file, piece or description", "REQ-TSK-2", "a download without bound")
def size_limits(harness: JoinHarness) -> None:
    oversized_files = (
        _file(size=2**40 + 1),
        _complete_file("a.gguf", MAX_PIECE_BYTES + 1, 2 * MAX_PIECE_BYTES),
        _complete_file("config.json", 2**26 + 1, MAX_PIECE_BYTES),
    )
    good = [_file(size=2**40), _complete_file("config.json", 2**26, MAX_PIECE_BYTES)]
    _check_file_lists(harness, good, bad=[[file] for file in oversized_files])


@TSK.case(6, "pieces that are out of place, and a description with holes", "REQ-TSK-2", "bytes that no digest covers")
def misplaced_pieces(harness: JoinHarness) -> None:
    bad_pieces = [(0, BLOCK)] * 2, [(BLOCK, BLOCK), (0, BLOCK)], [(2 * BLOCK, BLOCK)], [(1, BLOCK - 1)], [(0, 1)]
    good = [_file(size=2 * BLOCK + 1, pieces=[(0, BLOCK), (2 * BLOCK, 1)])]
    bad = [[_file(size=2 * BLOCK + 1, pieces=pieces)] for pieces in bad_pieces]
    _check_file_lists(harness, good, bad=[*bad, [_file("config.json", 2 * BLOCK)]])
