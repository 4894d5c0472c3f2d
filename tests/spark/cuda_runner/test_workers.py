"""A draft worker beside the CUDA runner, on the mock: the device verifies its drafts as the CPU does."""

from copy import replace
from unittest.mock import patch

import pytest
import torch

from dspark.models.engines.on_cuda.target import PagedTarget
from dspark.startup import speculative
from dspark.targets.source import open_target
from dspark_spark.cuda_runner.runner import CudaRunner
from dspark_spark.engine.acceptance import judge
from dspark_spark.engine.settings import EngineSettings
from tests.dspark.parallel.hard_requests import DRY, ODD_THEN_EVEN, PENALTIES
from tests.lab.fake_cuda import FakeCuda
from tests.spark.cuda_runner.rigs import ask_all, cuda_rig, logprobs_of
from tests.support.rig import build_rig, load_parts, with_draft_model

pytestmark = pytest.mark.system

SEEDED = {"temperature": 0.3, "lane": "match"}
SAMPLED = {"temperature": 0.3}
REQUESTS = [{}, SEEDED, SAMPLED, SAMPLED | PENALTIES, SAMPLED | {"grammar": ODD_THEN_EVEN}, DRY, {"speculate": False}]


@pytest.fixture(autouse=True)
def gpu():
    with FakeCuda() as device:
        yield device


@pytest.fixture(scope="module")
def parts(packed_pair):
    return load_parts(packed_pair.target, packed_pair.drafter)


def rig_of(parts, target=None, *, slots=8, deadline_ms=600_000, **settings):
    """Return a rig with a worker, whose verifier is on the CUDA runner if `target` is given."""
    settings = EngineSettings(
        slots=slots,
        max_context=256,
        max_num_batched_tokens=32,
        adaptive_depth=False,
        **{"request_groups": 1} | settings,
    )
    runner = None
    if target is not None:
        model = PagedTarget.load(open_target(str(target)), device="cuda", max_positions=261, dtype=torch.float32)
        parts = replace(parts, model=model)
        runner = CudaRunner(32, has_sampler_kernels=False, drafter=parts.drafter)
    hello = {"dense_rows": parts.drafter.dense}
    worker = parts.worker(slots, max_slots=slots, max_in_flight=slots, step_deadline_ms=600_000, **hello)
    return build_rig(parts, worker=worker, deadline_ms=deadline_ms, settings=settings, model_runner=runner, **hello)


def outcomes_of(readers):
    return [(reader.ids, reader.finish, reader.last.stats) for reader in readers]


@pytest.mark.parametrize(("method", "groups"), [("block", 1), ("standard", 2)])
def test_the_same_drafts_get_the_same_verdicts(parts, packed_pair, method, groups):
    parts = replace(parts, drafter=replace(parts.drafter, rejection_sample_method=method))
    wanted = ask_all(rig_of(parts, request_groups=groups), REQUESTS, 24)
    rig = rig_of(parts, packed_pair.target, request_groups=groups)
    found = ask_all(rig, REQUESTS, 24)
    assert outcomes_of(found) == outcomes_of(wanted)
    assert all(0 < reader.last.stats.accepted < reader.last.stats.verified for reader in found[:3])
    rig.check_idle()


@pytest.fixture
def dense_parts(parts, packed_pair):
    """A draft model's q covers the whole vocabulary, which the device has no room for. A block drafter's would fit."""
    target = packed_pair.target
    config = speculative.SpeculativeConfig(model=str(target), num_speculative_tokens=2, draft_support="dense")
    drafter = speculative.resolve(config, str(target), open_target(str(target)).config)
    return replace(with_draft_model(parts, target, target, depth=2), drafter=drafter)


def test_a_dense_q_is_verified_on_the_host(dense_parts, packed_pair):
    requests = [{"temperature": 3.0}, {}]
    wanted = ask_all(rig_of(dense_parts), requests)
    with patch("dspark_spark.cuda_runner.runner.judge", wraps=judge) as judge_on_host:
        found = ask_all(rig_of(dense_parts, packed_pair.target), requests)
    assert outcomes_of(found) == outcomes_of(wanted)
    assert judge_on_host.called


def test_a_dense_q_gets_its_processed_logprobs_from_the_host(dense_parts, packed_pair):
    scored = {"temperature": 3.0, "logprobs": 1, "processes_logprobs": True}
    (wanted,) = ask_all(rig_of(dense_parts), [scored])
    rig = rig_of(dense_parts, packed_pair.target)
    found = rig.ask(range(0, 250, 30), seed=0, max_tokens=12, **scored)
    rig.turns(1)
    rig.engine.core.model_runner._sampler._kernels = object()  # they would have kept nothing of the next round's rows
    rig.turns(1)
    found_logprobs, wanted_logprobs = ([score.logprob for score in logprobs_of(each)] for each in (found, wanted))
    assert len(found_logprobs) > 1
    assert found_logprobs == pytest.approx(wanted_logprobs[: len(found_logprobs)], abs=0.02)


def test_proposals_are_cut_to_the_rows_that_the_device_samples(parts, packed_pair, monkeypatch):
    monkeypatch.setattr("dspark_spark.cuda_runner.runner.count_sampled_rows", lambda slots: 8)
    rig = rig_of(parts, packed_pair.target, request_groups=2)
    rig.engine.core.model_runner.max_sampled_rows = None  # as if the drafts had been planned for fewer requests
    found = ask_all(rig, [{}] * 6)
    assert [reader.ids for reader in found] == [
        reader.ids for reader in ask_all(cuda_rig(packed_pair.target), [{}] * 6)
    ]
    assert any(reader.last.stats.verified for reader in found)


def test_a_frozen_and_replaced_worker_changes_no_text(parts, packed_pair):
    requests = [{}, SEEDED]
    wanted = ask_all(cuda_rig(packed_pair.target), requests, 120)
    rig = rig_of(parts, packed_pair.target, slots=4, deadline_ms=50)
    readers = [rig.ask(range(n, 250, 30), seed=n, max_tokens=120, **fields) for n, fields in enumerate(requests)]
    rig.turns(6)
    rig.wire.frozen = True
    rig.turns(4)
    rig.wire.thaw()
    rig.turns(4)
    rig.wire.replace_worker(parts.worker(step_deadline_ms=600_000))
    rig.finish(*readers)
    assert [reader.ids for reader in readers] == [reader.ids for reader in wanted]
    assert rig.total("spec_decode_num_accepted_tokens_total") > 0
    assert rig.labelled("proposal_discards_total")


@pytest.mark.parametrize("requests", [1, 8])
def test_a_round_with_a_worker_stays_on_the_device(parts, packed_pair, gpu, requests):
    rig = rig_of(parts, packed_pair.target)
    for first in range(requests):
        rig.ask([first, 1, 2], temperature=1.0, seed=first, max_tokens=200)
    rig.turns(5)
    gpu.reset()
    rig.turns(1)
    counts = gpu.counts
    print(f"\n{requests} requests with a worker: {counts}")
    assert rig.engine.core.current_step.max_drafted_depth == 4
    assert (counts.blocking, counts.uploads, counts.downloads, counts.pinned_allocations) == (1, 1, 2, 0)
    assert counts.launches <= 10
    assert counts.bytes_down <= requests * (5 * 2 * parts.drafter.config.tap_width + 12)
