"""Estimates the speedup of a target that is split across paired machines, over the server's machine alone.

That machine is the *host*, and a *layout* is a split into tensor-parallel ranks or pipeline stages.
Layouts are compared by the time of a *turn*: prefill of a long prompt plus decode of an answer, as in an agent's step
or a chat about a document. *Chat* stands for the decode phase alone, with drafting and sampling.

A server that has split its target cannot also time it unsplit. So it fits a `HostBaseline` to its passes from before
the split, and predicts from it how long each later pass would have taken unsplit.

At first the speedup comes from the prediction and from a *trial*, which times a few passes with made-up tokens. Later
it comes from the latest 1,024 decode steps and 32 prefill passes of long prompts. If the server decoded nothing before
the split, a trial gives the baseline. If it prefilled no long prompt, the host's pipeline stage is extrapolated.

Other load on the server before the split can distort the speedup, and so can a later change of the host's speed. Only
requests that ran alone count. What a paired machine could have added by drafting is left out.
"""

import math
import statistics
from collections import defaultdict
from collections.abc import Mapping
from copy import replace

import numpy as np
from msgspec import Struct

from dspark.app.pairing.compute.pass_log import MIN_PROMPT_TOKENS, PassLog, TimedPass
from dspark.app.pairing.compute.probes import PREFILL_TOKENS, VERIFIED_TOKENS, MachineSpeed
from dspark.models.engines.layer_ranges import ModelCosts

TURN_PROMPT_TOKENS = 2000
TURN_ANSWER_TOKENS = 300
MIN_TURN_SPEEDUP = 1.1
"""The turn speedup for which the server adds a machine, or reloads the target in another layout."""
MIN_CHAT_SPEEDUP = 0.9
"""The lowest chat speedup that a layout may have."""
_USUAL_TOKENS_PER_STEP = 2.5
_USUAL_DRAFTING_SHARE = 0.25
_USUAL_SAMPLING_SHARE = 0.03
"""Assumed until a chat has run: the acceptance length, and the time of drafting or sampling relative to a pass.

The figures for drafting are those of a draft model.
"""


class LayoutSpeedup(Struct, frozen=True):
    """The speedups of a layout over the host alone."""

    decode: float
    """The speedup of a decode pass."""
    prefill: float
    chat: float
    """The speedup of an answer after its first token, including drafting and sampling, which are not split."""
    turn: float

    @property
    def is_worthwhile(self) -> bool:
        """Whether turns become fast enough, and chats do not become too slow."""
        return self.turn >= MIN_TURN_SPEEDUP and self.chat >= MIN_CHAT_SPEEDUP

    def __str__(self) -> str:
        return (
            f"a turn of {TURN_PROMPT_TOKENS:,} + {TURN_ANSWER_TOKENS} tokens an estimated {self.turn:.2f} times as "
            f"fast (its prompt {self.prefill:.2f}, its answer {self.chat:.2f})"
        )


NO_SPEEDUP = LayoutSpeedup(decode=1, prefill=1, chat=1, turn=1)


class PassWork(Struct, frozen=True):
    """A cost model of forward passes. The unit of work is the prefill of a single token without context."""

    overhead_tokens: float
    """The fixed cost of a pass, for reading the weights."""
    doubling_tokens: float
    """The context length at which a token's attention costs as much as its matrix products with the weights."""
    chunk_tokens: int
    """The prefill chunk size of the unsplit target."""

    def count_attention(self, tokens: float, position: float) -> float:
        """Return the work of attention in a pass over `tokens`, starting at `position`."""
        return tokens * (position + tokens / 2) / self.doubling_tokens

    def count_prefill(self, tokens: int, position: int) -> float:
        """Return the unsplit target's work for a chunked prefill of `tokens`, starting at `position`."""
        passes = math.ceil(tokens / self.chunk_tokens)
        return tokens + self.count_attention(tokens, position) + passes * self.overhead_tokens


class HostBaseline(Struct, frozen=True, kw_only=True):
    """The pass times of the unsplit target on the host, and the shape of a typical decode step."""

    work: PassWork
    token_s: float
    """The seconds per unit of `work`, which is one prefilled token without context."""
    has_real_prompts: bool
    """Whether `token_s` comes from real prompts, and not only from a short trial."""
    decode_s_by_tokens: Mapping[int, float]
    """The seconds of a decode pass without attention, by its number of tokens."""
    step_tokens: float
    """The tokens in a typical decode pass: the last committed token and the draft tokens."""
    committed_tokens_per_step: float
    between_passes_s: float
    """The time between two decode passes, which splitting does not shorten."""

    @classmethod
    def fit(cls, work: PassWork, log: PassLog, *, has_drafter: bool) -> HostBaseline:
        """Fit a baseline to the unsplit target's log, which must have a prefill pass and a decode pass."""
        prefill_passes = log.prefill_passes.copy()
        total_work = sum(work.count_prefill(timed.tokens, timed.position) for timed in prefill_passes)
        token_s = sum(timed.pass_s for timed in prefill_passes) / total_work
        decode_times_s: dict[int, list[float]] = defaultdict(list)
        for timed in log.decode_passes.copy():
            attention_s = token_s * work.count_attention(timed.tokens, timed.position)
            decode_times_s[timed.tokens].append(max(timed.pass_s - attention_s, timed.pass_s / 2))
        baseline = cls(
            work=work,
            token_s=token_s,
            has_real_prompts=any(timed.tokens >= MIN_PROMPT_TOKENS for timed in prefill_passes),
            decode_s_by_tokens={tokens: statistics.median(decode_times_s[tokens]) for tokens in sorted(decode_times_s)},
            step_tokens=VERIFIED_TOKENS if has_drafter else 1,
            committed_tokens_per_step=_USUAL_TOKENS_PER_STEP if has_drafter else 1,
            between_passes_s=0.0,
        )
        between_passes_share = _USUAL_DRAFTING_SHARE if has_drafter else _USUAL_SAMPLING_SHARE
        return replace(baseline, between_passes_s=between_passes_share * baseline.usual_decode_s).with_mean_step_of(log)

    @property
    def usual_decode_s(self) -> float:
        """The time of a typical decode pass without context."""
        return self.predict_decode_s(self.step_tokens, position=0)

    def with_mean_step_of(self, log: PassLog) -> HostBaseline:
        """Return a copy with the log's mean decode step as the typical step, if the log has enough steps."""
        if not log.has_enough_chat_steps:
            return self
        steps = log.chat_steps.copy()
        return replace(
            self,
            step_tokens=statistics.fmean(step.timed.tokens for step in steps),
            committed_tokens_per_step=max(1.0, statistics.fmean(step.committed_tokens for step in steps)),
            between_passes_s=statistics.fmean(step.between_passes_s for step in steps),
        )

    def predict_decode_s(self, tokens: float, position: int) -> float:
        """Return the time of a decode pass. Beyond the largest timed size, each token costs as much as in prefill."""
        timed_token_counts = list(self.decode_s_by_tokens)
        interpolated_s = float(np.interp(tokens, timed_token_counts, list(self.decode_s_by_tokens.values())))
        untimed_tokens = max(0, tokens - timed_token_counts[-1])
        return interpolated_s + self.token_s * (untimed_tokens + self.work.count_attention(tokens, position))

    def predict_prefill_s(self, tokens: int, position: int = 0) -> float:
        return self.token_s * self.work.count_prefill(tokens, position)

    def combine_speedups(
        self, decode_speedup: float, prefill_speedup: float, chat_speedup: float | None = None
    ) -> LayoutSpeedup:
        """Combine pass speedups into chat and turn speedups. Give `chat_speedup` if it has been measured."""
        pass_s = self.predict_decode_s(self.step_tokens, TURN_PROMPT_TOKENS)
        step_s = pass_s + self.between_passes_s
        chat_speedup = chat_speedup or step_s / (pass_s / decode_speedup + self.between_passes_s)
        prompt_s = self.predict_prefill_s(TURN_PROMPT_TOKENS)
        answer_s = step_s * TURN_ANSWER_TOKENS / self.committed_tokens_per_step
        turn_speedup = (prompt_s + answer_s) / (prompt_s / prefill_speedup + answer_s / chat_speedup)
        return LayoutSpeedup(decode_speedup, prefill_speedup, chat_speedup, turn_speedup)

    def compare(
        self, split_log: PassLog, expected: LayoutSpeedup, max_decode_speedup: float = math.inf
    ) -> LayoutSpeedup:
        """Return the speedups that a split target's log shows, with `expected` for phases that it lacks.

        The decode speedup is capped at `max_decode_speedup`, since more can only mean that the host has become faster.
        """
        prefill_speedup = expected.prefill
        if prefill_passes := split_log.prefill_passes.copy():
            host_alone_s = sum(map(self._estimate_prefill_s, prefill_passes))
            prefill_speedup = host_alone_s / sum(timed.pass_s for timed in prefill_passes)
        if not split_log.has_enough_chat_steps:
            return self.combine_speedups(expected.decode, prefill_speedup)

        steps = split_log.chat_steps.copy()
        split_s = sum(step.timed.pass_s for step in steps)
        predicted_s = sum(self.predict_decode_s(step.timed.tokens, step.timed.position) for step in steps)
        host_alone_s = min(predicted_s, max_decode_speedup * split_s)
        between_passes_s = sum(step.between_passes_s for step in steps)
        chat_speedup = (host_alone_s + between_passes_s) / (split_s + between_passes_s)
        return self.with_mean_step_of(split_log).combine_speedups(host_alone_s / split_s, prefill_speedup, chat_speedup)

    def _estimate_prefill_s(self, timed: TimedPass) -> float:
        """Return the unsplit time of a prefill pass. Extrapolating from the host's stage beats a short trial."""
        if timed.all_layers_s is None or self.has_real_prompts:
            return self.predict_prefill_s(timed.tokens, timed.position)
        return timed.all_layers_s


def estimate_baseline(work: PassWork, costs: ModelCosts, speed: MachineSpeed) -> HostBaseline:
    """Return a hypothetical baseline for a target that does not fit the host, by which to compare its layouts."""
    layer_products = sum(layer.products for layer in costs.layers)
    log = PassLog()
    prefill_s = work.count_prefill(PREFILL_TOKENS, 0) * layer_products / speed.products_per_s
    log.prefill_passes.append(TimedPass(PREFILL_TOKENS, 0, prefill_s))
    decode_s = (layer_products + costs.ends.products) / speed.weights_per_s
    log.decode_passes.append(TimedPass(VERIFIED_TOKENS, 0, decode_s))
    return HostBaseline.fit(work, log, has_drafter=True)
