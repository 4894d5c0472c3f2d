"""A target without weights whose next token depends on its whole text, to put `StrictStates` around; and what else
the tests of the cache share."""

import numpy as np

from dspark.models import saved
from dspark.models.description import ModelDescription
from dspark.models.segments import ForwardResult

VOCAB, END = 200, 0
_LOGITS = 20 * np.eye(VOCAB, dtype=np.float32)


def _behind(digest):
    return 5 + digest % (VOCAB - 5)


def continuation(prompt, count):
    """The greedy answer, which never has `END`."""
    digest, answer = 0, []
    for token in prompt:
        digest = hash((digest, token))
    for _ in range(count):
        answer.append(_behind(digest))
        digest = hash((digest, answer[-1]))
    return answer


def spoiled(tokens, at):
    return (*tokens[:at], tokens[at] % (VOCAB - 1) + 1, *tokens[at + 1 :])


def count_rows(monkeypatch, owner, method):
    """A list that gets the rows of each call of an engine's pass."""
    rows, run = [], getattr(owner, method)

    def counted(*arguments, **options):
        rows.append(sum(len(part.tokens) for part in arguments[-1]))
        return run(*arguments, **options)

    monkeypatch.setattr(owner, method, counted)
    return rows


class Tokens:
    eos_ids, thought_end = (END,), 9999

    def encode(self, text):
        return [self.thought_end]

    def decode_bytes(self, token_ids):
        return b"a" * len(token_ids)


class Hashing:
    """A row takes one byte. rows: how many it has computed. longest: a pass that gets further runs out of memory."""

    def __init__(self, cuts_anywhere=True):
        sizes = {"max_context": 1 << 20, "has_constant_pass_time": True, "position_bytes": 1, "rollback": None}
        caches = {"copies_prefixes": True, "saves_prefixes": True, "cuts_anywhere": cuts_anywhere}
        self.description = ModelDescription(1, VOCAB, 1, True, **sizes, **caches)
        self.rows, self.longest = 0, 1 << 20

    def new_cache(self, slots, length, pool=None):
        return [[] for _ in range(slots)]

    def copy_kv(self, cache, source, slot, count, start=0):
        cache[slot][start:] = cache[source][start:count]

    def free_slot(self, cache, slot, keep=0):
        del cache[slot][keep:]

    def saved_bytes(self, cache, count):
        return count

    def save_kv(self, cache, slot, count, start=0):
        return [saved.encode_header(*cache[slot][start:count])]

    def restore_kv(self, cache, copy, slot, count, start=0):
        cache[slot][start:] = np.frombuffer(copy[0], "<i8", count - start).tolist()

    def forward(self, cache, segments, *, tap_layers=(), logit_rows=None):
        digests = []
        for segment in segments:
            held = cache[segment.slot]
            del held[segment.start :]
            for token in segment.tokens:
                held.append(hash((held[-1] if held else 0, token)))
            digests += held[segment.start :]
        if any(one.start + len(one.tokens) > self.longest for one in segments):
            raise MemoryError
        self.rows += len(digests)
        best = [_behind(digests[row]) for row in (range(len(digests)) if logit_rows is None else logit_rows)]
        return ForwardResult(_LOGITS[best], np.empty((len(digests), 0), np.uint16))
