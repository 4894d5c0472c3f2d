"""Phrases with chosen weights."""

import numpy as np

from dspark.drafters.blocks.phrases import FEATURES, HIDDEN, OUTPUTS, Phrases

MATCH, SAID, KINSHIP, VOTES, ONE, FOUND = 3, 6, 9, 11, 15, 24
"""Places among the features."""


def trusting(corpus, feature=VOTES + 1, nearly_greedy=20.0, sampled=2.0):
    """Phrases that add a multiple of one feature to a logit, and believe 1 + lead or 2 + lead, logarithmically."""
    first, second = np.zeros((FEATURES, HIDDEN), np.float32), np.zeros((OUTPUTS, HIDDEN), np.float32)
    first[feature, 0] = first[ONE, 1] = 1
    second[:2, 0], second[2:, 1] = (nearly_greedy, sampled), (1, 2)
    return Phrases(np.array(corpus, np.int32), first, second, np.ones(2, np.float32))
