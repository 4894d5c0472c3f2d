"""An engine around a target without weights that checks its rows and its pool, for the tests of the cache."""

import random
from collections import Counter
from copy import replace
from itertools import pairwise

from dspark.models.saved import TRANSFER_BLOCK
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.lab.sim.toy_states import StrictStates
from tests.support.rig import Rig, plain_settings
from tests.support.scripted_images import ScriptedEncoder, Seeing, assemble, embed_spans, replace_image_tokens
from tests.support.state_models import END, VOCAB, Hashing, Tokens, continuation

STATE, LAYOUT = 1000, "hashes"
ASSISTANT, THINK, LINE = [1, 2], 3, 4
_dice, _STORED_PAIRS = random.Random(0), set()


def words(length):
    return _dice.choices(range(5, VOCAB), k=length)


def message(length):
    return [*words(length), END]


class Watched(Hashing):
    """A slot takes memory up to the last position that it has written, until that is given back.

    moved: the positions that were copied before each pass, and since the last. short: tells whether a copy fails.
    pairs: all rows that passes have computed, each with the one before it. A slot may hold no others.
    """

    def __init__(self, cuts_anywhere, pairs):
        super().__init__(cuts_anywhere)
        self.description = replace(self.description, has_kv_pool=True, layout=LAYOUT)
        self._pairs = pairs
        self.moved, self.calls, self.short = [0], Counter(), lambda: False

    def new_cache(self, slots, length, pool=None):
        self.taken, self.pool = [0] * slots, pool or slots * length
        return super().new_cache(slots, length)

    def copy_kv(self, cache, source, slot, count, start=0):
        self._move("copy", count - start)
        super().copy_kv(cache, source, slot, count, start)
        self._write(cache, slot, count)

    def save_kv(self, cache, slot, count, start=0):
        self._move("save", count - start)
        assert count <= len(cache[slot])
        return super().save_kv(cache, slot, count, start)

    def restore_kv(self, cache, copy, slot, count, start=0):
        del cache[slot][start:]
        self._move("restore", count - start)
        super().restore_kv(cache, copy, slot, count, start)
        self._write(cache, slot, count)

    def free_slot(self, cache, slot, keep=0):
        self.calls["free"] += 1
        self.taken[slot] = min(self.taken[slot], keep)
        super().free_slot(cache, slot, keep)

    def forward(self, cache, segments, **others):
        self.moved.append(0)
        for one in segments:
            assert one.start <= len(cache[one.slot])
            assert self._pairs.issuperset(pairwise([0, *cache[one.slot][: one.start]]))
        result = super().forward(cache, segments, **others)
        for one in segments:
            self._pairs.update(pairwise([0, *cache[one.slot]][one.start :]))
            self._write(cache, one.slot, one.start + len(one.tokens))
        return result

    def _move(self, name, count):
        self.calls[name] += count
        self.moved[-1] += count
        if self.short():
            raise MemoryError

    def _write(self, cache, slot, count):
        self.taken[slot] = max(self.taken[slot], count)
        assert len(cache[slot]) == count
        assert sum(self.taken) <= self.pool


class Server(Rig):
    def __init__(
        self, slots=2, memory=1 << 20, rollback=24, cuts_anywhere=True, depth=8, context=8192, files=None, **others
    ):
        self.inner = Watched(cuts_anywhere, _STORED_PAIRS if files else set())
        self.model, self.memory = self.inner if rollback is None else StrictStates(self.inner, STATE, rollback), memory
        self.model = self.wrap_model(self.model)
        others = {"enable_prefix_caching": True} | others
        settings = plain_settings(slots, context, prefix_cache_gib=memory / 2**30, **others)
        copies = (
            PromptLookupSettings(depth=min(depth, rollback or depth), searches_request_text=False)
            if rollback != 0
            else None
        )
        super().__init__(
            None,
            EngineRunner(Engine(self.model, Tokens(), settings, lookup_settings=copies, files=files), ServerMetrics(8)),
            None,
        )

    def wrap_model(self, model):
        return model

    def let_a_pass_last(self, pieces):
        """Give the engine a clock that only passes and copies advance."""
        run_stage, moved = self.engine.core.run_stage, self.inner.moved
        self.engine.core.run_stage = lambda events, _: run_stage(
            events, 1000 * (pieces * TRANSFER_BLOCK * len(moved) + sum(moved))
        )

    def ask(self, prompt, **params):
        reader = super().ask(prompt, **({"max_tokens": 3} | params))
        reader.prompt = list(prompt)
        return reader

    def finish(self, *readers):
        super().finish(*readers, limit=2000)
        assert self.engine.core.cache.counts().saved_bytes <= self.memory
        for reader in readers:
            assert reader.ids == continuation(reader.prompt, len(reader.ids))

    def cached(self, prompt, **params):
        """Return the hit, and check that the target has computed all the rest of the prompt, and no more."""
        self.inner.rows = 0
        reader = self.answer(prompt, **params)
        assert self.inner.rows == len(prompt) - reader.last.cached_tokens + len(reader.ids) - 1
        return reader.last.cached_tokens


class ImageServer(Server):
    """A `Server` whose prompts may have images of its `encoder` among their tokens."""

    def __init__(self, *arguments, needs_whole_spans=False, encoder=None, **options):
        self.encoder = encoder or ScriptedEncoder(hidden_size=1)
        self._needs_whole_spans = needs_whole_spans
        super().__init__(*arguments, **options)

    def wrap_model(self, model):
        return Seeing(model, self._needs_whole_spans)

    def ask(self, prompt, **params):
        ids, images = assemble(prompt)
        reader = super().ask(ids, images=images, **params)
        reader.prompt = replace_image_tokens(ids, 0, embed_spans(images))
        return reader

    def cached(self, prompt, **params):
        self.inner.rows = 0
        reader = self.answer(prompt, **params)
        assert reader.last.error is None
        assert self.inner.rows == len(reader.prompt) - reader.last.cached_tokens + len(reader.ids) - 1
        return reader.last.cached_tokens
