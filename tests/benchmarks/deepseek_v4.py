"""`dspark bench deepseek-v4`: compare a worker's memory with its files, and its round with reading as many bytes.

The worker is a process of its own, and is asked through the drafting client as vLLM asks it. It does not say which
experts a round chose, so this process computes the same blocks beforehand and counts them.

The command asks a `dspark worker` on the CPU for greedy rounds of one request, and then repeats them with two ranks.
Each round has 5 drafts after a full window, and brings 3 new positions. Before each round it reads as many bytes as the
round touches, in one stretch of one mapped shard and with as many threads.

- `start_s`: the time until the worker is ready
- `ratio_memory_to_files`: the worker's resident memory over the size of its files
- `ratio_rank_to_whole`: the memory of the larger of two ranks over that of one worker
- `experts_a_round`, `touched_gb`: the median experts and gigabytes that a round uses
- `round_ms`: the median time from asking to the checked reply
- `reading_ms`, `ratio_round_to_reading`: the median time of the reading, and the round over it
- `two_ranks_round_ms`: the same round on two ranks
- `rounds_with_equal_drafts`: the rounds in which two ranks drafted what one did
"""

import gc
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

import numpy as np
import psutil
import torch

from dspark.app.serving.local_worker import LocalWorker
from dspark.drafters.deepseek_v4 import tensors
from dspark.drafters.deepseek_v4.checkpoint import V4Checkpoint
from dspark.drafters.deepseek_v4.network import V4Network
from dspark.errors import UserError
from dspark.hub.model_files import ModelFiles
from dspark.models.engines.on_torch.coded.experts import CodedExperts
from dspark.models.engines.packed.weights import best_instructions
from dspark.native import step_library
from dspark.random_models.random_v4 import bf16_bits
from dspark.startup.speculative import SpeculativeConfig, resolve
from dspark.targets.outline import open_outline
from dspark_spark.drafting.client import Ask
from dspark_spark.drafting.connect import connect
from dspark_spark.drafting.leases import DraftLease
from tests.benchmarks.quartiles import spread
from tests.support.full_size_v4 import size_in_file

WARM_UP, COMMITTED = 2, 3
"""Rounds that do not count, and the positions that each round but the first adds to the context."""
_TIMEOUT_S = 900


@dataclass(frozen=True, slots=True)
class Step:
    """What a round brings: the prompt or only the anchor, and the taps of the new positions before the anchor."""

    tokens: list[int]
    taps: np.ndarray


class WeightReadCounter:
    """The bytes of weights that the rounds of one request read."""

    def __init__(self, checkpoint: V4Checkpoint) -> None:
        c = self._config = checkpoint.config
        self._network = V4Network(c, checkpoint.tensors(), int8_activations=True)
        self._memory = self._network.new_memory(1, c.sliding_window)
        self._end = 0
        sizes = {name: size_in_file(name, entry) for name, entry in tensors.expected_tensors(c).items()}
        self._expert = sum(size for name, size in sizes.items() if name.startswith("mtp.0.ffn.experts.0."))
        looked_up, multiplied = tensors.markov(c)
        self._others = sum(
            size * (c.block_size if name == multiplied else 1)
            for name, size in sizes.items()
            if ".ffn.experts." not in name and name not in (tensors.EMBEDDING, looked_up)
        )

    @torch.inference_mode()
    def count_round(self, step: Step) -> tuple[int, int]:
        """The experts that the next round reads, and all of its bytes."""
        positions = torch.arange(self._end, self._end + len(step.taps))
        self._end += len(step.taps)
        taps = torch.from_numpy(step.taps).view(torch.bfloat16).float()
        self._network.write_context(self._memory, taps, torch.zeros_like(positions), positions)
        slot, end, anchor = torch.tensor([[0], [self._end], [step.tokens[-1]]])
        with mock.patch.object(CodedExperts, "__call__", autospec=True, side_effect=CodedExperts.__call__) as calls:
            self._network.blocks(self._memory, slot, end, anchor, self._config.sliding_window)
        experts = sum(len(call.args[2].unique()) for call in calls.call_args_list)
        return experts, self._others + experts * self._expert


def run(directory: Path, rounds: int, threads: int, log: Callable[[str], None]) -> dict[str, Any]:
    """Measure a worker on one rank and on two. Raises UserError if it does not start or does not answer."""
    if step_library.library() is None:
        raise UserError("this measures the compiled kernels: install with a C compiler, and without DSPARK_NATIVE=0")
    checkpoint = V4Checkpoint(ModelFiles(directory))
    files = sorted((np.memmap(path, np.uint8, "r") for path in checkpoint.paths()), key=len)
    steps = _steps(checkpoint, WARM_UP + rounds)
    repetitions = []
    log("counting the experts of each round")
    touched = list(map(WeightReadCounter(checkpoint).count_round, steps))
    gc.collect()  # that network has as much memory as the worker's, and mocks hold it in a reference cycle
    log("one rank")
    began = time.perf_counter()
    with _worker(directory, ["--threads", str(threads)]) as (ask, memory):
        start_s = time.perf_counter() - began
        _reading_ms(files[-1], len(files[-1]), threads)  # so that no repetition waits for the disk
        for step, (experts, size) in zip(steps, touched, strict=True):
            reading = _reading_ms(files[-1], size, threads)
            repetitions.append({"experts": experts, "bytes": size, "reading": reading, **ask(step)})
        (alone,) = memory()
    log("two ranks")
    group = ["--tp", "2", "--threads", str(max(1, threads // 2)), "--step-deadline-s", str(_TIMEOUT_S)]
    with _worker(directory, group) as (ask, memory):
        shared = [ask(step) for step in steps][WARM_UP:]
        ranks = memory()
    counted = repetitions[WARM_UP:]
    stored = sum(map(len, files))
    ratios = [repetition["round"] / repetition["reading"] for repetition in counted]
    return {
        "instructions": best_instructions(),
        "threads": threads,
        "files_gb": round(stored / 1e9, 3),
        "start_s": round(start_s, 1),
        "resident_gb": round(alone / 1e9, 3),
        "ratio_memory_to_files": round(alone / stored, 3),
        "experts_a_round": median(repetition["experts"] for repetition in counted),
        "touched_gb": round(median(repetition["bytes"] for repetition in counted) / 1e9, 4),
        "reading_ms": round(median(repetition["reading"] for repetition in counted), 2),
        "round_ms": round(median(repetition["round"] for repetition in counted), 2),
        "ratio_round_to_reading": round(median(ratios), 3),
        "quartiles": spread(ratios),
        "first_round_ms": round(repetitions[0]["round"], 2),
        "rank_resident_gb": [round(rank / 1e9, 3) for rank in ranks],
        "ratio_rank_to_whole": round(max(ranks) / alone, 3),
        "two_ranks_round_ms": round(median(repetition["round"] for repetition in shared), 2),
        "rounds": rounds,
        "rounds_with_equal_drafts": sum(a["drafts"] == b["drafts"] for a, b in zip(counted, shared, strict=True)),
    }


def _steps(checkpoint: V4Checkpoint, count: int) -> list[Step]:
    """Return random inputs for `count` rounds, the first of which fills the drafter's window."""
    c = checkpoint.config
    random = np.random.default_rng(0)
    return [
        Step(
            random.integers(c.vocab_size, size=1 if number else rows + 1).tolist(),
            bf16_bits(random.standard_normal((rows, c.tap_width), np.float32)),
        )
        for number, rows in enumerate([c.sliding_window, *[COMMITTED] * (count - 1)])
    ]


def _reading_ms(file: np.ndarray, size: int, threads: int) -> float:
    """Time a sequential read of `size` bytes of a mapped shard, which is faster than reading scattered matrices."""
    native = step_library.library()
    assert native is not None
    began = time.perf_counter()
    for start in range(0, size, len(file)):
        native.dspark_step_benchmark_read(file.ctypes.data, min(len(file), size - start), threads)
    return 1e3 * (time.perf_counter() - began)


@contextmanager
def _worker(
    directory: Path, options: Sequence[str]
) -> Iterator[tuple[Callable[[Step], dict[str, Any]], Callable[[], list[int]]]]:
    """Gives a function for the next round of one greedy request, and one for the resident bytes of each rank."""
    target = open_outline(os.fspath(directory))
    drafter = resolve(SpeculativeConfig(), os.fspath(directory), target.config)
    assert drafter is not None
    worker = LocalWorker([os.fspath(directory), *options], restart=False, log=lambda line: None)
    worker.start()
    try:
        worker.wait_ready(_TIMEOUT_S)
        with connect(target, drafter, [worker.endpoint], deadline_ms=60_000, tap_memory_gib=0.5) as client:
            until = time.monotonic() + 60
            while not client.link.up:
                if time.monotonic() > until:
                    raise UserError(f"no link to the worker after a minute: {client.link.last_error}")
                client.link.pump()
                time.sleep(0.01)
            tokens: list[int] = []
            drafts: list[int] = []
            leases: list[DraftLease] = []

            def ask(step: Step) -> dict[str, Any]:
                tokens.extend([*drafts[: COMMITTED - 1], *step.tokens])
                accepted = COMMITTED - 1 if leases else None
                if not leases:
                    leases.append(client.begin(0, tokens))
                client.link.pump()
                client.context(leases[0], step.taps)
                began = time.perf_counter()
                pending = client.ask([Ask(leases[0], drafter.depth, accepted)])
                proposal = client.collect(pending).proposals.get(0)
                if proposal is None:
                    raise UserError(
                        f"the worker gave no drafts: {pending.reasons.get(0, 'its reply is late or invalid')}"
                    )
                drafts[:] = proposal.tokens
                return {"round": 1e3 * (time.perf_counter() - began), "drafts": list(drafts)}

            leader = psutil.Process(worker.pid)
            yield ask, lambda: [rank.memory_info().rss for rank in (leader, *leader.children(recursive=True))]
    finally:
        worker.stop()
