"""Measures prefill and decoding with a second thread of 40 % speed, against one thread. It needs Linux and a compiler.

    python -m tests.benchmarks.bench_efficiency_cores TARGET

The second thread stands in for an efficiency core, and a `ThreadTuner` decides on its use as in a server. This shows
how well the work is balanced. It says nothing about a real processor's power limit, caches or scheduler.
"""

import argparse
import ctypes
import random
import subprocess
import tempfile
import threading
from collections import defaultdict
from contextlib import contextmanager, nullcontext

from dspark.bench.report import three_quartiles
from dspark.models.engines.packed.thread_tuner import ThreadTuner
from dspark.native import step_library
from tests.benchmarks.timed_passes import Pass, PassTimer, Setup
from tests.native.compiler import COMPILER, NATIVE, ROOT

RUN_US = 40
"""The time for which the slow thread runs between two stalls, which is about one task of a prefill matmul."""
DECODED_TOKENS = 8
PROBE = Pass(0, 32, is_prefill=True)


class Brake:
    """The compiled slow_thread.c, with the length of its stalls."""

    def __init__(self):
        with tempfile.TemporaryDirectory() as folder:
            library = f"{folder}/slow_thread.so"
            source = ROOT / "tests" / "native" / "slow_thread.c"
            subprocess.run([COMPILER, "-O2", "-fPIC", "-shared", f"-I{NATIVE}/step", source, "-o", library], check=True)
            self._native = ctypes.CDLL(library)
        self.stall_us = RUN_US

    @contextmanager
    def slowing(self, thread_id):
        assert self._native.slow_down(thread_id, RUN_US, self.stall_us) == 0
        try:
            yield
        finally:
            self._native.restore_speed()

    def calibrate(self, timer, speed):
        """Return the measured speed of a slowed thread, and move the stalls halfway towards giving `speed`.

        The interrupts themselves take an unknown time, so the stalls cannot be calculated.
        """
        with self.slowing(threading.get_native_id()):
            slowed_ms = timer.time_ms(PROBE)
        measured = timer.time_ms(PROBE) / slowed_ms
        self.stall_us = max(0, round(self.stall_us + RUN_US * (1 / speed - 1 / measured) / 2))
        return measured


def find_second_thread():
    """Return the system's id of the thread pool's second thread."""
    thread_ids = {}
    barrier = threading.Barrier(2)  # otherwise the caller could run both shares

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int)
    def report(_context, thread_index, _thread_count):
        barrier.wait(60)
        thread_ids[thread_index] = threading.get_native_id()

    step_library.library().dspark_threadpool_run(report, None, 2)
    return thread_ids[1]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("target")
    parser.add_argument("--speed", type=float, default=0.4, help="the speed of the second thread")
    parser.add_argument("--prompt-tokens", type=int, default=256)
    parser.add_argument("--repetitions", type=int, default=20)
    options = parser.parse_args()

    timer = PassTimer.load(Setup(options.target, "auto", "none", "auto", 1, options.prompt_tokens + DECODED_TOKENS))
    brake = Brake()
    for _ in range(4):
        brake.calibrate(timer, options.speed)
    second_thread = find_second_thread()
    tuner = ThreadTuner(fast_threads=1, all_threads=2)
    prompt = Pass(0, options.prompt_tokens, is_prefill=True)
    steps = [Pass(options.prompt_tokens + index, 1, is_prefill=False) for index in range(DECODED_TOKENS)]
    shuffler = random.Random(0)
    times_ms = defaultdict(list)
    speeds = []
    for _ in range(options.repetitions):
        speeds.append(brake.calibrate(timer, options.speed))
        for is_tuned in shuffler.sample([False, True], 2):
            timer.model.use_thread_tuner(tuner if is_tuned else None)
            with brake.slowing(second_thread) if is_tuned else nullcontext():
                times_ms["prefill", is_tuned].append(timer.time_ms(prompt))
            # The brake also wakes a sleeping thread, which a slow core would not do. So both arms bear that here.
            with brake.slowing(second_thread):
                times_ms["decoding", is_tuned].append(sum(map(timer.time_ms, steps)))

    print(f"the slow thread's speed, quartiles: {three_quartiles(speeds)}, with stalls of {brake.stall_us} us")
    print(f"threads chosen for large batches: {tuner.chosen_threads}")
    for phase in ("prefill", "decoding"):
        alone_ms = times_ms[phase, False]
        tuned_ms = times_ms[phase, True]
        quartiles = three_quartiles([alone / tuned for alone, tuned in zip(alone_ms, tuned_ms, strict=True)])
        overall = sum(alone_ms) / sum(tuned_ms)
        print(f"{phase} over one thread, quartiles: {quartiles}; in all, with trials: {overall:.3f}")


if __name__ == "__main__":
    main()
