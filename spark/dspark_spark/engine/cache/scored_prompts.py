"""Reuses cached logprobs for requests with `prompt_logprobs`. Their prefix cache hits need those besides KV entries."""

from dspark_spark.engine.cache.index import CachedText, round_down
from dspark_spark.engine.cache.ram_tier import RamTier
from dspark_spark.engine.cache.slot_table import CachedSlotTable
from dspark_spark.engine.sequence import Sequence


class ScoredPrompts:
    """Moves prompt logprobs between requests and the `ScoreCache` of the RAM tier.

    Hits are multiples of `hit_alignment`. `cuts_anywhere` says that the target's results do not depend on where a
    prompt is cut into prefill chunks.
    """

    def __init__(self, slots: CachedSlotTable, ram_tier: RamTier, *, hit_alignment: int, cuts_anywhere: bool) -> None:
        self._slots = slots
        self._ram_tier = ram_tier
        self._hit_alignment = hit_alignment
        self._cuts_anywhere = cuts_anywhere

    def load(self, sequence: Sequence, text: CachedText) -> None:
        """Give the request the cached logprobs that it lacks, which raises its `max_hit_tokens`."""
        start = 1 + len(sequence.prompt_logprobs)  # the first token has no logprob
        sequence.prompt_logprobs += self._ram_tier.scores.read(text, start, _count_top_tokens(sequence))

    def save(self, sequence: Sequence, start: int) -> None:
        """Cache the logprobs that the request's last chunk, which began at `start`, has computed."""
        if not self._ram_tier.scores.capacity_bytes:
            return
        _, text = self._slots.running[sequence.slot]
        end = sequence.computed
        if not self._cuts_anywhere:  # a partial chunk rounds differently than the same tokens within a longer prompt
            end = min(end, round_down(sequence.prompt_length, self._hit_alignment))
        self._ram_tier.insert_scores(text, start + 1, sequence.prompt_logprobs[start:end])

    def predict_hit(self, sequence: Sequence, text: CachedText, leader: Sequence, leader_text: CachedText) -> int:
        """Return the length of the hit that the request will get once the request `leader` has computed its prompt."""
        will_cache_logprobs = leader.scores_prompt and self._ram_tier.scores.capacity_bytes > 0
        if sequence.lost_hit or not will_cache_logprobs or _count_top_tokens(leader) < _count_top_tokens(sequence):
            return 0
        # The token after the hit needs a cached logprob, so it must be in the leader's prompt too.
        common_tokens = text.match_tail(leader_text, text.match(leader_text))
        hit = max(0, min(common_tokens, leader.prompt_length) - 1)
        if self._slots.allows_unaligned_hit(sequence) and self._slots.allows_unaligned_hit(leader):
            return hit
        return round_down(hit, self._hit_alignment)


def _count_top_tokens(sequence: Sequence) -> int:
    return sequence.request.params.prompt_logprobs or 0
