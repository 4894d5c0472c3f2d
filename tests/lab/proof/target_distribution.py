"""The exact distribution of the first tokens that a real target gives, by walking every prefix.

Purpose: what Tiers 2 and 3 compare counts with. The target is run one prefix at a time, without engine, drafter, batch
or cache reuse; rows are those of ``processors.target_row``.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from dspark.app.serving.cores import choose_dtype
from dspark.models.segments import Segment
from dspark.sampling.logit_edits import EditState, LogitEdits, first_state
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.tickets import TOTAL
from dspark.targets.loading import PACKED, load_for_serving
from dspark.targets.source import open_target

Tokens = tuple[int, ...]
TokenDistribution = dict[Tokens, float]


@dataclass(frozen=True)
class Sampling:
    """How a request samples: the policy, the edits, and the same as fields of an HTTP body."""

    policy: SamplingPolicy
    edits: LogitEdits = field(default_factory=LogitEdits)

    def body(self) -> dict[str, object]:
        """Fields of POST /v1/completions."""
        policy = self.policy
        edits = self.edits
        body: dict[str, object] = {
            "temperature": policy.temperature,
            "top_k": policy.top_k,
            "top_p": policy.top_p,
            "min_p": policy.min_p,
            "top_n_sigma": policy.top_n_sigma,
            "xtc_probability": policy.xtc_probability,
            "xtc_threshold": policy.xtc_threshold,
            "frequency_penalty": edits.frequency_penalty,
            "presence_penalty": edits.presence_penalty,
            "repetition_penalty": edits.repetition_penalty,
            "logit_bias": {str(token): bias for token, bias in edits.logit_bias.items()},
        }
        if edits.dry is not None:
            body |= {
                "dry_multiplier": edits.dry.multiplier,
                "dry_base": edits.dry.base,
                "dry_allowed_length": edits.dry.allowed_length,
                "dry_penalty_last_n": edits.dry.window_tokens,
                "dry_sequence_breakers": [],
            }
        return body


def checked_dtype() -> str:
    """The served one. Without the compiled pass it is fp32, not bf16, whose rounding depends on the batch."""
    return PACKED if choose_dtype("auto", "cpu") == PACKED else "fp32"


def target_distribution(target: Path, prompt: Sequence[int], sampling: Sampling, length: int) -> TokenDistribution:
    """Joint distribution of the first ``length`` tokens after a prompt, in ``checked_dtype``."""
    dtype = checked_dtype()
    positions = len(prompt) + length + 1
    model, _ = load_for_serving(open_target(str(target)), device="cpu", dtype=dtype, max_positions=positions, threads=1)
    cache = model.new_cache(1, positions)
    first = first_state(sampling.edits, prompt, model.description.vocab_size)
    distribution: dict[Tokens, tuple[float, EditState | None]] = {(): (1.0, first)}
    for _ in range(length):
        longer: dict[Tokens, tuple[float, EditState | None]] = {}
        for prefix, (mass, state) in distribution.items():
            row = [*prompt, *prefix]
            logits = model.forward(cache, [Segment(0, 0, row)], logit_rows=[len(row) - 1]).logits[0]
            tickets = target_row(np.asarray(logits), sampling.policy, state)
            for token in np.flatnonzero(tickets).tolist():
                share = mass * int(tickets[token]) / TOTAL
                longer[*prefix, token] = share, None if state is None else state.after(token)
        distribution = longer
    return {tokens: mass for tokens, (mass, _) in distribution.items()}


def marginal(distribution: TokenDistribution, places: Sequence[int]) -> TokenDistribution:
    """The distribution of the tokens at some places."""
    found: TokenDistribution = {}
    for tokens, mass in distribution.items():
        key = tuple(tokens[place] for place in places)
        found[key] = found.get(key, 0.0) + mass
    return found


def conditional(distribution: TokenDistribution, given: int) -> dict[Tokens, TokenDistribution]:
    """Return the distribution of the next token for each possible prefix of ``given`` tokens."""
    groups: dict[Tokens, TokenDistribution] = {}
    for tokens, mass in marginal(distribution, range(given + 1)).items():
        groups.setdefault(tokens[:given], {})[tokens[given:]] = mass
    return {
        prefix: {token: mass / sum(group.values()) for token, mass in group.items()} for prefix, group in groups.items()
    }
