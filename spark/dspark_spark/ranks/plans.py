"""What rank 0 tells the other ranks to do. Caches are numbered in the order in which they were made."""

from __future__ import annotations

from typing import Literal, TypeAlias

from msgspec import Struct

from dspark.models.segments import Segment
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy

Rule: TypeAlias = Literal["greedy", "match", "block", "token"]


class _Plan(Struct, tag=True, array_like=True):
    pass


class Load(_Plan):
    """The first plan. Only rank 0 knows the drafter, whose depth adds to the positions."""

    max_positions: int


class NewCache(_Plan):
    slots: int
    length: int
    pool: int | None


class CopyRows(_Plan):
    cache: int
    source: int
    slot: int
    count: int
    start: int


class FreeSlot(_Plan):
    cache: int
    slot: int
    keep: int


class SaveRows(_Plan):
    """Each rank keeps its share under this name, and first drops those of the names that are `gone`."""

    cache: int
    slot: int
    count: int
    start: int
    name: int
    gone: list[int]


class RestoreRows(_Plan):
    cache: int
    name: int
    slot: int
    count: int
    start: int


class SaveState(_Plan):
    """Each rank saves its share of a recurrent state. `name` and `gone` are as in `SaveRows`."""

    cache: int
    slot: int
    position: int
    name: int
    gone: list[int]


class RestoreState(_Plan):
    cache: int
    name: int
    slot: int


class Forward(_Plan):
    cache: int
    segments: list[Segment]
    logit_rows: list[int]


class Case(Struct, array_like=True):
    """One request's round to verify.

    `first_row` indexes the logits of the last pass. `q` holds the ids and counts of each draft distribution.
    """

    slot: int
    first_row: int
    rule: Rule
    policy: SamplingPolicy
    is_edited: bool
    keys: Keys
    anchor_position: int
    drafts: list[int]
    q: list[tuple[bytes, bytes]]


class Judge(_Plan):
    cases: list[Case]


class Fetch(_Plan):
    """Whole rows of the last pass, for rank 0."""

    rows: list[int]


CachePlan: TypeAlias = NewCache | CopyRows | FreeSlot | SaveRows | RestoreRows | SaveState | RestoreState
Plan: TypeAlias = CachePlan | Forward | Judge | Fetch
