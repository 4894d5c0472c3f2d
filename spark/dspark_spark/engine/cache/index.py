"""The lookup index of the prefix cache: which texts are cached, and what evicting each of them would cost.

A *text* is the prompt and the answer of one request. It is cached in a *slot* (one request's region of the KV cache) or
in RAM. For a hybrid model, a hit also needs the recurrent *state* at its end. For some drafters it also needs the
*taps*, which are hidden states of the target, and are cached in a separate *tap store*.

A text is cut into blocks of `BLOCK` tokens. As in vLLM, the hash of a block covers the cache salt and every token up to
the block's end. So a binary search over the hashes of two texts finds their common prefix. The block in which an image
begins also covers that image's whole SHA-256 digest, so two different images share no KV entry.

A hit ends after a whole block, at a saved state, or at the end of an image within a block that is cached. Prompts often
diverge a few tokens after an image, and a hit that ended inside the image would have it encoded again. A request that
wants only prompt logprobs may get a hit that ends at any token.

The index only does bookkeeping, and never touches the KV cache. Invariants:

- A block's reference count is the number of texts, in slots or in RAM, that have KV entries for it.
- A state is in a text's `states` exactly if the text is in the state's `holders`.
"""

import math
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import Hashable
from hashlib import blake2b

from msgspec import Struct

from dspark.models.segments import Taps
from dspark_spark.drafting.kept_contexts import KeptContexts
from dspark_spark.drafting.tap_store import BLOCK
from dspark_spark.engine.cache.transfers import HostBuffer
from dspark_spark.engine.image_layout import NO_IMAGES, ImageLayout

EARLIER_STATE_WEIGHT = 0.25
"""The assumed probability of a hit at an earlier state of a prompt, relative to that at its last state."""


def round_down(count: int, multiple: int) -> int:
    return count - count % multiple


def round_up(count: int, multiple: int) -> int:
    return count + -count % multiple


class CachedState(Struct, eq=False):
    """The recurrent state of the target after the first `position` tokens of a text."""

    position: int
    slot: int
    """The slot in which the state was computed."""
    buffer: HostBuffer | None = None
    """The state's copy in RAM. Without one, the state exists only in `slot`."""
    taps: Taps | None = None
    """The taps between the last whole block and `position`. The tap store caches only whole blocks."""
    holders: dict[CachedText, bool] = {}
    """The texts that have this state, each with whether it expects a hit here. If none does, the state is *spare*."""

    def has_taps(self, tokens_with_taps: int) -> bool:
        """Return whether every earlier position has its taps, given how many leading tokens the tap store covers."""
        has_whole_blocks = self.position < tokens_with_taps + BLOCK
        has_partial_block = self.taps is not None or self.position % BLOCK == 0
        return has_whole_blocks and has_partial_block


class CachedText(Struct, eq=False):
    """The prompt and the answer of one request, as the prefix cache knows them. The default is an empty slot's."""

    tokens: list[int] = []
    """The request's own list, which grows while the request runs."""
    prompt_length: int = 0
    salt: str = ""
    images: ImageLayout = NO_IMAGES
    cached_tokens: int = 0
    """The number of leading tokens that have valid KV entries. It is a multiple of `BLOCK`."""
    tail_end: int = 0
    """The exact end of the KV entries in the text's slot, or 0 if it is not tracked. It is tracked only for requests
    that want nothing but prompt logprobs, since the next such prompt often differs only in its last few tokens."""
    branch_position: int = 0
    """The length of the longest prefix that the text shared with a cached one when its request started."""
    last_used: int = 0
    """The value of `PrefixIndex.clock` when the text was last in use."""
    block_hashes: list[bytes] = []
    """The hash of each whole block. The names of prefix files derive from these, so they must never change."""
    states: dict[int, CachedState] = {}
    """The recurrent states by position. The last may be in the partial block after `cached_tokens`, and the KV entries
    are then valid up to that state."""
    predicted_branches: list[int] = []
    """The positions of the prompt at which later prompts are likely to branch off, if the target has states."""
    spare_checkpoints: set[int] = set()
    """The positions at which the request saves a state only if the RAM tier has free memory."""
    postponed_checkpoint: int = 0
    """The position of a state that `WindowCache` saves only if the request outgrows its first window, or 0."""

    def __post_init__(self) -> None:
        self.hash_new_blocks()

    @property
    def tap_salt(self) -> Hashable:
        """The salt under which the tap store keeps the text's taps."""
        return self.images.add_to_salt(self.salt)

    @property
    def last_state_position(self) -> int:
        return max(self.states, default=0)

    @property
    def kv_tokens(self) -> int:
        """The number of KV entries that the text needs in its slot."""
        return max(self.cached_tokens, self.last_state_position, self.tail_end)

    def hash_new_blocks(self) -> None:
        """Hash the blocks that the running request has completed since the last call."""
        block_hash = self.block_hashes[-1] if self.block_hashes else self._hash_salt()
        for end in range((len(self.block_hashes) + 1) * BLOCK, len(self.tokens) + 1, BLOCK):
            block = array("I", self.tokens[end - BLOCK : end]).tobytes()
            if end - BLOCK < self.images.end:
                block += self.images.identify_images(end - BLOCK, end)
            block_hash = blake2b(block_hash + block, digest_size=16).digest()
            self.block_hashes.append(block_hash)

    def hash_prefix(self, end: int) -> bytes:
        """Return the hash of the first `end` tokens. Their whole blocks must have been hashed."""
        block_count, remainder = divmod(end, BLOCK)
        block_hash = self.block_hashes[block_count - 1] if block_count else self._hash_salt()
        if not remainder:
            return block_hash
        partial_block = array("I", self.tokens[end - remainder : end]).tobytes()
        partial_block += self.images.identify_images(end - remainder, end)
        return blake2b(block_hash + partial_block, digest_size=16, person=b"part %d" % remainder).digest()

    def match(self, other: CachedText) -> int:
        """Return the tokens of the common prefix, whether or not their KV entries are cached.

        They are counted in whole blocks, or up to the end of an image in the first block that differs.
        """
        # The hashes cover the salt, but the direct comparison up to an image's end does not.
        if other.salt != self.salt:
            return 0
        blocks = range(min(len(self.block_hashes), len(other.block_hashes)))
        # Searching for True finds the first block whose hashes differ.
        common_tokens = BLOCK * bisect_left(blocks, True, key=lambda i: self.block_hashes[i] != other.block_hashes[i])
        if common_tokens >= self.images.end:
            return common_tokens
        image_ends = self.images.list_image_ends(common_tokens, common_tokens + BLOCK - 1)
        return max((end for end in image_ends if self.equals_between(other, common_tokens, end)), default=common_tokens)

    def equals_between(self, other: CachedText, start: int, end: int) -> bool:
        """Return whether two texts that agree before `start` have the same tokens and images up to `end`."""
        if self.tokens[start:end] != other.tokens[start:end]:
            return False
        return self.images.identify_images(start, end) == other.images.identify_images(start, end)

    def match_tail(self, other: CachedText, common_tokens: int) -> int:
        """Return the exact length of the common prefix, given the `common_tokens` that `match` has found."""
        ends = range(common_tokens + 1, min(common_tokens + BLOCK, len(self.tokens) + 1))
        return common_tokens + bisect_left(
            ends, True, key=lambda end: not self.equals_between(other, common_tokens, end)
        )

    def find_state_position(self, limit: float) -> int:
        """Return the position of the last state at or before `limit`, or 0 if there is none."""
        return max((position for position in self.states if position <= limit), default=0)

    def _hash_salt(self) -> bytes:
        return blake2b(repr(self.salt).encode(), digest_size=16, person=b"salt").digest()


class PrefixIndex:
    """The reference counts of cached blocks, and the eviction costs that follow from them.

    When a block loses its last reference, its taps are discarded from `taps`, where they would crowd out useful ones.
    If the target is `recurrent`, KV entries are of use only up to a position that also has a state.
    """

    def __init__(self, taps: KeptContexts | None, recurrent: bool) -> None:
        self.clock = 0
        """The number of requests that have started. Texts age by it."""
        self.evicted_tokens = 0
        """The number of tokens that were lost for lack of memory."""
        self.offloaded_states: dict[CachedState, None] = {}
        """The ordered set of states that have both a buffer in RAM and a holder, oldest first."""
        self._taps = taps
        self._recurrent = recurrent
        self._ref_counts: Counter[bytes] = Counter()

    def insert(self, text: CachedText, length: int) -> None:
        """Record that the first `length` tokens of the text have KV entries. It must be no fewer than before."""
        text.hash_new_blocks()
        self._ref_counts.update(text.block_hashes[text.cached_tokens // BLOCK : length // BLOCK])
        text.cached_tokens = length

    def truncate(self, text: CachedText, length: int) -> None:
        """Record that only the first `length` tokens still have KV entries. A state within the next block stays."""
        for block_hash in text.block_hashes[length // BLOCK : text.cached_tokens // BLOCK]:
            self._ref_counts[block_hash] -= 1
            if not self._ref_counts[block_hash]:
                del self._ref_counts[block_hash]
        if length == 0 or length < text.cached_tokens:
            text.tail_end = 0
        text.cached_tokens = length
        for state in list(text.states.values()):
            if length == 0 or state.position >= length + BLOCK:
                self.detach_state(text, state)
        if self._taps is not None:
            self._taps.discard(text.tokens, self._count_referenced_tokens(text, min_references=1), text.tap_salt)

    def remove(self, text: CachedText) -> None:
        """Remove the whole text, without counting it as evicted."""
        self.truncate(text, 0)

    def evict(self, text: CachedText, keep_tokens: int) -> None:
        """Evict all KV entries and states after the first `keep_tokens`, and count the loss."""
        self.evicted_tokens += min(self.count_unique_tokens(text), text.cached_tokens - keep_tokens)
        for state in list(text.states.values()):
            if state.position > keep_tokens:
                self.detach_state(text, state)
        text.tail_end = 0
        self.truncate(text, keep_tokens)

    def attach_state(self, text: CachedText, state: CachedState, *, expects_hit: bool) -> None:
        """Make the text a holder of the state, in place of any other state at that position."""
        previous = text.states.get(state.position)
        if previous is not None and previous is not state:
            self.detach_state(text, previous)
        text.states[state.position] = state
        state.holders[text] = expects_hit

    def detach_state(self, text: CachedText, state: CachedState) -> None:
        del text.states[state.position]
        del state.holders[text]
        if not state.holders:
            self.offloaded_states.pop(state, None)

    def remove_state(self, state: CachedState) -> None:
        for text in list(state.holders):
            self.detach_state(text, state)

    def longest_hit(self, text: CachedText, max_tokens: float = math.inf) -> int:
        """Return the length of the longest hit that the text can give, up to `max_tokens`."""
        if self._recurrent:
            return text.find_state_position(max_tokens)
        return int(min(text.cached_tokens, max_tokens))

    def copy_last_taps(self, text: CachedText, length: int) -> Taps | None:
        """Return the text's cached taps between the last whole block and `length`, if there are any."""
        if self._taps is None or length % BLOCK == 0:
            return None
        return self._taps.copy_cached_part(text.tokens, length, text.tap_salt)

    def count_unique_tokens(self, text: CachedText) -> int:
        """Count the usable tokens that no other text has cached. Without this text they would be recomputed."""
        usable_tokens = min(text.cached_tokens, self.longest_hit(text))
        return max(0, usable_tokens - self._count_referenced_tokens(text, min_references=2))

    def eviction_cost(self, text: CachedText) -> float:
        """Return the tokens that evicting the text would lose, times a guess at the probability of a hit.

        The guess is one over the text's age. So the oldest of equal texts goes first, and a text that nobody returns
        to eventually costs less than any new one.
        """
        return self.count_unique_tokens(text) / self._age(text)

    def state_eviction_cost(self, state: CachedState) -> float:
        """Return the eviction cost of a state for the holder that would miss it most. A spare state costs nothing."""
        holders = (text for text, expects_hit in state.holders.items() if expects_hit)
        return max((self._weigh_state(text, state.position) / self._age(text) for text in holders), default=0.0)

    def _weigh_state(self, text: CachedText, position: int) -> float:
        """Return the tokens that a state is worth to this text, which are usually those since the state before it.

        The prompt's last state is worth the whole text. Every further turn starts there or later, so it must outlast
        the text's earlier states, and those of short side requests.
        """
        expected_positions = [state.position for state in text.states.values() if state.holders[text]]
        gained_tokens = position - max(
            (other_position for other_position in expected_positions if other_position < position), default=0
        )
        if position > text.prompt_length:
            return gained_tokens
        if any(position < other_position <= text.prompt_length for other_position in expected_positions):
            return EARLIER_STATE_WEIGHT * gained_tokens
        return max(gained_tokens, min(position, self.count_unique_tokens(text)))

    def _age(self, text: CachedText) -> int:
        return 1 + self.clock - text.last_used

    def _count_referenced_tokens(self, text: CachedText, min_references: int) -> int:
        """Count the leading tokens of the text whose blocks have at least `min_references`."""
        return BLOCK * bisect_left(text.block_hashes, True, key=lambda block: self._ref_counts[block] < min_references)
