"""Caches the logprobs of prompt tokens, so that a request for `prompt_logprobs` can use the prefix cache too.

KV entries alone do not help such a request, since the logprob of a token comes from the logits of the position before
it. So each logprob is kept under the hash of the prompt up to its token, which covers the cache salt. The logprobs are
independent of any cached KV entries, and serve a hit from a slot, from RAM or from disk alike.

Beyond `capacity_bytes`, the least recently used entries are evicted. `RamTier` may also evict all entries at once.
"""

import struct
from collections import OrderedDict
from collections.abc import Sequence
from itertools import chain, islice

from dspark.sampling.logprobs import TokenLogprob
from dspark_spark.engine.cache.index import CachedText

ENTRY_OVERHEAD_BYTES = 220
"""The memory that an entry's key, its objects' headers and its place in the dictionary take."""
_PAIR = struct.Struct("=Id")
"""An entry is a series of these: the token's rank and logprob, and then the id and logprob of each top token."""


class ScoreCache:
    """The logprobs of prompt tokens. They are packed as bytes, which the garbage collector does not scan."""

    def __init__(self, capacity_bytes: int) -> None:
        self.capacity_bytes = capacity_bytes
        self.used_bytes = 0
        self.last_used = 0
        """The value of `PrefixIndex.clock` when an entry was last stored."""
        self._entries: OrderedDict[bytes, bytes] = OrderedDict()

    def __len__(self) -> int:
        return len(self._entries)

    def read(self, text: CachedText, start: int, top_count: int) -> list[TokenLogprob]:
        """Return the logprobs of the prompt's tokens from position `start` up to the first that is not cached.

        Each has `top_count` top tokens. An entry with fewer is a miss.
        """
        logprobs = []
        for position in range(start, text.prompt_length):
            key = text.hash_prefix(position + 1)
            entry = self._entries.get(key, b"")
            if len(entry) < (1 + top_count) * _PAIR.size:
                break
            self._entries.move_to_end(key)
            (rank, logprob), *top_pairs = islice(_PAIR.iter_unpack(entry), 1 + top_count)
            logprobs.append(TokenLogprob(text.tokens[position], logprob, rank, tuple(top_pairs)))
        return logprobs

    def store(self, text: CachedText, start: int, logprobs: Sequence[TokenLogprob]) -> None:
        """Keep the logprobs of the text's tokens from position `start`. An entry with more top tokens stays."""
        for position, token_logprob in enumerate(logprobs, start):
            key = text.hash_prefix(position + 1)
            pairs = chain([(token_logprob.rank, token_logprob.logprob)], token_logprob.top)
            entry = b"".join(_PAIR.pack(*pair) for pair in pairs)
            if (old_entry := self._entries.pop(key, None)) is not None:
                self.used_bytes -= ENTRY_OVERHEAD_BYTES + len(old_entry)
                entry = max(entry, old_entry, key=len)
            self._entries[key] = entry
            self.used_bytes += ENTRY_OVERHEAD_BYTES + len(entry)
        while self.used_bytes > self.capacity_bytes:
            _, oldest = self._entries.popitem(last=False)
            self.used_bytes -= ENTRY_OVERHEAD_BYTES + len(oldest)

    def clear(self) -> None:
        self._entries.clear()
        self.used_bytes = 0
