"""What a drafter proposes, to compare one rank with several."""

import numpy as np
import pytest

from dspark.drafters.kind import DraftPolicy
from dspark.sampling.philox import Keys
from dspark_proto import Lane
from tests.support.drafts import GivenBlocks

POLICIES = [DraftPolicy(0, 1, Lane.GREEDY), DraftPolicy(1, 1, Lane.MATCH)]


class Repeating:
    """A history that suggests a token of the last rank after every second draft."""

    def record(self, _position, _tokens):
        pass

    def index(self):
        pass

    def tail(self, _position):
        return ()

    def continuation(self, text):
        return None if len(text) % 2 else (250, 2)


def drafts(network, checkpoint):
    contexts, chain = network.new_contexts(2, 32), GivenBlocks(network, checkpoint.draft_ids)
    taps = np.random.default_rng(0).standard_normal((9, network.config.tap_width), np.float32).view(np.uint16)[:, 1::2]
    contexts.extend(0, 0, taps[:4])
    contexts.extend(1, 0, taps[4:])
    with pytest.raises((ValueError, IndexError)):  # a verifier's mistake must not end the group
        contexts.blocks([(0, 4, 9999)], [1])
    blocks = contexts.blocks([(1, 5, 7), (0, 4, 7)], [4, 3])
    keys = Keys(1, 0, 1)
    made = [chain.sample(b, 7, 5, p, keys, Repeating(), hidden=h, depth=len(h)) for b, h in blocks for p in POLICIES]
    rows = [np.bincount(row.ids, row.counts, 288) for one in made for row in one.rows]
    return [one.tokens for one in made], np.array(rows) / 2**24, np.concatenate([hidden for _, hidden in blocks])
