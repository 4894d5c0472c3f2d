"""A target without weights that takes the `Description` of any model, and refuses what the real engines refuse."""

import weakref
from copy import replace
from itertools import chain

import numpy as np

from dspark.models import saved
from dspark.models.rollback import RollbackTracker
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.runner import EngineRunner
from dspark_spark.monitoring.metrics import ServerMetrics
from tests.support.rig import Rig, plain_settings
from tests.support.state_models import Hashing, Tokens, continuation


class DescribedTarget(Hashing):
    """It counts its `passes`, the tokens that they computed (`rows`), and the most saved states that were alive."""

    def __init__(self, **described):
        super().__init__()
        self.description = replace(self.description, **{"has_kv_pool": True, **described, "layout": "hashes"})
        self.passes = 0
        self.peak_states = 0
        self._alive_states = weakref.WeakValueDictionary()

    def new_cache(self, slots, length, pool=None):
        target = self.description
        self._tracker = RollbackTracker(slots, target.rollback, target.window) if target.saves_states else None
        self._pool = pool or slots * length
        self._states = [[] for _ in range(slots)]  # the KV entries from which each slot's state was made
        return super().new_cache(slots, length)

    def saved_bytes(self, cache, count):
        return count * self.description.position_bytes

    def copy_kv(self, cache, source, slot, count, start=0):
        assert count <= len(cache[source])
        assert start <= len(cache[slot])
        super().copy_kv(cache, source, slot, count, start)
        self._after_overwrite(cache, slot)

    def save_kv(self, cache, slot, count, start=0):
        assert count <= len(cache[slot])
        return super().save_kv(cache, slot, count, start)

    def restore_kv(self, cache, copy, slot, count, start=0):
        assert start <= len(cache[slot])
        super().restore_kv(cache, copy, slot, count, start)
        self._after_overwrite(cache, slot)

    def free_slot(self, cache, slot, keep=0):
        super().free_slot(cache, slot, keep)
        if self._tracker:
            self._tracker.truncate(slot, keep)

    def starts(self, cache, slot):
        return self._tracker.starts(slot)

    def save_state(self, cache, slot, position):
        assert self._tracker.allows(slot, position)
        state = saved.encode_header(*self._states[slot][:position])
        self.count_state(state)
        return [state]

    def count_state(self, array):
        self._alive_states[id(array)] = array
        self.peak_states = max(self.peak_states, len(self._alive_states))

    def restore_state(self, cache, state, slot):
        self._states[slot] = np.frombuffer(state[0], "<i8").tolist()
        self._tracker.record_restore(slot, len(self._states[slot]))

    def forward(self, cache, segments, **others):
        self.passes += 1
        advances = self._tracker.plan(segments) if self._tracker else None
        for segment in segments:
            assert segment.start <= len(cache[segment.slot])
            if self._tracker and segment.start:
                assert self._states[segment.slot][segment.start - 1] == cache[segment.slot][segment.start - 1]
        result = super().forward(cache, segments, **others)
        self._check_pool(cache)
        if self._tracker:
            self._tracker.commit(segments, advances)
            for segment in segments:
                self._states[segment.slot][segment.start :] = cache[segment.slot][segment.start :]
        return result

    def _after_overwrite(self, cache, slot):
        self._check_pool(cache)
        if self._tracker:
            self._tracker.reset(slot)

    def _check_pool(self, cache):
        cells = sum(map(len, cache))
        if cells > self._pool and self.description.shares_cells:
            # An entry is a large integer, and only `copy_kv` puts the same object into two slots.
            cells = len(set(map(id, chain(*cache))))
        assert cells <= self._pool


class _CheckingRig(Rig):
    def finish(self, *readers, limit=20_000):
        super().finish(*readers, limit=limit)

    def answer(self, prompt, **params):
        reader = super().answer(prompt, **params)
        assert reader.ids == continuation(prompt, len(reader.ids))
        return reader


def serve(model, files=None, **settings):
    """Return the real engine and prefix cache around the target. Only a request's `prediction` gives drafts."""
    settings = plain_settings(enable_prefix_caching=True, **settings)
    lookup = PromptLookupSettings(depth=min(8, model.description.rollback or 8), searches_request_text=False)
    engine = Engine(model, Tokens(), settings, lookup_settings=lookup, files=files)
    return _CheckingRig(None, EngineRunner(engine, ServerMetrics(8)), None)
