"""The requests on which vLLM's rejection sampler is compared with dspark's: target logits and draft distributions."""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import torch

from dspark.sampling.dyadic import greedy_row, sparse_row
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.row import MASS, ProposalRow

DEPTH = 3
FILLER = 0
SMALL_VOCAB = 1500
"""vLLM draws a token from blocks of 1,024, so this has a whole block and a partial one."""
DEEPSEEK_VOCAB = 129_280
PEAK_LOGIT = 25.0
"""About the largest logit of a real model. The rounding of fp32 grows with it."""


@dataclass
class Case:
    """One round of a request. `logits` is [DEPTH + 1, vocabulary], and `worker_rows` has the q of each draft."""

    name: str
    logits: torch.Tensor
    policy: SamplingPolicy
    worker_rows: list[ProposalRow]

    @cached_property
    def rows(self):
        """Return q for every position. The plugin completes a short chain with fillers."""
        return self.worker_rows + [greedy_row(FILLER)] * (DEPTH - len(self.worker_rows))

    @cached_property
    def tickets(self):
        """Return the oracle's p for every position."""
        return [target_row(row, self.policy) for row in self.logits.float().numpy()]


def target_logits(vocab=SMALL_VOCAB):
    """Return logits whose probabilities fall with a power of their rank, as a language model's do."""
    rng = np.random.default_rng(0)
    ranks = np.stack([rng.permutation(vocab) + 1 for _ in range(DEPTH + 1)])
    return (PEAK_LOGIT - 1.7 * np.log(ranks) + rng.normal(0, 0.1, ranks.shape)).astype(np.float32)


def drafted(name, logits, *, drafts=1, support=16, draft_temperature=None, draft_error=0.7, dtype=None, **sampling):
    """Return a case whose drafter misses each of the target's logits by about `draft_error`."""
    policy = SamplingPolicy(**sampling)
    temperature = policy.temperature if draft_temperature is None else draft_temperature
    noise = np.random.default_rng(1).normal(0, draft_error, logits.shape).astype(np.float32)
    rows = [sparse_row(row, None, temperature, support) for row in (logits + noise)[:drafts]]
    return Case(name, torch.tensor(logits, dtype=dtype), policy, rows)


def with_likely_filler():
    logits = target_logits()
    logits[:, FILLER] = PEAK_LOGIT
    return logits


def near_tie():
    """Return logits that still leave a choice at vLLM's lowest temperature."""
    logits = target_logits()
    logits[:, [7, 1100, 1499]] = PEAK_LOGIT + 1 + np.array([0.0, 0.004, 0.011], np.float32)
    return logits


def under_a_grammar():
    """Return a case whose mask forbids every second token, the filler too. The drafter knows nothing of it."""
    case = drafted("grammar", target_logits(), temperature=0.8)
    case.logits[:, ::2] = -np.inf
    return case


def equal_distributions():
    """Return a case with p = q up to rounding, whose residual is empty or mere noise."""
    rows = drafted("", target_logits(), drafts=DEPTH, support=8).worker_rows
    logits = torch.full((DEPTH + 1, SMALL_VOCAB), -np.inf)
    for position, row in enumerate([*rows, rows[0]]):
        logits[position, row.ids.tolist()] = torch.tensor(PEAK_LOGIT + np.log(row.counts / MASS)).float()
    return Case("p equal to q", logits, SamplingPolicy(), rows)


def tiny_probabilities():
    """Return a case with counts of 1, and with p down to far below the resolution of vLLM's random numbers."""
    ids = np.array([3, 200, 1023, 1024, 1200, 1499], np.int32)
    counts = np.array([1, 1, 1, 2, MASS // 2, MASS // 2 - 5])
    logits = target_logits()
    logits[:, ids] = PEAK_LOGIT + np.log([1e-8, 1e-30, 0.5, 1e-12, 1e-7, 1e-20]).astype(np.float32)
    return Case("tiny probabilities", torch.tensor(logits), SamplingPolicy(), [ProposalRow(ids, counts)] * 2)


def with_q():
    logits = target_logits()
    return [
        drafted("temperature 1", logits, drafts=DEPTH, support=32),
        drafted("temperature 0.6", logits, drafts=2, temperature=0.6),
        drafted("temperature 2, drafts at 0.5", logits, temperature=2.0, draft_temperature=0.5),
        drafted("temperature 0.1, zero counts", logits, temperature=0.1, draft_error=0.1),
        drafted("temperature 0.01", near_tie(), temperature=0.01, draft_error=0.005),
        drafted("temperature 0", logits, drafts=DEPTH, temperature=0.0, draft_error=0.3),
        drafted("top-k", logits, temperature=0.7, top_k=5),
        drafted("top-p", logits, temperature=0.7, top_p=0.9),
        drafted("top-k of 1", logits, drafts=2, top_k=1, draft_temperature=0.0, draft_error=0.0),
        drafted("one-hot rows", logits, drafts=DEPTH, temperature=0.7, draft_temperature=0.0),
        drafted("only fillers", with_likely_filler(), drafts=0, temperature=1.3),
        under_a_grammar(),
        equal_distributions(),
        tiny_probabilities(),
    ]


def tokens_only():
    """Return cases for the default `draft_sample_method`, where vLLM gets no q and takes every draft as certain."""
    logits = target_logits()
    return [
        drafted("tokens only", logits, drafts=DEPTH, support=1, temperature=0.7),
        drafted("tokens only, top-k and top-p", logits, drafts=DEPTH, support=1, top_k=20, top_p=0.8),
        drafted("tokens only, fillers", with_likely_filler(), support=1),
        drafted("tokens only, temperature 0", logits, drafts=DEPTH, support=1, temperature=0.0, draft_error=0.3),
    ]


def real_size():
    """Return cases with DeepSeek-V4's vocabulary. At temperature 1, the kernels read the head's bf16 directly."""
    logits = target_logits(DEEPSEEK_VOCAB)
    return [
        drafted("129,280 tokens in bf16", logits, support=32, dtype=torch.bfloat16),
        drafted("129,280 tokens, top-p", logits, support=32, temperature=0.8, top_p=0.95),
    ]
