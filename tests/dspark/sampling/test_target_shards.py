"""Rows and rounds over shards equal the whole row's, token for token, in few exchanges."""

import zlib
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dspark.sampling import group_verification
from dspark.sampling.block_verification import verify_block
from dspark.sampling.dyadic import draw, sparse_row
from dspark.sampling.group_verification import ShardedRound, verify_rounds
from dspark.sampling.logit_edits import BlockStates, LogitEdits, first_state
from dspark.sampling.philox import Keys
from dspark.sampling.processors import SamplingPolicy, target_row
from dspark.sampling.row import Float32s
from dspark.sampling.target_shards import (
    EditLogits,
    FindCandidates,
    LogitShard,
    ReadLogits,
    ReadSpan,
    ShardError,
    SumSpans,
    VocabularyShards,
    pack_ids,
)
from dspark.sampling.verify import verify_match, verify_ratio
from tests.lab.local_group import GroupError, LocalGroup
from tests.lab.proof.shard_steps import LogitsOnThreads, sharded_tickets
from tests.support.processed_logits import process

pytestmark = pytest.mark.system

INF = np.inf


def row(*logits: float) -> Float32s:
    return np.array(logits, dtype=np.float32)


def random_row(seed: int, size: int, scale: float = 3.0) -> Float32s:
    return (np.random.default_rng(seed).standard_normal(size) * scale).astype(np.float32)


# --- shards ------------------------------------------------------------------------------------------------


def test_every_token_has_the_owner_that_holds_it() -> None:
    shards = VocabularyShards((0, 0, 3, 3, 5))
    assert shards.owners(np.arange(5)).tolist() == [1, 1, 1, 3, 3]


def test_even_shards_cover_the_vocabulary() -> None:
    assert VocabularyShards.even(129_280, 2).bounds == (0, 64_640, 129_280)
    assert VocabularyShards.even(7, 3).bounds == (0, 2, 4, 7)
    assert VocabularyShards.even(2, 4).bounds == (0, 0, 1, 1, 2)


@pytest.mark.parametrize("bounds", [(), (0,), (1, 2), (0, 3, 2)])
def test_bounds_that_are_no_split_are_refused(bounds: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="must ascend from 0"):
        VocabularyShards(bounds)


# --- rows --------------------------------------------------------------------------------------------------

ADVERSARIAL: dict[str, tuple[Float32s, VocabularyShards]] = {
    "one rank": (random_row(1, 9), VocabularyShards((0, 9))),
    "ties across the boundary": (row(1, 2, 2, 2, 2, 1), VocabularyShards((0, 3, 6))),
    "all equal": (row(*[0.5] * 7), VocabularyShards((0, 2, 5, 7))),
    "the maximum ties over three shards": (row(0, 3, 1, 3, 1, 3), VocabularyShards((0, 1, 4, 6))),
    "first shard masked": (row(-INF, -INF, 1, 0, 2), VocabularyShards((0, 2, 5))),
    "last shard masked": (row(1, 0, 2, -INF, -INF), VocabularyShards((0, 3, 5))),
    "middle shard masked": (row(1, -INF, -INF, 0), VocabularyShards((0, 1, 3, 4))),
    "first shard empty": (row(1, 0, 2), VocabularyShards((0, 0, 3))),
    "two shards empty": (row(1, 0, 2, 1), VocabularyShards((0, 0, 2, 2, 4))),
    "single token": (row(-INF, -INF, 4, -INF), VocabularyShards((0, 2, 4))),
    "one token each": (row(0, 1, 0, 1), VocabularyShards((0, 1, 2, 3, 4))),
    "odd length": (random_row(2, 131), VocabularyShards((0, 65, 131))),
    "lopsided": (random_row(3, 300), VocabularyShards((0, 1, 299, 300))),
    "flat": (random_row(4, 500, 1e-4), VocabularyShards((0, 125, 250, 375, 500))),
    "far apart": (random_row(5, 400, 60.0), VocabularyShards((0, 150, 400))),
    "larger than a leaf of the sum": (random_row(6, 5000, 2.0), VocabularyShards((0, 1111, 3333, 5000))),
    "weights tie where logits do not": (row(-1e-20, 0, -2e-20, 1e-20), VocabularyShards((0, 1, 3, 4))),
    "beyond every temperature": (row(-3e38, 3e38, 3e38, -3e38), VocabularyShards((0, 2, 4))),
}
POLICIES = [
    SamplingPolicy(),
    SamplingPolicy(0.0),
    SamplingPolicy(0.7),
    SamplingPolicy(1e-300),
    SamplingPolicy(1.3, 1),
    SamplingPolicy(1.3, 3),
    SamplingPolicy(1.3, 400),
    SamplingPolicy(0.9, 0, 0.0),
    SamplingPolicy(0.9, 0, 0.5),
    SamplingPolicy(0.9, 0, 0.999999),
    SamplingPolicy(1.0, 40, 0.6),
    SamplingPolicy(0.8, 0, 1.0, 0.1),
    SamplingPolicy(0.8, 3, 0.9, 0.05),
    SamplingPolicy(1.0, 0, 1.0, 1.0),
    SamplingPolicy(0.2, min_p=0.001, xtc_probability=0.5),
]
CASES = pytest.mark.parametrize(("logits", "shards"), ADVERSARIAL.values(), ids=ADVERSARIAL.keys())


def joined_row(logits: Float32s, shards: VocabularyShards, policy: SamplingPolicy) -> list[int]:
    return sharded_tickets(LogitsOnThreads([logits], shards), policy).tolist()


@CASES
@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_row_equals_the_whole_row(logits: Float32s, shards: VocabularyShards, policy: SamplingPolicy) -> None:
    assert joined_row(logits, shards, policy) == target_row(logits, policy).tolist()


@settings(max_examples=120, deadline=None, derandomize=True)
@given(
    logits=st.lists(st.sampled_from([-INF, -3.0, 0.0, 0.5]) | st.floats(-9, 9, width=32), min_size=1, max_size=60),
    cuts=st.lists(st.integers(0, 60), max_size=3),
    temperature=st.sampled_from([0.0, 0.5, 1.0, 3.0]),
    top_k=st.sampled_from([0, 1, 5, 60]),
    top_p=st.just(1.0) | st.floats(0, 1),
    min_p=st.sampled_from([0.0, 0.02, 0.5]),
)
def test_row_equals_the_whole_row_under_any_split(
    logits: list[float], cuts: list[int], temperature: float, top_k: int, top_p: float, min_p: float
) -> None:
    logits[0] = max(logits[0], -3.0)
    shards = VocabularyShards((0, *sorted(min(cut, len(logits)) for cut in cuts), len(logits)))
    policy = SamplingPolicy(temperature, top_k, top_p, min_p)
    assert joined_row(row(*logits), shards, policy) == target_row(row(*logits), policy).tolist()


def turning_point(logits: Float32s, kept: int) -> tuple[float, float]:
    """Neighbouring values of top_p: the whole row keeps at most ``kept`` tokens at the first, more at the second."""
    low, high = 0.0, 1.0
    while np.nextafter(low, 1) < high:
        middle = (low + high) / 2
        survivors = np.count_nonzero(process(logits, SamplingPolicy(1.0, 0, middle)) > -INF)
        low, high = (middle, high) if survivors <= kept else (low, middle)
    return low, high


@pytest.mark.parametrize(("size", "scale"), [(2000, 0.05), (2000, 0.3), (700, 0.02), (700, 0.001), (700, 4.0)])
def test_top_p_turns_at_the_same_bit_as_in_the_whole_row(size: int, scale: float) -> None:
    """There the last bit of a sum decides: a mass that was added in another order must not."""
    logits, shards = random_row(8, size, scale), VocabularyShards((0, size // 3, size // 3 + 1, size))
    for kept in range(size // 20, size, size // 8):
        for top_p in turning_point(logits, kept):
            policy = SamplingPolicy(1.0, 0, top_p)
            assert joined_row(logits, shards, policy) == target_row(logits, policy).tolist()


@pytest.mark.parametrize("seed", [1, 2, 3, 5, 8])
def test_top_p_just_below_one(seed: int) -> None:
    """The largest top_p that is not off; for most of these seeds no prefix of the bucket sums reaches it."""
    logits, policy = random_row(seed, 50, 1.0), SamplingPolicy(1.0, 0, float(np.nextafter(1, 0)))
    for bounds in [(0, 50), (0, 13, 50), (0, 1, 49, 49, 50)]:
        assert joined_row(logits, VocabularyShards(bounds), policy) == target_row(logits, policy).tolist()


EDITS = LogitEdits(
    logit_bias={1: 3.0, 30: -2.5},
    presence_penalty=0.4,
    frequency_penalty=0.3,
    repetition_penalty=1.3,
    bad_words=((7,), (12, 13)),
    allowed_token_ids=tuple(range(0, 38)),
)


@pytest.mark.parametrize("policy", [SamplingPolicy(0.0), SamplingPolicy(0.8), SamplingPolicy(1.0, 5, 0.9)], ids=str)
@pytest.mark.parametrize("bounds", [(0, 40), (0, 13, 40), (0, 13, 13, 38, 40)])
def test_edited_row_equals_the_whole_row(policy: SamplingPolicy, bounds: tuple[int, ...]) -> None:
    shards, logits = VocabularyShards(bounds), random_row(12, 40)
    state = first_state(EDITS, [2, 3, 20, 39], 40)
    assert state is not None
    for token in (20, 20, 5, 12):
        state = state.after(token)
    split = LogitsOnThreads([logits], shards)
    assert sharded_tickets(split, policy, state).tolist() == target_row(logits, policy, state).tolist()
    assert split.fetched_rows == []


@pytest.mark.parametrize("policy", POLICIES[:2], ids=str)
@pytest.mark.parametrize(
    "edits", [LogitEdits(allowed_token_ids=(1,), bad_words=((1,),)), LogitEdits(logit_bias={3: 1e39})]
)
def test_edits_that_leave_no_distribution_give_no_verdict(policy, edits):
    split = LogitsOnThreads([row(0, 1, 2, 3)], VocabularyShards((0, 2, 4)))
    assert sharded_tickets(split, policy, first_state(edits, [], 4)) is None


@pytest.mark.parametrize("size", [2, 4])
def test_a_full_vocabulary(size, monkeypatch):
    monkeypatch.setattr(group_verification, "MAX_SINGLE_IDS", 129_280)
    logits = random_row(9, 129_280, 4.0)
    logits[[64_639, 64_640]] = logits.max()
    shards = VocabularyShards((0, *(64_640 + step for step in range(size - 1)), 129_280))
    for policy in (SamplingPolicy(0.9), SamplingPolicy(1.0, 0, 0.9)):
        split = LogitsOnThreads([logits], shards)
        assert np.array_equal(sharded_tickets(split, policy), target_row(logits, policy))
        assert split.fetched_rows == []


def test_a_nucleus_beyond_one_ranks_candidates_is_not_filled_from_the_other_rank():
    logits = np.concatenate([random_row(1, 140, 0.01), random_row(2, 140, 0.01) - 1])
    policy = SamplingPolicy(top_p=0.7)
    assert joined_row(logits, VocabularyShards((0, 140, 280)), policy) == target_row(logits, policy).tolist()


# --- rounds ------------------------------------------------------------------------------------------------

DEPTH = 3


def make_batch(vocab, policy, verify, count, state=None):
    """Return the logits and rounds of a step, with drafts near the target, and the verdicts of the whole rows."""
    rng = np.random.default_rng(vocab)
    logits = 4 * rng.standard_normal((count * (DEPTH + 1), vocab), np.float32)
    logits[::3, : vocab // 3] = -INF

    def make_round(first):
        near = logits[first : first + DEPTH] + rng.standard_normal((DEPTH, vocab), np.float32) / 2
        support = 1 if verify is verify_match else int(rng.choice([1, 4, 32]))
        rows = [sparse_row(one, None, 1.0, support) for one in near]
        drafts = [draw(one, int(rng.integers(1 << 24))) for one in rows]
        proposal = (drafts,) if verify is verify_match else (rows, drafts)
        supports = [] if verify is verify_match else [one.ids for one in rows]
        states = BlockStates(state, drafts)

        def rule(tickets_at):
            return verify(tickets_at, *proposal, 49, Keys(first, 0, 1))

        wanted = rule(lambda index: target_row(logits[first + index], policy, states.at(index)))
        return ShardedRound(first, policy, states, drafts, supports, rule), wanted

    rounds, wanted = zip(*map(make_round, range(0, len(logits), DEPTH + 1)), strict=True)
    return logits, rounds, list(wanted)


@pytest.mark.expensive_except("bounds0-*")
@pytest.mark.parametrize("verify", [verify_ratio, verify_block, verify_match])
@pytest.mark.parametrize("policy", [SamplingPolicy(0.9), SamplingPolicy(top_p=0.9)], ids=str)
@pytest.mark.parametrize("bounds", [(0, 1, 1, 11, 12), (0, 701, 1500)])
def test_rounds_equal_those_of_whole_rows(verify, policy, bounds):
    logits, rounds, wanted = make_batch(bounds[-1], policy, verify, 40)
    assert {verdict.accepted for verdict in wanted} == {0, 1, 2, 3}
    split = LogitsOnThreads(logits, VocabularyShards(bounds))
    assert verify_rounds(split, rounds) == wanted
    assert split.fetched_rows == []


def shard_of(group, logits, tap):
    """Return one of two ranks' shard, whose collectives pass through `tap`."""
    shards = VocabularyShards.even(logits.shape[1], 2)
    tapped = SimpleNamespace(rank=group.rank, size=2, all_gather=lambda values: group.all_gather(tap(values)))
    return LogitShard(tapped, [shards] * len(logits), lambda index: logits[index, shards.of(group.rank)])


@pytest.mark.parametrize(
    ("policy", "penalty", "exchanges", "max_bytes_per_round"),
    [
        (SamplingPolicy(0.7, top_k=20, top_p=0.8), 0, 1, 700),
        (SamplingPolicy(0.6, top_p=0.95), 0, 1, 4200),
        (SamplingPolicy(min_p=0.05), 0, 1, 4200),
        (SamplingPolicy(), 0, 4, 12_000),
        (SamplingPolicy(0.7, top_k=20), 1.5, 2, 800),
    ],
)
def test_the_exchanges_of_a_step_do_not_grow_with_its_rows(policy, penalty, exchanges, max_bytes_per_round):
    state = first_state(LogitEdits(presence_penalty=penalty), [], 8000)
    logits, rounds, wanted = make_batch(8000, policy, verify_block, 3, state)

    def work(group):
        sent = []
        shard = shard_of(group, logits, lambda values: sent.append(values.nbytes) or values)
        assert verify_rounds(SimpleNamespace(vocab=8000, ask=shard.answer), rounds) == wanted
        return sent

    sent = LocalGroup(2).run(work)[1]
    assert len(sent) == exchanges
    assert sum(sent) <= len(rounds) * max_bytes_per_round


# --- what another rank sends -------------------------------------------------------------------------------


@pytest.mark.parametrize("fill", [0x7F, 0xFF])
@pytest.mark.parametrize("damaged", range(5))
def test_a_damaged_answer_is_refused(damaged, fill):
    def work(group):
        numbers = iter(range(5))

        def damage(values):
            if group.rank == 1 and next(numbers) == damaged:
                return np.full_like(values.view(np.uint8), fill).view(values.dtype)
            return values

        shard = shard_of(group, random_row(1, 20)[None], damage)
        for query in (FindCandidates(0, 3, 1.0), SumSpans(0, 1.0, b""), ReadSpan(0, 10)):
            shard.answer([query])

    with pytest.raises(GroupError) as caught:
        LocalGroup(2).run(work)
    assert isinstance(caught.value.failures[0], ShardError)


@pytest.mark.parametrize(
    "queries",
    [
        [],
        [ReadLogits(1, b"")],
        [ReadLogits(0, b"")] * 2,
        [ReadLogits(0, pack_ids(np.array([20])))],
        [ReadLogits(0, b"odd")],
        [EditLogits(0, pack_ids(np.array([1])), row(np.nan).tobytes(), b"")],
        [EditLogits(0, b"", b"", zlib.compress(bytes(10**6)))],
        [EditLogits(0, b"", b"", b"no zlib")],
        [ReadSpan(0, 0)],
    ],
)
def test_an_invalid_query_is_refused(queries):
    with pytest.raises(ShardError):
        shard_of(SimpleNamespace(rank=1), random_row(1, 20)[None], None).answer(queries)
