"""The messages between rank 0 (the *host*) and the other pipeline stages. Cache operations are in `ranks.plans`.

Messages travel as msgpack, and are decoded only into these types. A pipeline stage replies to its requests in order.
"""

from typing import Annotated

from msgspec import Meta, Struct

from dspark.models.segments import EMBEDDING_TAP, FINAL_NORM
from dspark_spark.ranks import plans
from dspark_spark.ranks.plans import MAX_REFUSAL_BYTES, MAX_SAVED_ARRAYS, Count, Length

MAX_TAPS = 64
"""The limit on the tapped layers of a request, since each makes the reply larger. No drafter reads this many."""

Arrays = Annotated[list[bytes], Meta(min_length=1, max_length=MAX_SAVED_ARRAYS)]
"""One pipeline stage's part of some offloaded KV entries, or of a recurrent state."""
TapLayer = Annotated[int, Meta(ge=EMBEDDING_TAP, le=FINAL_NORM)]
Seconds = Annotated[float, Meta(ge=0, le=1e9)]


class _Message(Struct, tag=True, array_like=True):
    pass


class Measure(_Message):
    """Unload any layers, measure the machine, and reply with `Capacity`."""


class LoadLayers(_Message):
    """Replace any layers and all caches by the layers [first_layer, end_layer), and reply with `Loaded`."""

    max_positions: Length
    first_layer: Count
    end_layer: Length


class Start(_Message):
    """All pipeline stages have loaded, so the shorter timeouts for serving apply from now on."""


class MicroBatch(_Message):
    """Run a pass over `residual`, which is fp32 [tokens, width], and reply with `Rows`."""

    plan: plans.Forward
    tap_layers: Annotated[list[TapLayer], Meta(max_length=MAX_TAPS)]
    residual: bytes


class RestoreStored(_Message):
    """Restore this stage's part of a prefix that the host has read from disk, and reply with `Restored`."""

    restore: plans.RestoreRows | plans.RestoreState
    arrays: Arrays


class EndReload(_Message):
    """Compute with the weights that `plans.ReloadWeights` has staged, or else drop them."""

    commits: bool


class Staged(_Message):
    """The reply to `plans.ReloadWeights`. Its `refusal` says why the weights could not be read, or is empty."""

    refusal: Annotated[str, Meta(max_length=MAX_REFUSAL_BYTES)]


class Capacity(_Message):
    """A pipeline stage's speed, in multiplications of a weight with an activation per second, and its free memory."""

    products_per_s: Annotated[float, Meta(ge=1, le=1e18)]
    free_bytes: Count


class Loaded(_Message):
    """The fingerprint of a pipeline stage's KV format and arithmetic, and the instruction set of its kernels."""

    layout: Annotated[str, Meta(max_length=1024)]
    kernels: Annotated[str, Meta(pattern=r"^\w{1,32}\Z")]


class Rows(_Message):
    """The residual stream after a pipeline stage's layers in fp32, its taps in bf16, and its computing time."""

    residual: bytes
    taps: bytes
    busy_s: Seconds


class Collected(_Message):
    """The reply to `plans.Collect`."""

    arrays: Arrays


class Restored(_Message):
    """The reply to `RestoreStored`, which says whether the arrays could be restored."""

    is_valid: bool


Request = (
    Measure
    | LoadLayers
    | Start
    | MicroBatch
    | RestoreStored
    | plans.Collect
    | plans.CachePlan
    | plans.ReloadWeights
    | EndReload
)
Reply = Capacity | Loaded | Rows | Collected | Restored | Staged
