"""A leader and its peers draft what one worker drafts."""

from dataclasses import replace
from unittest.mock import Mock

import numpy as np
import pytest

from dspark.drafter_kinds.blocks.sharded import ShardedNetwork
from dspark.drafter_kinds.kind import DraftPolicy
from dspark.lab.proof.tiny_pair import drafter_weights, write_drafter, write_target
from dspark.models.drafters.stored_drafter import StoredDrafter
from dspark.models.files.source import open_target
from dspark.models.files.stored_tensor import from_floats
from dspark.models.serving import load_drafter
from dspark.models.shares import Share
from dspark.parallel.heartbeats import STOPPED
from dspark.sampling.philox import Keys
from dspark_proto import Lane
from tests.drafts import GivenBlocks
from tests.parallel.threads import groups_of, last_to_finish, leading, needs_native, on_all, own_library

POLICIES = [DraftPolicy(0, 1, Lane.GREEDY), DraftPolicy(1, 1, Lane.MATCH)]
POLICIES += [DraftPolicy(1, 8, Lane.RATIO), DraftPolicy(1, 0, Lane.RATIO)]


class Repeating:
    """A history that suggests a token of the last rank after every second draft."""

    def record(self, _position, _tokens):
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


@pytest.mark.parametrize(
    ("size", "dtype", "head", "within"),
    [
        (2, "fp32", "vanilla", 1e-4),
        (3, "fp32", "rnn", 1e-4),
        pytest.param(2, "packed", "vanilla", 0, marks=needs_native),
    ],
)
def test_same_tokens_and_rows(tmp_path, size, dtype, head, within):
    target = write_target(tmp_path / "target", head_dim=32)
    checkpoint = StoredDrafter(write_drafter(tmp_path / "drafter", target))
    checkpoint.config = replace(checkpoint.config, markov_head=head)
    weights = {name: from_floats(value.numpy()) for name, value in drafter_weights(checkpoint.config).items()}
    checkpoint.tensors = weights.copy

    def load(name, share):
        with own_library(tmp_path / name):
            return load_drafter(checkpoint, open_target(str(target)), device="cpu", dtype=dtype, share=share)

    def work(group):
        try:
            network = ShardedNetwork(group, shares[group.rank], checkpoint.config)
            return network.follow() if group.rank else drafts(network, checkpoint)
        finally:
            group.close()

    with groups_of(size) as groups:
        shares = [load(str(group.rank), Share.of(checkpoint.config, group)) for group in groups]
        tokens, *numbers = on_all(groups, work)[0]
    wanted_tokens, *wanted = drafts(load("whole", None), checkpoint)
    assert tokens == wanted_tokens
    for got, expected in zip(numbers, wanted, strict=True):
        np.testing.assert_allclose(got, expected, atol=within)


def test_a_peer_that_still_computes_when_its_leader_stops_has_not_failed(tiny_pair, monkeypatch):
    config = StoredDrafter(tiny_pair.drafter).config
    monkeypatch.setattr(ShardedNetwork, "_run", last_to_finish(ShardedNetwork._run, lambda drafter: drafter._group))
    with leading(2, lambda group: ShardedNetwork(group, Mock(), config).follow()) as group:
        ShardedNetwork(group, Mock(), config).new_contexts(1, 8)
    assert group.heartbeats.reason == STOPPED
