"""A KV cache on llama.cpp whose every pass is compared with a plain pass over the same text."""

from copy import replace

import numpy as np

from dspark.models.engines import register
from dspark.models.engines.engine import ModelEngineOptions
from dspark.models.segments import Segment
from dspark.targets.source import open_target
from tests.support.tiny_gguf import VOCAB

EXACT = ModelEngineOptions(threads=1, n_gpu_layers=0, cache_type_k="f32", cache_type_v="f32", flash_attn="off")
ROUNDING = 0.03
"""Gemma's activation is a table of halves. A stale or missing position moves logits by tenths."""


def load(file, positions=None, **changes):
    return register.choose(open_target(file), replace(EXACT, **changes)).load(positions)


class Checked:
    """A cache whose every pass is compared with its texts from the beginning. computed: rows that the library ran."""

    def __init__(self, model, slots, length=160, pool=None):
        self.model, self.cache, self._fresh = model, model.new_cache(slots, length, pool), model.new_cache(1, length)
        self.texts, self.computed, self.passes = [[] for _ in range(slots)], 0, 0
        self._taps, run = model.description.tap_layers[:2], self.cache.context.run

        def counted(parts):
            self.computed += sum(len(part.tokens) for part in parts)
            self.passes += 1
            run(parts)

        self.cache.context.run = counted

    def forward(self, *segments, rows=None):
        found, logits, taps = self.model.forward(self.cache, segments, tap_layers=self._taps, logit_rows=rows), [], []
        for segment in segments:
            text = self.texts[segment.slot] = [*self.texts[segment.slot][: segment.start], *segment.tokens]
            whole = self.model.forward(self._fresh, [Segment(0, 0, text, len(text))], tap_layers=self._taps)
            logits.append(whole.logits[segment.start :].copy())
            taps.append(whole.taps[segment.start :])
        np.testing.assert_allclose(
            found.logits, np.vstack(logits)[slice(None) if rows is None else rows], atol=ROUNDING
        )
        np.testing.assert_allclose(floats(found.taps), floats(np.vstack(taps)), atol=ROUNDING, rtol=0.03)


def floats(taps):
    return (taps.astype(np.uint32) << 16).view(np.float32)


def tokens(dice, count):
    return dice.choices(range(VOCAB), k=count)


def make_random_calls(model, dice, steps=40):
    """Check random passes, rollbacks and KV transfers on three slots."""
    own, checked, lowest, kept = model.description, Checked(model, 3), [0] * 3, []
    cache, texts = checked.cache, checked.texts
    for _ in range(steps):
        segments = []
        for slot in dice.sample(range(3), dice.randint(1, 3)):
            start = dice.choice([len(texts[slot]), dice.randint(lowest[slot], len(texts[slot]))])
            start, count = 0 if start > 120 else start, dice.choice([1, 1, 2, 5, 30])
            firm = dice.choice([None, start + count, dice.randint(max(start - 4, 0), start + count)])
            segments.append(Segment(slot, start, tokens(dice, count), firm))
            promised = max(lowest[slot] if start else 0, start + 1 if firm is None else firm)
            lowest[slot] = 0 if own.rollback is None else max(promised, start + count - own.rollback)
        rows = sum(len(segment.tokens) for segment in segments)
        checked.forward(*segments, rows=dice.choice([None, [], dice.choices(range(rows), k=3)]))
        source, slot = dice.sample(range(3), 2)
        count = dice.randint(lowest[source], len(texts[source]))
        if count and dice.random() < 0.4:
            state = model.save_state(cache, source, count) if own.saves_states else None
            rows = dice.randint(count, len(texts[source]))
            saved = model.save_kv(cache, source, rows) if own.saves_prefixes else None
            kept.append((texts[source][:count], saved, state))
            if saved and dice.random() < 0.5:
                text, saved, state = dice.choice(kept)
                model.restore_kv(cache, saved, slot, len(text))
            else:
                text = kept[-1][0]
                model.copy_kv(cache, source, slot, count)
            if own.saves_states:
                model.restore_state(cache, state, slot)
            texts[slot], lowest[slot] = text, len(text) if own.saves_states else 0
