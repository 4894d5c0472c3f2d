"""The worker's part of `dspark bench device`: the GPU operations of a DSpark drafter's sampled round."""

from collections.abc import Iterator
from pathlib import Path

from dspark.app.doctor.drafted_rounds import SPARSE, DraftedRounds
from dspark.drafters.blocks import dspark_checkpoint
from dspark.drafters.kind import LoadSettings
from dspark.random_models.tiny_pair import write_drafter, write_target
from dspark.targets.outline import open_outline
from dspark_workers.device_chain import DeviceSampler
from tests.benchmarks.device import DEPTH, REQUESTS, Figure
from tests.lab.fake_cuda import Counts, FakeCuda


def _round(gpu: FakeCuda, rounds: DraftedRounds, requests: int) -> Counts:
    """Count a round in which each request adds three tokens of context."""
    gpu.reset()
    for slot in range(requests):
        rounds.commit(slot, 3)
    rounds.draft([(slot, DEPTH, SPARSE) for slot in range(requests)])
    return gpu.reset()


def figures(folder: Path) -> Iterator[Figure]:
    """Yield the worker's counts. A target and a drafter are written into `folder`."""
    target = write_target(folder / "drafted for")
    drafter = write_drafter(folder / "drafter", target, layers=5, block_size=DEPTH)
    outline = open_outline(str(target))
    loading = LoadSettings("cuda", "bf16", REQUESTS, 128)
    with FakeCuda() as gpu:
        spec = dspark_checkpoint.read(str(drafter), outline.config)
        rounds = DraftedRounds(dspark_checkpoint.load(drafter, outline, loading), spec, loading)
        for slot in range(REQUESTS):
            rounds.open(slot, 20 + 5 * slot)
        assert isinstance(rounds.sampler, DeviceSampler)
        with rounds.sampler.graphs.mode("eager"):
            _round(gpu, rounds, REQUESTS)  # so that no upload of a prompt is still running
            one = _round(gpu, rounds, 1)
            many = _round(gpu, rounds, REQUESTS)
        in_graphs = _round(gpu, rounds, REQUESTS)
    yield Figure("worker, 5 layers, without graphs: launches for one request", one.launches, 237)
    yield Figure("worker: launches for 16 requests", many.launches, 2097)
    yield Figure("worker: launches for 16 requests over those for one", many.launches / one.launches, 2097 / 237, 1.2)
    yield Figure("worker, as served in CUDA graphs: launches for 16 requests", in_graphs.launches, 2097, 10)
    yield Figure("worker: blocking copies for 16 requests", in_graphs.blocking, 338, 1)
