"""Every ctypes structure that mirrors one of dspark's C structures has the same fields, offsets, sizes and kinds.

A mismatch raises no error at run time: the C code would just read the wrong bytes. So the compiler checks assertions
that are generated from the Python side.
"""

import ctypes
import re
import subprocess

import numpy as np
import pytest

from dspark.drafters.answers import recall
from dspark.drafters.blocks import draft_source, packed_drafter, phrases
from dspark.native import kernels, step_library
from tests.dspark.native.compiler import COMPILER, NATIVE

pytestmark = [pytest.mark.system, pytest.mark.skipif(COMPILER is None, reason="needs a C compiler")]

# These are the results of __builtin_classify_type, in GCC and clang alike.
INTEGER, POINTER, FLOAT, STRUCTURE = 1, 5, 8, 12


def structures_in(module):
    classes = [value for value in vars(module).values() if isinstance(value, type)]
    return [one for one in classes if issubclass(one, ctypes.Structure) and one.__module__ == module.__name__]


def snake_case(name):
    return re.sub(r"(?<=.)([A-Z])", r"_\1", name).lower()


class ChainSampler(ctypes.Structure):
    """`ChainDraws` packs these fields in this order, without a ctypes structure."""

    _fields_ = (
        *((name, ctypes.c_void_p) for name in ("draft_ids", "scratch", "chain", "entries", "confidences")),
        ("draft_vocab_size", ctypes.c_int64),
    )


MIRRORS = {
    "rows.h": {"DraftSource": kernels.NativeDraftSource},
    "answers.c": {"Recall": recall._Native, "Candidates": np.ctypeslib.as_ctypes_type(recall.CANDIDATES_DTYPE)},
    "chain.c": {"Sampler": ChainSampler, "Heads": packed_drafter.NativeHeads, "BlockDraftSource": draft_source._Native},
    "phrases.c": {"Phrases": phrases._Native},
    "step/step.h": {
        snake_case(mirror.__name__): mirror
        for mirror in structures_in(step_library)
        if mirror is not step_library.Exchange
    },
    "step/ranks/shared_memory.c": {"exchange": step_library.Exchange},
}
"""For each C file, the names of its structures with their mirrors."""


def kind_of(field_type):
    if issubclass(field_type, ctypes.Structure):
        return STRUCTURE
    if issubclass(field_type, ctypes.c_void_p | ctypes._Pointer | ctypes.Array):  # an array decays to a pointer
        return POINTER
    return FLOAT if field_type in (ctypes.c_float, ctypes.c_double) else INTEGER


def layout_assertions(c_name, mirror):
    yield f'_Static_assert(sizeof({c_name}) == {ctypes.sizeof(mirror)}, "size of {c_name}");'
    for name, field_type in mirror._fields_:
        field = getattr(mirror, name)
        member = f"(({c_name} *)0)->{name}"
        yield f'_Static_assert(__builtin_offsetof({c_name}, {name}) == {field.offset}, "offset of {name}");'
        yield f'_Static_assert(sizeof({member}) == {field.size}, "size of {name}");'
        yield f'_Static_assert(__builtin_classify_type({member}) == {kind_of(field_type)}, "kind of {name}");'


def compiler_errors(file, mirrors):
    lines = [f'#include "{NATIVE / file}"']
    for c_name, mirror in mirrors.items():
        lines += layout_assertions(c_name, mirror)
    command = [COMPILER, "-std=gnu11", "-fsyntax-only", "-w", "-xc", "-"]
    return subprocess.run(command, input="\n".join(lines), capture_output=True, text=True).stderr


@pytest.mark.parametrize("file", MIRRORS)
def test_mirrors_have_the_layout_of_their_c_structures(file):
    assert compiler_errors(file, MIRRORS[file]) == ""


def test_setting_a_field_that_does_not_exist_is_an_error():
    for mirror in structures_in(step_library):
        with pytest.raises(AttributeError):
            mirror().misspelt = 1


SEGMENT_FIELDS = [
    (name, ctypes.c_int64)
    for name in ("slot", "start_position", "first_row", "row_count", "state_position_before", "state_position_after")
]
"""`PackedNetwork` writes a segment as six integers in this order, without a ctypes structure."""


def segment_errors(fields):
    return compiler_errors("step/step.h", {"segment": type("Segment", (ctypes.Structure,), {"_fields_": fields})})


def test_a_segment_is_six_integers():
    assert segment_errors(SEGMENT_FIELDS) == ""


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (SEGMENT_FIELDS[:-1], "size of segment"),
        (SEGMENT_FIELDS[::-1], "offset of slot"),
        ([("slot", ctypes.c_int32), *SEGMENT_FIELDS[1:]], "size of slot"),
        ([("slot", ctypes.c_double), *SEGMENT_FIELDS[1:]], "kind of slot"),
    ],
)
def test_a_wrong_mirror_is_found(fields, error):
    assert error in segment_errors(fields)
