"""The threads of the compiled pass: how they share work, and that no bit depends on it."""

import ctypes
import os
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest

from dspark.models.engines.packed.weights import Panels, best_instructions
from dspark.models.files.stored_tensor import from_floats
from dspark.native import numa, step_library
from tests.dspark.native import threaded_passes
from tests.dspark.native.compiler import COMPILER, NATIVE, ROOT
from tests.dspark.native.threaded_passes import CONFIGS, KV_SPLIT, THREADS
from tests.lab.damaged_files import sanitizers

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built"),
]


@pytest.mark.parametrize(("name", "kv_bytes"), [*((name, 2) for name in CONFIGS), ("windows", 1)])
def test_rows_around_the_end_of_a_span_have_the_same_bits_with_any_threads(name, kv_bytes):
    model = threaded_passes.packed(CONFIGS[name], kv_bytes=kv_bytes, threads=1)
    rows = 2 * KV_SPLIT - 4, 2 * KV_SPLIT + 50
    wanted = threaded_passes.as_prompt(model, *rows)
    assert len(set(wanted)) == len(wanted)
    for threads in THREADS:
        model.use_threads(threads)
        assert threaded_passes.as_decoded(model, *rows) == wanted, threads


@pytest.mark.parametrize("name", ["dense", "windows"])
def test_spans_add_up_to_the_attention_of_torch(name):
    from dspark.models.engines.on_torch.decoder import TargetModel
    from dspark.models.engines.on_torch.loading import read_weights

    config, end = CONFIGS[name], 2 * KV_SPLIT + 50
    found, wanted = (
        model.forward(
            model.new_cache(1, end),
            [threaded_passes.Segment(0, 0, threaded_passes.TOKENS[:end])],
            logit_rows=range(0, end, 19),
        )
        for model in (
            threaded_passes.packed(config, kv_bytes=4),
            TargetModel(config, read_weights(threaded_passes.source_of(config))),
        )
    )
    assert np.abs(found.logits - wanted.logits.numpy()).max() < 1e-4 * np.abs(found.logits).max()


def test_every_share_gets_a_thread_also_after_a_smaller_call():
    """No share ends before all have begun."""
    native, met = step_library.library(), []

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int)
    def meet(_, thread_index, thread_count):
        barrier.wait(60)
        met.append((thread_index, thread_count))

    for thread_count in (70, 2, 130, 1, 7):
        barrier = threading.Barrier(thread_count)
        met.clear()
        native.dspark_threadpool_run(meet, None, thread_count)
        native.dspark_threadpool_park()
        assert sorted(met) == [(thread_index, thread_count) for thread_index in range(thread_count)]


@pytest.mark.skipif(not COMPILER, reason="needs a compiler")
def test_one_thread_steals_all_tasks_that_a_stalled_one_has_not_claimed(tmp_path):
    flags = ["-w", "-Wno-psabi", "-Dalways_inline=unused", f"-I{NATIVE / 'step'}"]
    source, program = Path(__file__).with_name("work_stealing_check.c"), tmp_path / "check"
    subprocess.run([COMPILER, *flags, source, "-lm", "-o", program], check=True)
    for thread_count, outputs, chunks in (2, 60, 1), (3, 90, 4), (7, 3, 1), (64, 640, 3), (70, 2100, 1), (130, 100, 2):
        printed = subprocess.check_output([program, *map(str, (thread_count, outputs, chunks))])
        share = -(-outputs // thread_count) * chunks
        assert [*map(int, printed.split())] == [max(1, share // 3), 0]
    # In a batch of 64 rows, the stalled thread holds only two tasks.
    assert subprocess.check_output([program, "3", "9", "64"], text=True).split() == ["2", "0"]


@pytest.mark.slow
@pytest.mark.skipif(not sanitizers.runtime("tsan"), reason="needs GCC's sanitizers")
def test_thread_sanitizer_sees_no_race(tmp_path):
    sanitizers.build(tmp_path, ("plain", best_instructions()), "thread")
    # Without random addresses: the sanitizer of GCC 12 cannot cope with those of newer kernels.
    command = [
        "setarch",
        "-R",
        "env",
        f"LD_PRELOAD={sanitizers.runtime('tsan')}",
        sys.executable,
        "-m",
        threaded_passes.__name__,
    ]
    environment = os.environ | {"TSAN_OPTIONS": "halt_on_error=1", "OPENBLAS_NUM_THREADS": "1"}
    arguments = [tmp_path / "_step.so", best_instructions()]
    result = subprocess.run([*command, *arguments], cwd=ROOT, env=environment, capture_output=True, text=True)
    assert (result.returncode, result.stdout.split()) == (0, list(CONFIGS)), result.stderr


@pytest.mark.skipif(not Path("/proc/self/numa_maps").exists(), reason="needs Linux with NUMA")
@pytest.mark.parametrize("several", [False, True])
def test_weights_are_interleaved_over_the_nodes_of_the_own_cpus(several, tmp_path, monkeypatch):
    """The system ignores a node that it lacks, so one node is enough to see the policy."""
    real = min(numa.own_nodes())
    for cpu, node in enumerate([real, real + 1 if several else real, real + 2]):
        (tmp_path / f"cpu{cpu}" / f"node{node}").mkdir(parents=True)
    monkeypatch.setattr(numa, "CPUS", tmp_path)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1})
    panels = Panels({"w": from_floats(np.ones((32, 32), np.float32))}, "plain")
    mappings = [line.split()[:2] for line in Path("/proc/self/numa_maps").read_text("utf-8").splitlines()]
    _, policy = max((int(start, 16), policy) for start, policy in mappings if int(start, 16) <= panels.base)
    assert policy.startswith(f"interleave:{real}" if several else "default")
