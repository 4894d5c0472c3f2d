"""Requests that an engine on several ranks must answer as one rank does."""

from dspark.sampling.dry import DryPenalty
from tests.support.token_automaton import TokenAutomaton

ODD_THEN_EVEN = TokenAutomaton([dict.fromkeys(range(1, 250, 2), 1), dict.fromkeys(range(0, 250, 2), 0)], 288)
PENALTIES = {"repetition_penalty": 1.5, "frequency_penalty": 0.7, "logit_bias": {3: 1.5, 250: 1.5}}
DRY = {"dry": DryPenalty(2.0, allowed_length=0), "repetition_penalty": 0.7, "repetition_window": 3}
XTC = {"temperature": 0.8, "top_n_sigma": 1.0, "xtc_probability": 0.5, "xtc_threshold": 0.05}
