"""Replies with rows of one entry take a short way, which accepts and refuses what the long one does."""

from types import SimpleNamespace

import numpy as np
import pytest

from dspark.sampling.audit import AuditPlan
from dspark.sampling.dyadic import OneHotRows, greedy_row, pack_rows
from dspark.sampling.row import MASS, RowError
from dspark_spark.drafting.proposals import read_proposal

VOCAB, TOKENS = 300, [7, 0, 299]


def reply(tokens=TOKENS, entries=(1, 1, 1), ids=None, q=(1, 1, 1)):
    ids, q = (np.array(values, kind).data.cast("B") for values, kind in ((ids or tokens, "<i4"), (q, "<f4")))
    return SimpleNamespace(tokens=tokens, entries=entries, ids=ids, q=q, depth=3, support=1, confidences=[MASS] * 3)


def test_the_bytes_are_those_of_packed_rows():
    ids, q, entries = np.empty((3, 1), "<i4"), np.empty((3, 1), "<f4"), np.empty(3, np.int32)
    pack_rows([greedy_row(token) for token in TOKENS], 1, ids, q, entries)
    assert OneHotRows(TOKENS).on_wire() == (entries.tolist(), ids.tobytes(), q.tobytes())


def test_the_rows_of_a_sound_reply_can_be_cut_and_read():
    rows = read_proposal(reply(), VOCAB).cut(2).rows
    assert [(row.ids.tolist(), row.counts.tolist()) for row in rows] == [([7], [MASS]), ([0], [MASS])]


@pytest.mark.parametrize(
    ("change", "code"),
    [
        ({"tokens": [7, 0, VOCAB]}, "id_range"),
        ({"tokens": [7, -1, 3]}, "id_range"),
        ({"ids": [7, 0, 298]}, "zero_at_token"),
        ({"entries": (1, 0, 1)}, "entries"),
        ({"q": (1, 1, 0.5)}, "wrong_sum"),
        ({"q": (1, np.nan, 1)}, "not_finite"),
    ],
)
def test_every_fault_is_named(change, code):
    with pytest.raises(RowError, match=code):
        read_proposal(reply(**change), VOCAB)


@pytest.mark.parametrize("rate", [0.0, 0.3, 1.0])
def test_they_count_as_audited_as_often_as_other_rows(rate):
    together, one_by_one = AuditPlan(rate, 5), AuditPlan(rate, 5)
    counts = [together.count_audited(rows) for rows in range(9)]
    assert counts == [sum(one_by_one.wants_next() for _ in range(rows)) for rows in range(9)]
