"""A target that writes given answers, on a clock by which a pass takes as long as its experts take to read."""

import random
import re
from functools import cache
from types import SimpleNamespace

import numpy as np

from dspark.models.description import ModelDescription
from dspark.models.segments import ForwardResult
from dspark.startup.speculative import PromptLookupSettings
from dspark_spark.engine.api import GenerateRequest, SamplingParams
from dspark_spark.engine.engine import Engine
from dspark_spark.engine.events import SubmitRequest
from dspark_spark.engine.settings import EngineSettings

VOCAB, ACTIVE, STEP_S = 8192, 8, 0.02
EXPERT_SHARE, ROW_SHARE = 0.71, 0.04
"""The shares of a one-token pass: reading its experts, and the arithmetic that each further token adds."""


class Words:
    eos_ids = ()

    def __init__(self):
        self._ids = {}

    def encode(self, text):
        return [self._ids.setdefault(word, len(self._ids)) for word in re.findall(r" ?\w{1,5}|\s+|.", text)]

    def decode_bytes(self, token_ids):
        return b"x" * len(token_ids)


@cache
def chosen(experts, slot, token):
    """Two of a row's experts go with its request's subject, and the others with its token."""
    subject = random.Random(-1 - slot).sample(range(experts), 2)
    return {*subject, *random.Random(token).sample([e for e in range(experts) if e not in subject], ACTIVE - 2)}


class ExpertTarget:
    """A mock MoE target. `passes` has the size of each pass, and `scripts` whole texts by their first token."""

    def __init__(self, experts):
        self.experts, self.now_s, self.passes, self.scripts = experts, 0.0, [], {}
        self.description = ModelDescription(
            1,
            VOCAB,
            1,
            True,
            max_context=2048,
            has_constant_pass_time=False,
            position_bytes=1,
            rollback=None,
            cuts_anywhere=True,
        )

    def new_cache(self, slots, length, pool=None):
        return {}

    def free_slot(self, cache, slot, keep=0):
        pass

    def seconds(self, rows):
        """Return the time of a pass over `rows`, which are pairs of slot and token."""
        read = len(set().union(*(chosen(self.experts, *row) for row in rows)))
        return STEP_S * (1 + EXPERT_SHARE * (read / ACTIVE - 1) + ROW_SHARE * (len(rows) - 1))

    def forward(self, cache, segments, *, tap_layers=(), logit_rows=None):
        best = []
        for segment in segments:
            if not segment.start:
                cache[segment.slot] = self.scripts.get(segment.tokens[0], [0] * 64)
            best += cache[segment.slot][segment.start + 1 : segment.start + 1 + len(segment.tokens)]
        self.now_s += self.seconds([(segment.slot, token) for segment in segments for token in segment.tokens])
        self.passes.append(len(best))
        return ForwardResult(None, np.empty((len(best), 0), np.uint16), argmax_ids=[best[row] for row in logit_rows])


class Served:
    """The engine as it serves such a target without a drafter: with copies, and with its own profile."""

    def __init__(self, experts, monkeypatch):
        self.target, self.words = ExpertTarget(experts), Words()
        clock = SimpleNamespace(perf_counter=lambda: self.target.now_s)
        monkeypatch.setattr("dspark_spark.engine.pacing.pass_times.time", clock)
        self.engine = Engine(self.target, self.words, EngineSettings(), lookup_settings=PromptLookupSettings())
        self.engine.planner.profile()
        self.at_start = list(self.target.passes), self.target.now_s
        while self.engine.planner.refine():
            pass

    def seconds(self, conversations, speculate):
        """Time these pairs of prompt and answer together, from sending to the end."""
        began, events = self.target.now_s, []
        for number, (prompt, answer) in enumerate(conversations):
            prompt = (VOCAB - 1 - number, *prompt)
            self.target.scripts[prompt[0]] = [*prompt, *answer]
            params = SamplingParams(temperature=0.0, max_tokens=len(answer))
            events.append(SubmitRequest(GenerateRequest(str(number), prompt, params, speculate), print))
        written = 0
        while events or self.engine.busy:
            output, events = self.engine.run_stage(events, round(self.target.now_s * 1e9)), []
            written += sum(len(delta.token_ids) for _, delta in output.deltas)
            if self.engine.planner.is_profile_check_due:
                self.engine.planner.refine()
        assert written == sum(len(answer) for _, answer in conversations)
        return self.target.now_s - began

    def speedup(self, conversations, at_once=1):
        batches = [conversations[first : first + at_once] for first in range(0, len(conversations), at_once)]
        drafted, plain = (sum(self.seconds(batch, speculate) for batch in batches) for speculate in (True, False))
        return plain / drafted
