"""The messages (*plans*) with which rank 0 tells the other ranks to run a forward pass or to change a KV cache.

A *slot* is one request's region of a KV cache. In the names of cache plans, *rows* are KV entries. Rank 0 gives each KV
cache an integer *name*, and also each piece of data that the ranks offload (*save*) from a cache.

Plans travel as msgpack, and are decoded only into these types. `plan_checks` checks what their annotations cannot.
"""

from typing import Annotated

from msgspec import Meta, Struct

from dspark.models.segments import Segment
from dspark.sampling.target_shards import Query

MAX_SLOTS = 1 << 16
MAX_SAVED_ARRAYS = 8
"""The most arrays that one rank may have in a piece of saved data."""
MAX_REFUSAL_BYTES = 512
"""The limit on the text in which a rank says why it cannot load a checkpoint."""

Count = Annotated[int, Meta(ge=0)]
Length = Annotated[int, Meta(ge=1, lt=1 << 31)]


class _Plan(Struct, tag=True, array_like=True):
    pass


class Load(_Plan):
    """The first plan: each rank loads its share of the model, for `max_positions` positions.

    Only rank 0 knows that number, because the drafter's depth adds to it.
    """

    max_positions: Length


class NewCache(_Plan):
    """Each rank drops the KV caches named in `gone`, and then makes a KV cache with the name `cache`.

    `length` is the number of positions in each slot, and `pool` the number that all slots may hold together.
    Only a `PagedWindowTarget` is given `max_prefill_tokens`.
    """

    cache: int
    slots: Annotated[int, Meta(ge=1, le=MAX_SLOTS)]
    length: Length
    pool: Count | None
    gone: list[int]
    max_prefill_tokens: Count | None = None


class CopyRows(_Plan):
    """Each rank copies the KV entries [start, count) from the slot `source` to `slot`."""

    cache: int
    source: Count
    slot: Count
    count: Count
    start: Count


class FreeSlot(_Plan):
    """Each rank frees a slot's memory after its first `keep` entries."""

    cache: int
    slot: Count
    keep: Count


class SaveRows(_Plan):
    """Each rank drops the saved data named in `gone`, then saves its share of the entries [start, count) as `name`."""

    cache: int
    slot: Count
    count: Count
    start: Count
    name: int
    gone: list[int]


class RestoreRows(_Plan):
    """Each rank writes the KV entries [start, count) that it keeps under this name into a slot."""

    cache: int
    name: int
    slot: Count
    count: Count
    start: Count


class SaveState(_Plan):
    """Each rank saves its share of a recurrent state. `name` and `gone` are as in `SaveRows`."""

    cache: int
    slot: Count
    position: Count
    name: int
    gone: list[int]


class RestoreState(_Plan):
    """Each rank writes the recurrent state that it keeps under this name into a slot."""

    cache: int
    name: int
    slot: Count


class Collect(_Plan):
    """Each rank sends what it has saved under this name to rank 0, which writes it to `--prefix-cache-dir`."""

    name: int


class Distribute(_Plan):
    """Rank 0 sends each rank its share of a prefix that was read from disk, and each rank restores that share."""

    restore: RestoreRows | RestoreState
    """The place to restore it to. Its `name` is ignored."""
    sizes: list[Annotated[list[Count], Meta(max_length=MAX_SAVED_ARRAYS)]]
    """The size in bytes of each array, by rank."""


class Forward(_Plan):
    """Each rank runs a forward pass over `segments`. `logit_rows` are the indices of the tokens that need logits."""

    cache: int
    segments: Annotated[list[Segment], Meta(min_length=1)]
    logit_rows: list[Count]


class Answer(_Plan):
    """All ranks answer queries about the logits of the last pass."""

    queries: list[Query]


class Fetch(_Plan):
    """The ranks gather whole rows of the last pass's logits, for rank 0."""

    rows: list[Count]


class GatherExchangeTimes(_Plan):
    """Each rank reports how long it has spent exchanging data with the other ranks."""


class ReloadWeights(_Plan):
    """Each rank reads its share of the checkpoint in `folder`. If all can, they compute with it from now on."""

    folder: str
    weights_digest: str


class FitPool(_Plan):
    """Each GPU rank reports how many of the `pool` tokens of this KV cache its memory can hold."""

    slots: Annotated[int, Meta(ge=1, le=MAX_SLOTS)]
    length: Length
    pool: Count
    max_prefill_tokens: Count


class BeginRounds(_Plan):
    """Each GPU rank makes the buffers for the `Round` plans that follow, which all use this KV cache."""

    cache: int
    max_pass_tokens: Length
    uses_graphs: bool


class Round(_Plan):
    """Each GPU rank runs the pass of a round, padded to at least `token_count` tokens. It computes no logits.

    The token ids come from rank 0's GPU, because those of `segments` have placeholders for a local drafter's drafts.
    """

    segments: list[Segment]
    token_count: Length


GpuPlan = FitPool | BeginRounds | Round
CachePlan = NewCache | CopyRows | FreeSlot | SaveRows | RestoreRows | SaveState | RestoreState
Plan = CachePlan | GpuPlan | Collect | Distribute | Forward | Answer | Fetch | GatherExchangeTimes | ReloadWeights
