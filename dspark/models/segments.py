"""The interface of a loaded model, whichever engine computes it: a forward pass and the operations on its KV cache.

A KV cache has a slot for each request. A forward pass takes a segment of new tokens for each of several slots. There is
no call for a rollback: a segment that starts before the end of its slot replaces the later positions.

Every model is a `Target`. Its `ModelDescription` says which of the further protocols it implements.

*Taps* are the hidden states of some layers, which a pass returns for drafters to read.
"""

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from dspark.models.description import EMBEDDING_TAP as EMBEDDING_TAP
from dspark.models.description import FINAL_NORM as FINAL_NORM
from dspark.models.description import ModelDescription

type Logits = NDArray[np.float32]
type Taps = NDArray[np.uint16]
"""The bits of bf16 values, for which numpy has no type."""


@dataclass(frozen=True, slots=True, eq=False)
class ImageSpan:
    """Consecutive positions of a sequence whose inputs are the embeddings of an image. They cover a grid row by row.

    With M-RoPE, a span advances the rotary position only by the longer side of its grid. Everywhere else, such as in
    `Segment.start` and `Target.copy_kv`, each image token counts as one position.
    """

    start: int
    grid_width: int
    grid_height: int
    embeddings: NDArray[np.float32] | None = None
    """An array of shape [tokens, hidden]. It is needed only by a segment that overlaps the span."""

    @property
    def end(self) -> int:
        return self.start + self.grid_width * self.grid_height


class TokenTree(NamedTuple):
    """Says that a slot's positions from `start` on hold a tree of continuations instead of one text.

    `parents` has the position of each tree token's parent. A token attends only to its *path*: the text before
    `start`, its ancestors and itself. RoPE rotates it by its position in that path. Up to rounding, its logits equal
    the logits of the path alone, except that a sliding window also counts the other branches. So trees serve drafters
    only.
    """

    start: int
    parents: Sequence[int]

    def path_to(self, position: int) -> list[int]:
        """Return the ascending positions within the tree that the token at `position` attends to."""
        path = []
        while position >= self.start:
            path.append(position)
            position = self.parents[position - self.start]
        return path[::-1]


@dataclass(frozen=True, slots=True)
class Segment:
    """The new tokens of one request. They take the positions [start, start + len(tokens)) of `slot`."""

    slot: int
    start: int
    tokens: Sequence[int]
    rollback_floor: int | None = None
    """The rollback floor: a promise that no later segment of this sequence starts before this position.

    The default is `start + 1`, since the first token is usually committed already, and no draft. A target with a
    recurrent state keeps what it needs to roll back to the floor, but for at most `ModelDescription.rollback`
    positions.
    """
    images: Sequence[ImageSpan] = ()
    """All image spans of the sequence in ascending order, including spans before and after this segment.

    The target ignores the values of `tokens` within a span, which may lie outside the vocabulary. Only a target with
    `ModelDescription.takes_images` gets any.
    """
    tree: TokenTree | None = None
    """The tree that ends with these tokens. It needs `ModelDescription.computes_trees`, and a pass of its own."""


@dataclass(frozen=True, slots=True)
class ForwardResult:
    """The outputs of a forward pass. They are valid until the next pass."""

    logits: Logits
    """An array of shape [tokens whose logits were requested, vocab]."""
    taps: Taps
    """An array of shape [all tokens, tap layers * hidden]."""
    argmax_ids: list[int] | None = field(default=None, kw_only=True)
    """The argmax of each row of `logits`, if the pass has computed it anyway.

    Ties go to the lowest id, and a row without a finite maximum gives -1.
    """


class TopLogits(NamedTuple):
    """The top-k logits of one position, in descending order. Equal logits may come in any order."""

    ids: NDArray[np.int64]
    values: Logits
    mass: float
    """The sum of exp(logit - largest logit) over the whole vocabulary."""


class DeviceLogits(ABC):
    """A matrix of logits that stays on the GPU. It replaces `ForwardResult.logits` if the target was asked for that.

    The attributes arrive with the pass. Each call of a method waits for the device at most once.
    """

    vocab: int
    argmax_ids: list[int]
    """The argmax of each row. Ties go to the lowest id, and a NaN counts as the maximum."""
    peaks: Logits
    """The logit at each row's argmax."""

    @abstractmethod
    def ban(self, ids: NDArray[np.int64], *, has_best: bool) -> None:
        """Set the logits of `ids` to minus infinity in all rows. Call this before any row is read.

        `has_best` says whether one of the ids is the argmax of a row.
        """

    @abstractmethod
    def fetch_rows(self, rows: Sequence[int]) -> Logits:
        """Return these rows in host memory, valid until the next pass. No row is transferred twice."""

    @abstractmethod
    def top_k(self, rows: Sequence[int], count: int) -> list[TopLogits]:
        """Return the `count` largest logits of each of these rows."""

    @abstractmethod
    def rank_tokens(self, rows: Sequence[int], tokens: Sequence[int]) -> list[tuple[float, int]]:
        """Return, for each of these rows, the logit of its token and the number of larger logits."""


class Target(Protocol):
    """A loaded target or draft model. A KV cache works only with the model that created it."""

    description: ModelDescription

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Any:
        """Create a KV cache with `slots` slots of up to `length` positions each.

        `pool` is the maximum number of positions in all slots together, by default `slots * length`. With
        `ModelDescription.has_kv_pool`, the cache takes no more memory than that, and a call that would exceed it may
        raise MemoryError.
        """

    def copy_kv(self, cache: Any, source: int, slot: int, count: int, start: int = 0) -> None:
        """Copy the KV entries of the positions [start, count) from the slot `source` to `slot`.

        `slot` keeps its earlier positions, and its later positions become invalid. `start` is a multiple of
        `saved.TRANSFER_BLOCK`. A long prefix can be copied in several calls, and other slots may run passes between
        them.
        """

    def free_slot(self, cache: Any, slot: int, keep: int = 0) -> None:
        """Invalidate the slot's positions from `keep` on, and return their memory to the KV pool or the system.

        A recurrent state is kept if the slot can continue from `keep` or from an earlier position.
        """

    def forward(
        self,
        cache: Any,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        """Run all segments in one forward pass.

        `logit_rows` are the indices of the tokens whose logits are wanted, counted over all segments. None means all.
        """


class SavingTarget(Target, Protocol):
    """A target that can offload KV entries to host memory. Its description has `saves_prefixes`."""

    def saved_bytes(self, cache: Any, count: int) -> int:
        """Return the bytes of host memory that `save_kv` takes for `count` positions."""

    def save_kv(self, cache: Any, slot: int, count: int, start: int = 0) -> Any:
        """Copy the KV entries of the positions [start, count) to host memory. May raise MemoryError.

        The rules of `copy_kv` apply to the range. The memory is freed with the last reference to the result.

        If the description has a `layout`, this result and a saved state are `saved.Saved`. They then fit any KV cache
        with the same weights and layout, in any process, and restoring other bytes raises ValueError. A group of ranks
        returns a `saved.RemoteSaved` instead, whose `collect` gives those bytes.
        """

    def restore_kv(self, cache: Any, saved: Any, slot: int, count: int, start: int = 0) -> None:
        """Load the positions [start, count) from what `save_kv` returned for the same `start`.

        The slot changes as in `copy_kv`, and `saved` is not modified. Ranges must be restored in ascending order, and
        `count` must not exceed what was saved. May raise MemoryError.
        """


class RecurrentTarget(Target, Protocol):
    """A target with a state in each slot. Its description has `saves_states`.

    `copy_kv`, `save_kv` and `restore_kv` transfer only the KV entries that it keeps for every position. A slot
    can continue after those entries only once `restore_state` has been called.
    """

    def save_state(self, cache: Any, slot: int, position: int) -> Any:
        """Copy the slot's state after its first `position` tokens to host memory. May raise MemoryError.

        A segment must be allowed to start at `position`. The copy takes at most `saved_state_bytes`.
        """

    def restore_state(self, cache: Any, state: Any, slot: int) -> None:
        """Load a state, so that the slot's next segment may start where it was saved. `state` is not modified."""


class WindowTarget(RecurrentTarget, Protocol):
    """A target whose state is a sliding window. Its description has a `window`."""

    def starts(self, cache: Any, slot: int) -> range:
        """Return the positions whose windows the slot still holds. A segment may start or a state be saved there."""


class PagedWindowTarget(WindowTarget, Protocol):
    """A `WindowTarget` whose description also has `is_paged`. A `copy_kv` from 0 shares the source's window too."""

    def new_cache(self, slots: int, length: int, pool: int | None = None, max_prefill_tokens: int | None = None) -> Any:
        """Create a KV cache. Its windows save memory only with `max_prefill_tokens`, which bounds a pass's prompts."""
