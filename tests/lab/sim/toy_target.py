"""What an `Engine` is built from in a world: a target of table rows, a tokenizer and a drafter's description."""

from collections.abc import Callable, Sequence
from copy import copy
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np

from dspark.drafters.blocks.drafter_config import DrafterConfig
from dspark.drafters.blocks.dspark_checkpoint import CheckpointSpec
from dspark.drafters.draft_model import ModelSpec
from dspark.drafters.mtp.kind import MtpSpec
from dspark.models import saved
from dspark.models.config import DecoderConfig
from dspark.models.description import ModelDescription
from dspark.models.engines.shares import RankShare
from dspark.models.saved import Saved
from dspark.models.segments import ForwardResult, Segment, Target
from dspark.parallel.group import RankGroup
from dspark.startup.speculative import ResolvedDrafter
from tests.lab.sim.ledger import Ledger
from tests.lab.sim.options import Options, Source
from tests.lab.sim.oracle import Committed
from tests.lab.sim.toy_models import TAP_LAYERS, TAP_WIDTH, ToyModels, tap_row
from tests.lab.sim.toy_states import StrictStates

_LAYERS = 6
"""Enough layers to cut them among four pipeline stages in several ways."""
_EMPTY = (-1, -1)
FAILING_PIECE = 7
STATE_BYTES = 768
"""The size of a recurrent state."""


class Cache(NamedTuple):
    """A toy KV cache. `taken` counts each slot's written and unfreed entries, and `pool` limits their sum."""

    rows: list[list[tuple[int, int]]]
    taken: list[int]
    pool: int


class ToyTarget:
    """A `Target` whose cache holds a salt and a token in the place of keys and values.

    text: the oracle's text of a slot. What the cache holds before a segment must be the beginning of it.
    moved: the positions that it has copied, saved or restored. lacks_memory: one such piece in `FAILING_PIECE` fails.
    uncommitted: by slot, the tokens after the oracle's text that a step in flight has yielded.
    spare_positions: the room of a KV pool for each slot's rounds in flight, which a paged cache has of its own.
    """

    def __init__(
        self, models: ToyModels, max_context: int, text: Callable[[int], Committed | None], ledger: Ledger
    ) -> None:
        self.config = DecoderConfig(
            vocab_size=models.vocab,
            hidden_size=TAP_WIDTH,
            layers=_LAYERS,
            heads=2,
            kv_heads=2,
            head_dim=2,
            intermediate_size=1,
            rms_eps=1.0,
            rope_theta=1.0,
            max_context=max_context,
            tied_embeddings=True,
            qk_norm=False,
        )
        self.description = ModelDescription.of_decoder(self.config, 1, compiled=True)
        self._models = models
        self.text = text
        self._ledger = ledger
        self._rank = 0
        self._predicted = slice(None)
        self.moved = 0
        self.lacks_memory = False
        self.uncommitted: dict[int, list[int]] = {}
        self.spare_positions = 0
        self._pieces = 0
        self._is_stale: Callable[[], bool] = lambda: False
        self._meet: Callable[[], None] = lambda: None

    def copy_for_rank(self, rank: int, is_stale: Callable[[], bool]) -> ToyTarget:
        """Return a copy for one rank of a group. `is_stale` says whether rank 0 may have given up the pass."""
        part = copy(self)
        part._rank = rank
        part._is_stale = is_stale
        part.lacks_memory = False  # a failed transfer would end the group
        return part

    def share(self, share: RankShare, compute: Callable[[int], None], is_stale: Callable[[], bool]) -> ToyTarget:
        """Return a tensor-parallel rank's part. `compute` takes that rank's time in each pass."""
        group = cast(RankGroup, share.ranks)
        part = self.copy_for_rank(group.rank, is_stale)

        def meet() -> None:
            compute(group.rank)
            group.all_gather(np.zeros(1))  # as the layers of a real model do

        part._predicted = slice(share.lm_head_rows.start, share.lm_head_rows.stop)
        part._meet = meet
        return part

    def new_cache(self, slots: int, length: int, pool: int | None = None) -> Cache:
        return Cache(
            [[_EMPTY] * length for _ in range(slots)],
            [0] * slots,
            (pool or slots * length) + slots * self.spare_positions,
        )

    def copy_kv(self, cache: Cache, source: int, slot: int, count: int, start: int = 0) -> None:
        self._move(0 if self.description.shares_cells else count - start)
        self._put(cache, slot, start, cache.rows[source][start:count])

    def saved_bytes(self, cache: Cache, count: int) -> int:
        return count * self.description.position_bytes

    def save_kv(self, cache: Cache, slot: int, count: int, start: int = 0) -> Saved:
        self._move(count - start)
        return [saved.encode_header(start, count), saved.encode_header(*chain(*cache.rows[slot][start:count]))]

    def restore_kv(self, cache: Cache, copy: Saved, slot: int, count: int, start: int = 0) -> None:
        self._move(count - start)
        first, end = saved.decode_header(copy, 2)
        saved.check_saved_range(first, end, start, count)
        (rows,) = saved.split_arrays(copy[1], [((end - start, 2), np.dtype("<i8"))])
        self._put(cache, slot, start, list(map(tuple, rows[: count - start].tolist())))

    def free_slot(self, cache: Cache, slot: int, keep: int = 0) -> None:
        cache.rows[slot][keep:] = [_EMPTY] * len(cache.rows[slot][keep:])
        cache.taken[slot] = min(keep, cache.taken[slot])

    def _move(self, count: int) -> None:
        self._pieces += 1
        self.moved += count
        if self.lacks_memory and not self._pieces % FAILING_PIECE:
            raise MemoryError

    def _put(self, cache: Cache, slot: int, start: int, rows: list[tuple[int, int]]) -> None:
        cache.rows[slot][start : start + len(rows)] = rows
        cache.taken[slot] = max(cache.taken[slot], start + len(rows))
        cells = sum(cache.taken)
        if cells > cache.pool and self.description.shares_cells:  # a shared cell is one object in several slots
            cells = len({id(cell) for cell in chain(*cache.rows) if cell is not _EMPTY})
        if cells > cache.pool:
            self._ledger.violate("leaked", f"the slots take {cache.taken} positions of a pool of {cache.pool}")

    def forward(
        self,
        cache: Cache,
        segments: Sequence[Segment],
        *,
        tap_layers: Sequence[int] = (),
        logit_rows: Sequence[int] | None = None,
    ) -> ForwardResult:
        rows = []
        taps = []
        for segment in segments:
            salt = self._attend(segment.slot, cache.rows[segment.slot][: segment.start])
            self._put(cache, segment.slot, segment.start, [(salt, token) for token in segment.tokens])
            for position, token in enumerate(segment.tokens, segment.start):
                rows.append(self._models.target_index(token, position + 1))
                taps.append(tap_row(salt, position, token))
        self._meet()
        wanted = rows if logit_rows is None else [rows[row] for row in logit_rows]
        logits = self._models.logits[wanted, self._predicted]
        return ForwardResult(logits, np.frombuffer(b"".join(taps), np.uint16).reshape(len(rows), -1))

    def _attend(self, slot: int, cached: list[tuple[int, int]]) -> int:
        """The salt of the slot's request. A group's first pass is of no request."""
        text = self.text(slot)
        tokens, salt = (text.tokens + self.uncommitted.get(slot, []), text.salt) if text else ([], 0)
        if cached != [(salt, token) for token in tokens[: len(cached)]] and not self._is_stale():
            kind = "half_commits" if self._rank else "wrong_context"
            self._ledger.violate(kind, f"slot {slot}: rank {self._rank} attends to {cached}")
        return salt


def add_states(target: ToyTarget, options: Options, ledger: Ledger) -> Target:
    """Give a target, or a rank's share of one, a recurrent state if its world has one."""
    if options.rollback is None:
        return target
    return StrictStates(target, STATE_BYTES, options.rollback, lambda breach: ledger.violate("wrong_context", breach))


class ToyTokenizer:
    """A token is the byte of its id, and 0 ends a message. Requests go on after it."""

    eos_ids: tuple[int, ...] = (0,)

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode_bytes(self, token_ids: Sequence[int]) -> bytes:
        return bytes(token_ids)


def toy_drafter(options: Options) -> ResolvedDrafter | None:
    """Describe the world's drafter. The engine reads no file of it, and of its sizes only those of the taps."""
    if options.source is Source.COPIES and not options.overlaps:
        return None
    if options.source is not Source.TAPS:
        model = ModelSpec(Path(), cast(Any, None), options.vocab, options.context_max)
        return ResolvedDrafter(model, options.depth, None, int(options.support), options.rule)
    if options.final_norm:
        head = MtpSpec(Path(), "", options.vocab, TAP_WIDTH, options.context_max, "", cast(Any, None))
        return ResolvedDrafter(head, options.depth, None, int(options.support), options.rule)
    config = DrafterConfig(
        hidden_size=TAP_WIDTH,
        layers=1,
        heads=1,
        kv_heads=1,
        head_dim=TAP_WIDTH,
        intermediate_size=1,
        vocab_size=options.vocab,
        draft_vocab_size=options.vocab,
        rms_eps=1.0,
        rope_theta=1.0,
        max_context=options.context_max,
        target_layer_ids=TAP_LAYERS,
        num_target_layers=_LAYERS,
        mask_token_id=0,
        block_size=options.depth,
        markov_rank=1,
        confidence_head=False,
        confidence_with_markov=False,
    )
    return ResolvedDrafter(CheckpointSpec(Path(), config), options.depth, None, int(options.support), options.rule)
