"""Two ranks with the compact exchange on this machine, used like one target, to measure what the exchange changes."""

import multiprocessing
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import Any

from msgspec.msgpack import Decoder

from dspark.models.engines.shares import RankShare
from dspark.models.segments import ForwardResult, Segment
from dspark.parallel import rendezvous
from dspark.parallel.group import RankGroup
from dspark.targets.loading import load_for_serving
from dspark.targets.source import open_target

_JOIN_DEADLINE_S = 120
_WORK_DEADLINE_S = 900


class CompactRank:
    """One of the two ranks, with a KV cache of one slot. Rank 0 computes all logits.

    `options` are those of `load_for_serving`.
    """

    def __init__(self, group: RankGroup, target: str, options: Mapping[str, Any]) -> None:
        source = open_target(target)
        self._group = group
        share = RankShare.of(source.config, group, whole_head=True, compact=True)
        self._model, self.dtype = load_for_serving(source, share=share, **options)
        self._cache = self._model.new_cache(1, options["max_positions"])
        group.start()

    def new_cache(self, slots: int, length: int) -> None:
        """Do nothing, because each rank keeps its own KV cache."""

    def forward(self, cache: None, segments: Sequence[Segment]) -> ForwardResult:
        with self._group.together(list(segments)):
            return self._model.forward(self._cache, segments)

    def follow(self) -> None:
        for segments in self._group.plans(Decoder(list[Segment])):
            self._model.forward(self._cache, segments, logit_rows=[])


@contextmanager
def loaded(target: str, options: Mapping[str, Any]) -> Iterator[CompactRank]:
    """Run rank 1 in a process of its own for the duration of the block, and yield rank 0."""
    secret = secrets.token_bytes(32)
    with rendezvous.listen("127.0.0.1", 0) as listener:
        arguments = (listener.getsockname()[1], secret, target, options)
        follower = multiprocessing.get_context("spawn").Process(target=_follow, args=arguments, daemon=True)
        follower.start()
        try:
            with _group_of(rendezvous.gather(listener, _rank_info(0, secret))) as group:
                yield CompactRank(group, target, options)
        finally:
            follower.kill()
            follower.join()


def _follow(port: int, secret: bytes, target: str, options: Mapping[str, Any]) -> None:
    membership = rendezvous.join("127.0.0.1", port, _rank_info(1, secret))
    # Rank 0 learns of any failure through the group, and reports it.
    with suppress(Exception, KeyboardInterrupt), _group_of(membership) as group, group.following():
        CompactRank(group, target, options).follow()


def _rank_info(rank: int, secret: bytes) -> rendezvous.RankInfo:
    return rendezvous.RankInfo(rank, 2, {}, _JOIN_DEADLINE_S, secret)


def _group_of(membership: rendezvous.Membership) -> closing[RankGroup]:
    return closing(RankGroup(membership, _WORK_DEADLINE_S, _WORK_DEADLINE_S, compact=True))
