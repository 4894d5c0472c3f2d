"""A round on the device drafts what the host's sampler drafts, in a fixed number of launches and one wait."""

import logging
from contextlib import contextmanager
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from dspark.app.doctor.drafted_rounds import GREEDY, POLICIES, SPARSE, DraftedRounds, distance
from dspark.drafters import gpu_operators
from dspark.drafters.answers.memory import START, AnswerMemory
from dspark.drafters.answers.recall import AnswerRecall
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.blocks import loading as blocks
from dspark.drafters.blocks.on_device import block_rounds
from dspark.drafters.blocks.on_torch.drafter import DrafterNetwork
from dspark.drafters.gpu_operators import choose_operators
from dspark.drafters.kind import DeviceDrafter, LoadSettings
from dspark.drafters.register import kind_of
from dspark.models.engines.on_torch.graphs import StepGraphs
from dspark.models.shapes import EMBED
from dspark.random_models.tiny_pair import draft_ids, drafter_config, drafter_weights, write_noisy_copy
from dspark.sampling.row import RowError
from dspark.targets.source import open_target
from dspark_workers.chain import WorkerProposal
from dspark_workers.device_chain import DeviceSampler
from dspark_workers.samplers import sampler_for
from tests.dspark.parallel.threads import groups_of, on_all
from tests.lab.fake_cuda import CapturedReference, FakeCuda
from tests.support.failing_cuda import out_of_memory

pytestmark = pytest.mark.system

CLOSE = 1e-3
"""Padding changes the order of fp32 sums."""


@pytest.fixture(scope="module")
def target(tiny_pair):
    return open_target(str(tiny_pair.target))


@pytest.fixture(scope="module")
def sibling(tiny_pair, tmp_path_factory):
    return write_noisy_copy(tmp_path_factory.mktemp("sibling") / "model", tiny_pair.target)


@pytest.fixture
def gpu():
    with FakeCuda() as gpu:
        yield gpu


@pytest.fixture
def eager(monkeypatch):
    monkeypatch.setattr(DeviceSampler, "_capture", lambda _: "this test wants none")


def loaded(where, target, device, slots=5, length=64, dtype="fp32", **options):
    kind, loading = kind_of(str(where)), LoadSettings(device, dtype, slots, length, **options)
    return DraftedRounds(kind.load(where, target, loading), kind.read(str(where), target.config), loading)


def random_network(target, device, slots=5, length=64, tokens=(3, 4, 5), **changes):
    config = drafter_config(target.config, **changes)
    weights = drafter_weights(config) | {EMBED: torch.randn(288, 64, generator=torch.Generator().manual_seed(0))}
    weights = {name: weight.to(device) for name, weight in weights.items()}
    network = DrafterNetwork(config, weights, paged_operators=None if device == "cpu" else CapturedReference())
    loading = LoadSettings(device, "fp32", slots, length)
    drafter = blocks.build_drafter(network, config, draft_ids(config).int().numpy(), loading)
    return DraftedRounds(drafter, config, loading, tokens)


def assert_same(on_device, on_host):
    assert max(distance(*pair) for pair in zip(on_device, on_host, strict=True)) < CLOSE


@pytest.mark.expensive_except("dspark")
@pytest.mark.parametrize("kind", ["dspark", "draft_model"])
def test_graphs_of_every_size_draft_what_the_host_drafts(kind, tiny_pair, target, sibling, gpu):
    where = tiny_pair.drafter if kind == "dspark" else sibling
    rounds = loaded(where, target, "cuda", slots=7, length=90, stop_below=0.0)
    assert rounds.sampler.eager_reason is None
    pinned, proposals = gpu.counts.pinned_allocations, rounds.draft_random_batches(4, 10)
    assert_same(proposals, loaded(where, target, "cpu", slots=7, length=90, stop_below=0.0).draft_random_batches(4, 10))
    assert kind != "dspark" or gpu.counts.pinned_allocations == pinned


@pytest.mark.parametrize(
    "changes",
    [
        {"markov_head": "rnn"},
        {"markov_head": "gated", "confidence_head": False, "first_row": 1},
        {"windows": (6, 3), "causal": (1,)},
        {"windows": (0, 5)},
    ],
    ids=str,
)
def test_every_form_of_the_network(changes, target, gpu, eager, monkeypatch):
    monkeypatch.setattr(block_rounds, "MIN_UPLOAD_TOKENS", 1)  # so that prompts take several uploads
    assert_same(*(random_network(target, device, **changes).draft_random_batches(4, 4) for device in ("cuda", "cpu")))


def test_repetitions_are_favoured_and_forced_as_on_the_host(target, gpu, eager):
    made = [], []
    for device, proposals in zip(("cuda", "cpu"), made, strict=True):
        rounds = random_network(target, device, tokens=(3, 5))
        for prompt in (1, 2, 3, 5, 9, 30, 50):
            rounds.open(0, prompt)
            rounds.open(1, prompt)
            proposals += [draft.proposal for draft in rounds.draft([(0, 4, GREEDY), (1, 4, SPARSE)])]
    assert_same(*made)
    tokens = [token for proposal in made[0] for token in proposal.tokens]
    assert 5 in tokens, "a token that the draft vocabulary lacks"
    assert 3 in tokens


@pytest.mark.parametrize("kind", ["dspark", "draft_model"])
@pytest.mark.parametrize("policy", [GREEDY, SPARSE], ids=["greedy", "sampled"])
def test_sixteen_requests_cost_the_launches_of_one_and_one_wait(kind, policy, tiny_pair, target, sibling, gpu, eager):
    rounds = loaded(tiny_pair.drafter if kind == "dspark" else sibling, target, "cuda", slots=16, length=32)
    for slot in range(16):
        rounds.open(slot, 3 + slot)
    counts = []
    for requests in (1, 1, 16):
        gpu.reset()
        for slot in range(requests):
            rounds.commit(slot, 1)
        rounds.draft([(slot, 4, policy) for slot in range(requests)])
        counts.append(gpu.reset())
    _, one, many = counts
    assert many.launches <= 1.2 * one.launches
    assert (many.downloads, many.blocking, many.pinned_allocations) == (1, 1, 0)


@pytest.mark.expensive
@pytest.mark.parametrize("kind", ["dspark", "draft_model"])
def test_remembered_answers_are_mixed_in_as_on_the_host(kind, tiny_pair, target, sibling, gpu):
    """Up to the first draft that leaves the likeliest path."""
    made, where = [], tiny_pair.drafter if kind == "dspark" else sibling
    for device, scope in (("cuda", 1), ("cpu", 1), ("cpu", 2)):
        rounds = loaded(where, target, device, slots=2, length=32, stop_below=0.0)
        text, recall = rounds.drafter.draft_ids[20:25].tolist(), AnswerRecall(AnswerMemory(scopes=1, tokens=64), 288)
        recall.memory.add(1, np.array([START, 3, *text] * 4, np.int32))
        sampler = sampler_for(rounds.drafter, 288, 256, recall)
        assert device == "cpu" or sampler.eager_reason is None

        def sample(drafts, sampler=sampler, recall=recall, scope=scope):
            drafts[0].answer = recall.new_answer(scope)
            drafts[0].answer.tokens.append(3)
            drafts[0].chain.tokens[:] = [3]
            sampler.sample(drafts)

        rounds.sampler = SimpleNamespace(sample=sample)
        made.append([])
        for prompt, policy in enumerate(POLICIES, start=5):
            rounds.open(0, prompt)
            rounds.open(1, prompt)
            own, other = (draft.proposal for draft in rounds.draft([(0, 4, policy), (1, 3, GREEDY)]))
            end = next((at + 1 for at in range(4) if own.tokens[at] != text[at]), 4)
            made[-1] += [WorkerProposal(own.tokens[:end], list(own.rows)[:end], own.confidences[:end]), other]
    assert_same(*made[:2])
    assert made[0][0].tokens == text[:4] != made[2][0].tokens


def test_in_graphs_a_block_drafters_round_is_one_launch(target, gpu, caplog):
    with caplog.at_level(logging.INFO):
        rounds = random_network(target, "cuda", slots=1, markov_head="rnn")
    assert "CUDA graphs, checked in" in caplog.text
    rounds.open(0, 9)
    gpu.wait()  # the mock's uploads end only at a wait
    gpu.reset()
    [draft] = rounds.draft([(0, 4, SPARSE)])
    assert (gpu.counts.launches, gpu.counts.blocking) == (1, 1)
    on_host = random_network(target, "cpu", slots=1, markov_head="rnn")
    on_host.open(0, 9)
    assert_same([draft.proposal], [on_host.draft([(0, 4, SPARSE)])[0].proposal])


@contextmanager
def steering(change):
    honest = DrafterNetwork.condition_on_previous
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            DrafterNetwork, "condition_on_previous", lambda *given: honest(*given[:3], change(given[3]), given[4])
        )
        yield


def baked_in(previous):
    """What a kernel does whose launch depends on data that the host has seen."""
    with torch._C.DisableTorchFunction():
        token = int(previous[0])
    return torch.full_like(previous, token)


@pytest.mark.parametrize(
    ("change", "reason"), [(lambda p: p + 0 * int(p[0]), "a capture failed: CUDA"), (baked_in, "gave other drafts")]
)
def test_a_graph_that_fails_or_differs_is_not_used_and_one_line_says_why(change, reason, target, gpu, caplog):
    with steering(change):
        rounds = random_network(target, "cuda", slots=1)
    [line] = caplog.messages
    assert "without CUDA graphs" in line
    assert reason in line
    assert len(rounds.sampler.graphs) == 0
    assert_same(rounds.draft_random_batches(4, 2), random_network(target, "cpu", slots=1).draft_random_batches(4, 2))


def test_graphs_that_leave_no_memory_give_way_to_the_eager_round(target, gpu, caplog, monkeypatch):
    made, init = [], StepGraphs.__init__
    monkeypatch.setattr(StepGraphs, "__init__", lambda graphs, device: made.append(graphs) or init(graphs, device))

    def beside_graphs(previous):
        if len(made[0]) >= 3:  # those of the first shape
            raise out_of_memory()
        return previous

    with steering(beside_graphs):
        rounds = random_network(target, "cuda", slots=2)
        rounds.open(0, 9)
        [draft] = rounds.draft([(0, 4, SPARSE)])
    assert (draft.error, draft.drawn) == (None, 4)
    [line] = caplog.messages
    assert "because a capture failed: CUDA out of memory" in line


def test_a_spoiled_capture_gives_the_stream_back_and_names_its_first_error(target, gpu, caplog, monkeypatch):
    streams = ["default"]

    @contextmanager
    def stream(wanted):
        before = streams[-1]
        streams.append(wanted)
        try:
            yield
        finally:
            streams.append(before)

    @contextmanager
    def spoiled(graph, **options):
        """Fail as torch does: the end of the capture raises its own error, before the stream is restored."""
        streams.append("capturing")
        try:
            with capture(graph):
                yield
        finally:
            raise RuntimeError("CUDA error: operation failed due to a previous error during capture")

    capture = torch.cuda.graph
    with monkeypatch.context() as patch, steering(lambda p: p + 0 * int(p[0])):
        current = SimpleNamespace(synchronize=gpu.wait)
        for name, function in {"graph": spoiled, "stream": stream, "current_stream": lambda _: current}.items():
            patch.setattr(torch.cuda, name, function)
        random_network(target, "cuda", slots=1)
    assert ("capturing" in streams, streams[-1]) == (True, "default")
    assert "operation not permitted when stream is capturing" in caplog.text


@pytest.mark.parametrize("policy", POLICIES, ids=str)
def test_taps_that_are_no_numbers_cost_their_request_alone(policy, target, gpu, eager):
    rounds = random_network(target, "cuda", slots=2)
    nan = np.full((20, 128), 0x7FC0, np.uint16)
    for slot in range(2):
        rounds.open(slot, 1)
    rounds.slots.extend(0, 1, nan)
    rounds.commit(1, 30)
    spoilt, neighbour = rounds.draft([(0, 4, policy), (1, 4, policy)])
    assert isinstance(spoilt.error, RowError)
    assert (neighbour.error, neighbour.drawn) == (None, 4)
    rounds.slots.extend(0, 21, nan)  # these still wait for an upload when the slot gets its next request
    rounds.open(0, 2)
    assert [draft.error for draft in rounds.draft([(0, 4, policy), (1, 4, policy)])] == [None, None]


def test_a_batch_beyond_the_largest_size_takes_several_passes(target, gpu, eager):
    made = []
    for device in ("cuda", "cpu"):
        rounds = random_network(target, device, slots=45, length=8)
        for slot in range(45):
            rounds.open(slot, 2)
        drafts = rounds.draft([(slot, 2, SPARSE if slot < 35 else POLICIES[-1]) for slot in range(45)])
        made.append([draft.proposal for draft in drafts])
    assert_same(*made)


def test_a_draft_model_ends_its_chain_where_its_context_does(target, sibling, gpu, eager):
    made = []
    for device in ("cuda", "cpu"):
        rounds = loaded(sibling, target, device, slots=3, length=512, stop_below=0.0)
        for slot, prompt in enumerate((510, 4, 512)):
            rounds.open(slot, prompt)
        drafts = rounds.draft([(slot, 6, GREEDY) for slot in range(3)])
        assert [draft.drawn for draft in drafts] == [2, 6, 0]
        made.append([draft.proposal for draft in drafts])
    assert_same(*made)


def test_the_host_cuts_a_chain_from_the_device_only_where_that_tells_of_no_draw(target, sibling, gpu, eager):
    rounds = loaded(sibling, target, "cuda", slots=2, stop_below=0.9)
    for slot in range(2):
        rounds.open(slot, 4)
    assert [draft.drawn for draft in rounds.draft([(0, 6, GREEDY), (1, 6, SPARSE)])] == [1, 6]


@pytest.mark.parametrize("even", [True, False])
def test_a_device_whose_passes_would_tell_of_their_tokens_draws_nothing(target, sibling, gpu, eager, even):
    rounds = loaded(sibling, target, "cuda", slots=1, stop_below=0.0)
    rounds.drafter.has_constant_pass_time = even
    rounds.open(0, 4)
    [draft] = rounds.draft([(0, 4, SPARSE)])
    assert [len(row) > 1 for row in draft.proposal.rows] == [even] * 4


def test_a_draft_model_goes_on_from_its_own_accepted_drafts_without_a_further_pass(target, sibling, gpu, eager):
    made = []
    for device in ("cpu", "cuda"):
        rounds, proposals = loaded(sibling, target, device, slots=1, stop_below=0.0), []
        rounds.open(0, 5)
        for accepted in (4, 0, 2, 4):
            gpu.wait()
            gpu.reset()
            [draft] = rounds.draft([(0, 4, SPARSE)])
            assert gpu.counts.blocking == (device == "cuda")
            end, kept = rounds.slots.context_end(0), draft.chain.tokens[: 1 + accepted]
            rounds.slots.extend(0, end, np.empty((len(kept), 0), np.uint16))
            rounds.slots.add_tokens(0, end, kept)
            proposals.append(draft.proposal)
        made.append(proposals)
    assert_same(*made)


def test_a_model_with_another_tokenizer_drafts_on_a_gpu_what_it_drafts_on_the_host(stranger_pair, gpu):
    target = open_target(str(stranger_pair.target))
    on_device, on_host = (loaded(stranger_pair.drafter, target, device, slots=3) for device in ("cuda", "cpu"))
    assert gpu.memory > 0
    assert_same(on_device.draft_random_batches(3, 4), on_host.draft_random_batches(3, 4))


@pytest.mark.parametrize("kind", ["dspark", "draft_model"])
@pytest.mark.parametrize("obstacle", ["bf16 only", "Ampere"])
def test_fp32_and_an_old_gpu_draft_on_plain_torch(kind, obstacle, tiny_pair, target, sibling, gpu, monkeypatch, caplog):
    monkeypatch.setattr(gpu_operators, "choose_operators", choose_operators)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (7, 5))
    where = tiny_pair.drafter if kind == "dspark" else sibling
    dtype = "fp32" if obstacle == "bf16 only" else "bf16"
    proposals = loaded(where, target, "cuda", slots=2, dtype=dtype, stop_below=0.0).draft_random_batches(4, 3)
    assert any("on plain torch" in line and obstacle in line for line in caplog.messages)
    if dtype == "fp32":
        assert_same(proposals, loaded(where, target, "cpu", slots=2, stop_below=0.0).draft_random_batches(4, 3))


def test_a_sliding_window_keeps_its_own_pages_alone(target, gpu, eager):
    made = []
    for device in ("cpu", "cuda"):
        rounds = random_network(target, device, slots=2, length=500, windows=(70, 9), max_context=512)
        made.append(rounds.draft_random_batches(4, 8))
    assert_same(*made)
    assert rounds.drafter._rounds._cache.block_tables[0].unique().numel() == 3 < rounds.slots.context_end(0) // 64


def test_a_draft_model_needs_at_most_ten_launches_at_any_depth(target, sibling, gpu):
    on_device, on_host = (loaded(sibling, target, device, slots=1, stop_below=0.0) for device in ("cuda", "cpu"))
    for depth in (15, 16):
        proposals = []
        for rounds in on_host, on_device:
            rounds.open(0, 1)
            gpu.wait()
            gpu.reset()
            proposals.append([rounds.draft([(0, depth, SPARSE)])[0].proposal])
        assert (gpu.counts.launches, gpu.counts.blocking) == (8, 1)
        assert_same(*proposals)


def test_who_insists_on_working_ahead_gets_the_hosts_sampler(target, sibling, gpu):
    rounds = loaded(sibling, target, "cuda", slots=2, work_ahead=True)
    assert rounds.drafter.works_ahead
    assert not isinstance(rounds.drafter, DeviceDrafter)
    assert_same(rounds.draft_random_batches(3, 2), loaded(sibling, target, "cpu", slots=2).draft_random_batches(3, 2))


@pytest.mark.expensive
def test_two_ranks_on_devices_draft_what_one_host_drafts(tiny_pair, target, gpu):
    def work(group):
        loading = LoadSettings("cuda", "fp32", 5, 64, group=group)
        try:
            if group.rank:
                return dspark_checkpoint.follow(tiny_pair.drafter, target, loading)
            return loaded(tiny_pair.drafter, target, "cuda", group=group).draft_random_batches(4, 6)
        finally:
            group.close()

    with groups_of(2) as groups:
        proposals = on_all(groups, work)[0]
    assert_same(proposals, loaded(tiny_pair.drafter, target, "cpu").draft_random_batches(4, 6))
