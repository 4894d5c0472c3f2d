"""The sampler's kernels against the CPU's sampler and the rational oracle."""

import itertools
import random
from copy import replace

import numpy as np
import pytest
import torch

from dspark.sampling import tickets as cpu_tickets
from dspark.sampling.block_verification import verify_block
from dspark.sampling.logit_edits import BlockStates, LogitEdits
from dspark.sampling.logprobs import LogprobReader
from dspark.sampling.on_device import check, sizes
from dspark.sampling.on_device.records import Status
from dspark.sampling.on_device.sampler import DeviceSampler
from dspark.sampling.philox import Domain, Keys
from dspark.sampling.processors import SamplingPolicy, process_logits, target_row
from dspark.sampling.row import MASS
from dspark.sampling.tickets import TOTAL
from dspark.sampling.verify import sample_target_only, verify_greedy, verify_match, verify_ratio
from dspark_proto import Lane
from tests.dspark.sampling.on_device import cases
from tests.dspark.sampling.on_device.rounds import Request, by_row, judge_on_cpu, run_round
from tests.lab import oracle
from tests.support.token_automaton import TokenAutomaton

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.usefixtures("kernel_gpu"),
    pytest.mark.filterwarnings("ignore::RuntimeWarning:triton.runtime.interpreter"),  # numpy's, about infinities
]

TOTAL_VARIATION_BOUND = 4e-6
"""As docs/concepts/losslessness.md states it."""
ROUNDING_TICKETS = 2
"""A survivor with so few tickets on one side may have none on the other."""


def assert_tickets_are_those_of_the_cpu(requests):
    for outcome in run_round(requests, reads_tickets=True):
        request = outcome.request
        states = BlockStates(request.edit_state(outcome.logits.shape[1]), outcome.drafts)
        for index, found in enumerate(outcome.tickets):
            wanted = target_row(outcome.logits[index], request.policy, states.at(index))
            assert found.sum() == TOTAL
            assert found.min() >= 0
            differs = ((found > 0) != (wanted > 0)) & (found + wanted > ROUNDING_TICKETS)
            assert not differs.any(), (request.policy, np.flatnonzero(differs))
            assert np.abs(found - wanted).sum() / 2 / TOTAL < TOTAL_VARIATION_BOUND


POLICIES = [
    SamplingPolicy(1.0),
    SamplingPolicy(1e-300, top_p=0.6),
    SamplingPolicy(1e300, top_k=7),
    SamplingPolicy(0.7, top_k=1),
    SamplingPolicy(0.7, top_k=2, top_p=0.99),
    SamplingPolicy(1.5, top_k=1500),
    SamplingPolicy(0.1, top_k=1500),
    SamplingPolicy(1.0, top_p=0.0),
    SamplingPolicy(2.0, top_p=0.77),
    SamplingPolicy(1.0, min_p=1.0),
    SamplingPolicy(0.8, min_p=0.01),
    SamplingPolicy(1.3, top_k=50, top_p=0.9, min_p=0.002),
]


@pytest.mark.parametrize("has_ties", [False, True])
def test_tickets_follow_the_policy(vocab_size, has_ties):
    logits = cases.make_logits(1, len(POLICIES), vocab_size)
    if has_ties:
        logits = np.round(logits.clip(max=7)) - 7  # the peak is tied too
        logits[:, ::2] *= np.where(logits[:, ::2] == 0, -1, 1)
    logits[:, 5::7] = -np.inf
    assert_tickets_are_those_of_the_cpu(
        [Request(by_row(row[None]), policy) for row, policy in zip(logits, POLICIES, strict=True)]
    )


def test_a_bin_that_is_too_full_to_collect_is_cut_in_place(vocab_size):
    logits = np.zeros((1, max(vocab_size, sizes.BIN_CAPACITY + 5)), np.float32)
    logits[0, 1::3] = -1e-3
    assert_tickets_are_those_of_the_cpu([Request(by_row(logits), SamplingPolicy(top_k=3001, top_p=0.6))])


def test_tickets_follow_the_edits_and_the_earlier_drafts(vocab_size):
    last = vocab_size - 1
    logits = cases.make_logits(2, 3, vocab_size)
    logits[:, [3, 4, 5, 63, last]] = 9, -2, 8, 10, 11
    grammar = TokenAutomaton([{3: 0, 63: 0, last: 1}, {3: 0, 64: 1, last: 0}], vocab_size)
    all_edits = [
        LogitEdits({4: 12.3, 5: -0.1, 6: 12.3}, 0.7, -0.3, 1.3),
        LogitEdits(repetition_penalty=0.8, min_tokens=5, ending_ids=(5, 63), bad_words=((4,),)),
        LogitEdits(allowed_token_ids=(3, 4, 5, last), bad_words=((3, last, 5), (last, last, 4))),
        LogitEdits(presence_penalty=1.0, grammar=grammar),
    ]
    request = Request(by_row(logits), one_hot_drafts=(last, last), prompt=(4, 5), generated=(3, 63, 3, 3))
    assert_tickets_are_those_of_the_cpu([replace(request, edits=edits) for edits in all_edits])


def judge_from_tickets(outcome, method):
    """Return the verdict of the CPU's rule on the kernels' own tickets and q."""
    request = outcome.request
    tickets_at = outcome.tickets.__getitem__
    if request.lane is Lane.GREEDY:
        verdict = verify_greedy(outcome.logits.argmax(axis=1), outcome.drafts)
    elif not outcome.drafts:
        return 0, sample_target_only(tickets_at(0), request.anchor_position + 1, request.keys())
    elif request.lane is Lane.MATCH:
        verdict = verify_match(tickets_at, outcome.drafts, request.anchor_position, request.keys())
    else:
        verify = verify_block if method == "block" else verify_ratio
        verdict = verify(tickets_at, outcome.rows, outcome.drafts, request.anchor_position, request.keys())
    return verdict.accepted, verdict.token


def judge_by_oracle(outcome, method):
    request = outcome.request

    def draw_coin(kind, index):
        return request.keys().draw64(Domain[kind.upper()], request.anchor_position + 1 + index)

    rows = [dict(zip(row.ids.tolist(), row.counts.tolist(), strict=True)) for row in outcome.rows]
    verify = oracle.verify_block if method == "block" else oracle.verify
    return verify(outcome.tickets.tolist(), rows, outcome.drafts, draw_coin, MASS, TOTAL, 1 << 64)[:2]


@pytest.mark.expensive_except("0-*")
@pytest.mark.parametrize("method", ["standard", "block"])
@pytest.mark.parametrize("first_seed", [0, 100, 200, 300])
def test_verdicts_are_those_of_the_cpu_and_of_the_oracle(vocab_size, first_seed, method):
    for size in {cases.SMALL_VOCAB_SIZE, vocab_size}:
        outcomes = run_round(cases.make_random_requests(first_seed, 9, size), method, reads_tickets=True)
        for outcome in outcomes:
            assert outcome.verdict == judge_from_tickets(outcome, method)
            is_quick = size == cases.SMALL_VOCAB_SIZE  # the oracle makes a fraction of every ticket
            if is_quick and outcome.request.lane is Lane.RATIO and outcome.drafts:
                assert outcome.verdict == judge_by_oracle(outcome, method)
        assert len({outcome.verdict[0] for outcome in outcomes}) > 1


def test_a_request_gets_the_same_alone_as_in_a_batch(vocab_size):
    requests = cases.make_random_requests(7, 3, vocab_size)
    in_batch = run_round(requests, reads_tickets=True)[1]
    (alone,) = run_round(requests[1:2], reads_tickets=True)
    assert (alone.drafts, alone.verdict) == (in_batch.drafts, in_batch.verdict)
    assert np.array_equal(alone.tickets, in_batch.tickets)


@pytest.mark.expensive
@pytest.mark.parametrize("rule", cases.RULES)
def test_the_deepest_one_hot_proposal_is_verified(rule):
    method, fields = cases.RULES[rule]
    drafts = tuple(index % 3 for index in range(sizes.MAX_DEPTH))
    logits = 6 * np.eye(3, dtype=np.float32)[[*drafts, 1]]
    (outcome,) = run_round([Request(by_row(logits), one_hot_drafts=drafts, **fields)], method)
    assert outcome.verdict == judge_on_cpu(outcome, method) == (sizes.MAX_DEPTH, 1)


@pytest.mark.expensive_except("block", "greedy")
@pytest.mark.parametrize("rule", cases.RULES)
def test_dead_ends_and_invalid_logits_end_as_in_the_cpu_engine(rule):
    method, fields = cases.RULES[rule]
    outcomes = run_round(cases.make_failing_requests(**fields), method)
    assert [outcome.verdict for outcome in outcomes] == [judge_on_cpu(outcome, method) for outcome in outcomes]


def start_batch(vocab_size, lanes, depths, *, uses_kernels, policy=None):
    """Return a sampler with a request for each lane, and their records with one of padding."""
    sampler = DeviceSampler(len(lanes), vocab_size, 4, 2, "cuda", method="block", uses_kernels=uses_kernels)
    for slot, lane in enumerate(lanes):
        sampler.set_request(slot, policy or SamplingPolicy(), lane, slot, 0.8, None)
    slots = np.arange(len(lanes))
    records = sampler.describe(slots, slots + 1, slots, np.array(depths), 0 * slots, slots, slots < 0, len(lanes) + 1)
    return sampler, torch.tensor(records, device="cuda")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_drafts_are_drawn_from_the_stored_q_whatever_the_logits_are(vocab_size, dtype):
    column_count = vocab_size + 2100
    lanes = [Lane.RATIO, Lane.MATCH, *[Lane.RATIO] * 5]
    values = cases.make_logits(3, len(lanes) + 1, column_count)
    values[1, [column_count - 1, 600]] = 30
    values[3, ::2] = np.nan
    values[4] = -np.inf
    values[5, 9] = np.inf
    logits = torch.tensor(values).to("cuda", dtype)
    draft_ids = 2 * torch.arange(column_count, device="cuda").flip(0)
    forced = torch.tensor([-1, -1, 77, -1, -1, -1, -1, -1], device="cuda")
    results = []
    for uses_kernels in True, False:
        sampler, records = start_batch(2 * column_count, lanes, [2, 2, 2, 2, 2, 2, 1], uses_kernels=uses_kernels)
        tokens = sampler.draw_drafts(logits, draft_ids, records, 1, forced).tolist()
        dense_rows = np.zeros((6, 2 * column_count), np.int64)
        for slot, dense_row in enumerate(dense_rows):
            row = sampler.read_proposal_rows(slot, 2)[1]
            dense_row[row.ids] = row.counts
            assert dense_row.sum() == MASS
            assert dense_row[tokens[slot]] > 0
        results.append((tokens, dense_rows))
    (tokens, dense_rows), (wanted_tokens, wanted_rows) = results
    assert tokens == wanted_tokens
    assert np.abs(dense_rows - wanted_rows).sum(axis=1).max() < 100
    assert (tokens[1], tokens[2], tokens[5]) == (draft_ids[600].item(), 77, draft_ids[9].item())
    assert dense_rows[[1, 2, 5]].max(axis=1).tolist() == [MASS] * 3
    assert tokens[6:] == [0, 0]


def test_a_draft_that_q_does_not_have_fails_and_a_host_request_is_skipped():
    logits = torch.zeros((2, 4), device="cuda")
    row_tokens, row_requests = torch.tensor([[0, 3], [0, 0]], device="cuda")
    for policy, status in (SamplingPolicy(), Status.DRAFT_WITHOUT_COUNT), (SamplingPolicy(top_n_sigma=1), -1):
        sampler, records = start_batch(4, [Lane.RATIO], [1], uses_kernels=True, policy=policy)
        sampler.verdicts.fill_(-1)
        assert sampler.draw_drafts(logits[:, :3], None, records, 0)[0].item() < 3
        sampler.verify(logits, row_tokens, row_requests, records)
        assert sampler.verdicts[0, 2].item() == status


def test_logprobs_are_those_of_the_cpu_and_depend_only_on_their_row(vocab_size, kernel_gpu):
    values = cases.make_logits(4, 5, vocab_size)
    values[1] = np.round(values[1])
    values[2, : vocab_size - 3] = -np.inf
    values[3, 8] = np.nan
    values[4] = -np.inf
    logits = torch.tensor(values, device="cuda")
    sampler, _ = start_batch(vocab_size, [Lane.RATIO], [0], uses_kernels=True)
    queries = [(0, 9, 3, (7, 2099, 7, 1)), (1, 5, 12, ()), (2, 0, 5, ()), (0, 9, 0, ()), (3, 0, 1, ()), (4, 0, 1, ())]
    if kernel_gpu is not None:
        kernel_gpu.reset()
    results = sampler.read_logprobs(logits, *zip(*queries, strict=True))
    assert kernel_gpu is None or kernel_gpu.counts.blocking == 1
    for found, (row, *query) in zip(results[:4], queries, strict=False):
        wanted = LogprobReader(vocab_size).read(values[row], *query)
        assert (found.token_id, found.rank) == (wanted.token_id, wanted.rank)
        assert found.logprob == pytest.approx(wanted.logprob, abs=1e-5)
        np.testing.assert_allclose(found.top, wanted.top, rtol=0, atol=1e-5)
    assert results[4:] == [None, None]
    assert sampler.read_logprobs(logits[1:2].clone(), [0], [5], [12], [()]) == results[1:2]


def test_processed_logits_are_those_of_the_cpu_and_keep_every_token_that_has_tickets(vocab_size):
    logits = cases.make_logits(2, 2, vocab_size)
    edits = LogitEdits(logit_bias={3: 9.0}, frequency_penalty=1.5, bad_words=((4,),))
    policies = [SamplingPolicy(0.1), SamplingPolicy(0.7, top_k=1), SamplingPolicy(1.3, 50, top_p=0.9, min_p=0.002)]
    requests = [Request(by_row(logits), policy) for policy in policies]
    requests += [
        Request(by_row(logits), policy, edits=edits, one_hot_drafts=(3,))
        for policy in (SamplingPolicy(0.0), SamplingPolicy(2.0, top_p=0.77))
    ]
    for outcome in run_round(requests, reads_tickets=True, processes_logits=True):
        policy = outcome.request.policy
        states = BlockStates(outcome.request.edit_state(vocab_size), outcome.drafts)
        for index, found in enumerate(outcome.processed_logits):
            wanted = process_logits(outcome.logits[index], policy, states.at(index))
            np.testing.assert_allclose(found, wanted, rtol=1e-5, atol=1e-5)
            assert policy.temperature == 0 or np.isfinite(found[outcome.tickets[index] > 0]).all()


def test_coins_are_those_of_philox():
    from tests.dspark.sampling.on_device import probes

    keys = [(-1, 2**32 - 1, Domain.BONUS, 2**32 - 1), (-(2**63), 1, Domain.PROPOSAL, 5), (2**40 + 3, 0, Domain.TEST, 0)]
    coins = probes.draw_coins(torch.tensor([(0, 0, 0, 0), *keys], device="cuda")).tolist()
    assert coins[0] == [0x6627E8D5, 0xE169C58D]  # Random123's known answer for zeros
    assert coins[1:] == [list(Keys(seed, 0, number).words(domain, place)[:2]) for seed, number, domain, place in keys]


def test_wide_arithmetic_is_exact_also_at_its_boundaries():
    from tests.dspark.sampling.on_device import probes

    amounts = 0, 1, 2**30 - 1, 2**36, TOTAL // 2, TOTAL - 1, TOTAL
    operands = list(itertools.product((0, 1, 15, 2**63, 2**64 - 1), amounts, amounts, (1, 3, MASS - 1, MASS)))
    generator = random.Random(0)
    while len(operands) < probes.CASE_COUNT.value:
        coin, weight, count = generator.getrandbits(64), generator.getrandbits(60), 1 + generator.getrandbits(24)
        boundary = coin * count >> 28  # the most tickets that the coin rejects
        operands.append((coin, weight, boundary + generator.getrandbits(1), count))
    words = torch.tensor([(*divmod(coin, 2**32), *others) for coin, *others in operands], device="cuda")
    for (coin, weight, tickets, count), found in zip(operands, probes.compute_arithmetic(words).tolist(), strict=True):
        scaled = divmod(coin * weight * tickets >> 64, TOTAL)
        next_weight = min(TOTAL, weight * tickets // (count << 36))
        assert found == [*scaled, next_weight, cpu_tickets.accepts(coin, count, tickets)]


def test_the_memory_plan_counts_what_the_sampler_holds(vocab_size):
    before = torch.cuda.memory_allocated()
    sampler = DeviceSampler(8, vocab_size, 64, 3, "cuda", method="block", uses_kernels=True)
    sampler.warm_up()
    assert torch.cuda.memory_allocated() - before == pytest.approx(
        sizes.count_sampler_bytes(8, vocab_size, 64, 3), 0.05
    )


@pytest.mark.expensive
def test_the_check_passes_and_notices_a_wrong_reference(monkeypatch):
    assert check.check_kernels("cuda") is None
    monkeypatch.setattr("dspark.sampling.on_device.reference.verify_ratio", verify_block)
    monkeypatch.setattr("dspark.sampling.on_device.reference.verify_block", verify_ratio)
    assert "verdicts" in check.check_kernels("cuda")
