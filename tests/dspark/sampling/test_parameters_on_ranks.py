"""Every declared sampling parameter changes a target row, and changes it alike on one rank and on two."""

from dataclasses import fields
from functools import reduce
from itertools import combinations

import numpy as np
import pytest

from dspark.sampling import group_verification
from dspark.sampling.dry import DryPenalty
from dspark.sampling.logit_edits import EditState, LogitEdits, first_state
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.target_shards import VocabularyShards
from tests.lab.proof.shard_steps import LogitsOnThreads, sharded_tickets
from tests.support.token_automaton import TokenAutomaton

VOCAB = 64
SHARDS = VocabularyShards.even(VOCAB, 2)
LOGITS = np.random.default_rng(0).standard_normal(VOCAB).astype(np.float32)
PROMPT, GENERATED = (3, 40), (5, 50, 50)
DECLARED = [field.name for declaration in (SamplingPolicy, LogitEdits) for field in fields(declaration)]


class FixedBan:
    def banned(self):
        return (10, 45)

    def after(self, token):
        return self


VALUES = {
    "dry": DryPenalty(0.8, allowed_length=1),
    "repetition_window": 2,
    "token_ban": FixedBan(),
    "temperature": 0.7,
    "top_k": 9,
    "top_p": 0.6,
    "min_p": 0.3,
    "top_n_sigma": 1.0,
    "xtc_probability": 0.5,
    "xtc_threshold": 0.03,
    "logit_bias": {7: 1.5, 60: -2.0},
    "presence_penalty": 0.5,
    "frequency_penalty": 0.25,
    "repetition_penalty": 1.3,
    "min_tokens": 9,
    "ending_ids": (1, 33),
    "bad_words": ((50, 2), (41,)),
    "allowed_token_ids": tuple(range(0, VOCAB, 5)),
    "grammar": TokenAutomaton([dict.fromkeys(range(4, 56), 0)], VOCAB),
}
"""A value for each parameter that changes the distribution of the logits above."""
NEEDS = {
    "xtc_probability": ["top_k"],
    "xtc_threshold": ["xtc_probability"],
    "min_tokens": ["ending_ids"],
    "ending_ids": ["min_tokens"],
    "repetition_window": ["repetition_penalty"],
}


def asked(names):
    policy, edits = (
        declaration(**{field.name: VALUES[field.name] for field in fields(declaration) if field.name in names})
        for declaration in (SamplingPolicy, LogitEdits)
    )
    state = first_state(edits, PROMPT, VOCAB)
    return policy, state and reduce(EditState.after, GENERATED, state)


def on_one_rank(names):
    return target_row(LOGITS, *asked(names)).tolist()


def on_two_ranks(names):
    return sharded_tickets(LogitsOnThreads([LOGITS], SHARDS), *asked(names)).tolist()


@pytest.fixture(autouse=True)
def few_candidates(monkeypatch):
    """Keep the first candidates from being the whole vocabulary."""
    monkeypatch.setattr(group_verification, "FIRST_CANDIDATES", 4)


@pytest.mark.parametrize("name", DECLARED)
def test_a_parameter_is_honoured_on_two_ranks_as_on_one(name):
    assert name in VALUES, f"add a value of {name} that changes the row to VALUES"
    beside = NEEDS.get(name, [])
    assert on_one_rank([name, *beside]) != on_one_rank(beside), "one rank ignores it, or its value does not bite"
    assert on_two_ranks([name, *beside]) == on_one_rank([name, *beside]), "see group_verification.py"


def test_no_shortcut_of_one_parameter_skips_another():
    assert [pair for pair in combinations(DECLARED, 2) if on_two_ranks(pair) != on_one_rank(pair)] == []
