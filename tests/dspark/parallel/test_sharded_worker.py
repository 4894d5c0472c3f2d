"""A leader and its peers draft what one worker drafts."""

from copy import replace
from unittest.mock import Mock

import numpy as np
import pytest

from dspark.drafters import draft_model
from dspark.drafters.blocks.checkpoint_network import load_drafter
from dspark.drafters.blocks.sharded import ShardedNetwork
from dspark.drafters.blocks.stored_drafter import StoredDrafter
from dspark.drafters.kind import DraftChain, DraftPolicy, LoadSettings
from dspark.drafters.small_model.contexts import ModelContexts
from dspark.drafters.small_model.drafter import ModelDrafter
from dspark.drafters.small_model.sharded import ShardedModel
from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import from_floats
from dspark.parallel.heartbeats import STOPPED
from dspark.random_models.tiny_pair import drafter_weights, write_drafter, write_target
from dspark.targets.source import open_target
from dspark_proto import Lane
from tests.dspark.parallel.drafting import POLICIES, drafts
from tests.dspark.parallel.threads import groups_of, last_to_finish, leading, needs_native, on_all, own_library

pytestmark = pytest.mark.system

POLICIES += [DraftPolicy(1, 8, Lane.RATIO), DraftPolicy(1, 0, Lane.RATIO)]


@pytest.mark.expensive_except("2-packed-*")
@pytest.mark.parametrize(
    ("size", "dtype", "head", "within"),
    [
        (2, "fp32", "vanilla", 1e-4),
        (3, "fp32", "rnn", 1e-4),
        (2, "fp32", "gated", 1e-4),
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
        shares = [load(str(group.rank), RankShare.of(checkpoint.config, group)) for group in groups]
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


@pytest.mark.parametrize(
    ("size", "dtype", "within"), [(3, "fp32", 1e-4), pytest.param(2, "packed", 0, marks=needs_native)]
)
def test_a_draft_model_on_ranks_gives_the_logits_of_one(tmp_path, size, dtype, within):
    model = write_target(tmp_path / "model", head_dim=32)
    source = open_target(str(model))

    def logits(drafter):
        """Of a prompt that was taken in by slices, and of one that starts from a copy of its prefix."""
        found = []
        for slot, text in enumerate(([*range(50)], [*range(40), 7, 7])):
            drafter.open(slot, None)
            drafter.add_tokens(slot, 0, text)
            drafter.catch_up()
            chains = [DraftChain(n, 2, POLICIES[0], [9, slot]) for n in range(slot + 1)]
            drafter.begin(chains)
            found += [output.logits.copy() for output in drafter.next_logits(chains)]
        return np.array(found)

    def share(group):
        with own_library(tmp_path / str(group.rank)):
            loading = LoadSettings("cpu", dtype, 2, 64, 1, group=group)
            return draft_model._load_model(draft_model._choose_engine(source, loading.options), loading)

    def work(group):
        try:
            sharded = ShardedModel(group, shares[group.rank], 288)
            return (
                sharded.follow() if group.rank else logits(ModelDrafter(ModelContexts(sharded, 2, 64), 288, 288, 0.0))
            )
        finally:
            group.close()

    with groups_of(size) as groups:
        shares = [share(group) for group in groups]
        found = on_all(groups, work)[0]
    np.testing.assert_allclose(
        found, logits(draft_model.load(model, source, LoadSettings("cpu", dtype, 2, 64, 1))), atol=within
    )
