"""Large batches keep the efficiency cores only where those gain. The processors here are simulated."""

import random

import pytest

from dspark.models.engines.packed.thread_tuner import MAX_TRIAL_INTERVAL_PASSES, BatchShape, ThreadTuner
from dspark.models.segments import Segment
from dspark.native import step_library
from tests.dspark.native import threaded_passes

FAST = 2
ALL = 12
CHUNK = BatchShape(256, 256.0)
needs_library = pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")


class Processor:
    """A clock and its tuner. All threads together are `speedup` times as fast as the fast ones."""

    def __init__(self, speedup):
        self.speedup = speedup
        self.now_s = 0.0
        self.used_threads = []
        self.tuner = ThreadTuner(FAST, ALL, clock=lambda: self.now_s)

    def run(self, shape=CHUNK, slowdown=1.0, passes=1):
        def compute(threads):
            self.used_threads.append(threads)
            self.now_s += slowdown * shape.work / (self.speedup if threads == ALL else 1)

        for _ in range(passes):
            self.tuner.run(shape, compute)


@pytest.mark.parametrize(("speedup", "threads"), [(2, ALL), (1.1, ALL), (1.02, FAST), (0.5, FAST)])
def test_two_passes_decide_and_later_trials_are_rare(speedup, threads):
    processor = Processor(speedup)
    processor.run(passes=2)
    assert processor.tuner.chosen_threads == threads
    processor.run(passes=298)
    assert len(processor.used_threads) == 300
    assert processor.used_threads.count(threads) >= 290


@pytest.mark.parametrize(("before", "after", "threads"), [(1.5, 0.7, FAST), (0.7, 1.5, ALL)])
def test_the_choice_follows_a_change_of_the_machine(before, after, threads):
    processor = Processor(before)
    processor.run(passes=500)
    processor.speedup = after
    processor.run(passes=MAX_TRIAL_INTERVAL_PASSES + 4)
    assert processor.tuner.chosen_threads == threads


def test_a_cold_first_pass_is_soon_corrected():
    processor = Processor(1.4)
    processor.run(slowdown=5)
    processor.run(passes=5)
    assert processor.tuner.chosen_threads == ALL


def test_one_disturbed_pass_does_not_change_a_settled_choice():
    for disturbed in range(MAX_TRIAL_INTERVAL_PASSES + 1):
        processor = Processor(1.4)
        processor.run(passes=30 + disturbed)
        processor.run(slowdown=5)
        processor.run()
        assert processor.tuner.chosen_threads == ALL


@pytest.mark.parametrize(("speedup", "threads"), [(1.35, ALL), (0.8, FAST)])
def test_batches_of_other_shapes_do_not_mislead(speedup, threads):
    generator = random.Random(0)
    processor = Processor(speedup)
    for _ in range(3000):
        tokens = generator.randint(64, 256)
        work_per_token = generator.choice([1, 4])
        # The estimate is poor: it misses the time of reading the weights, and underrates attention.
        slowdown = (1 + 100 / tokens) * work_per_token * generator.uniform(0.95, 1.05)
        processor.run(BatchShape(tokens, tokens * work_per_token), slowdown)
    assert processor.used_threads.count(threads) >= 0.975 * 3000


@needs_library
@pytest.mark.parametrize("name", threaded_passes.CONFIGS)
def test_only_large_batches_get_more_threads_and_no_bit_changes(name, monkeypatch):
    model = threaded_passes.packed(threaded_passes.CONFIGS[name], threads=1)
    sizes = (64, 1, 63, 64)
    wanted = [threaded_passes.as_prompt(model, 0, size) for size in sizes]
    native_pass = step_library.library().dspark_step_pass
    used_threads = []

    def record_pass(*arguments):
        missing_scratch_bytes = native_pass(*arguments)
        if not missing_scratch_bytes:
            used_threads.append(arguments[-1])
        return missing_scratch_bytes

    monkeypatch.setattr(step_library.library(), "dspark_step_pass", record_pass)
    model.use_thread_tuner(ThreadTuner(2, 5))
    assert [threaded_passes.as_prompt(model, 0, size) for size in sizes] == wanted
    assert used_threads == [5, 1, 1, 2]


@needs_library
def test_a_batch_differs_from_one_with_a_long_context_or_many_logits(monkeypatch):
    shapes = []
    monkeypatch.setattr(ThreadTuner, "run", lambda _tuner, shape, _compute: shapes.append(shape))
    model = threaded_passes.packed(threaded_passes.DENSE)
    model.use_thread_tuner(ThreadTuner(FAST, ALL))
    cache = model.new_cache(1, 2048)
    for start, logit_rows in (512, ()), (576, [63]), (1900, ()), (512, range(64)):
        model.forward(cache, [Segment(0, start, [1] * 64)], logit_rows=logit_rows)
    assert [shape.is_similar_to(shapes[0]) for shape in shapes[1:]] == [True, False, False]
