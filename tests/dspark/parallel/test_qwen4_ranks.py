"""Qwen4 on several ranks of the packed pass, each of which computes the mixers and the indexer for itself."""

from contextlib import contextmanager

import numpy as np
import pytest

from dspark.models.engines.shares import RankShare
from dspark.models.files.stored_tensor import as_floats, from_floats
from dspark.models.segments import FINAL_NORM, Segment
from dspark.native import step_library
from tests.dspark.models.engines.packed.qwen4_targets import CONFIG, DENSE, packed, tensors_of, text_of
from tests.dspark.parallel.families import relative_error
from tests.dspark.parallel.threads import groups_of, needs_native, on_all, own_library

pytestmark = [pytest.mark.system, needs_native]
PROMPT = text_of(101)
"""Tokens for two whole slices of the prefill's overlap, and a short one."""


@pytest.fixture(scope="module")
def two_ranks(tmp_path_factory):
    libraries = [own_library(tmp_path_factory.mktemp("rank") / "library") for _ in range(2)]

    @contextmanager
    def load(config, stored, backend="tcp", instructions=(None, None)):
        """Yield a function that runs a pass on both ranks, and returns both results."""
        with groups_of(2, backend) as groups:
            caches = {}
            for group, library, kernels in zip(groups, libraries, instructions, strict=True):
                with library:
                    model = packed(config, stored=stored, share=RankShare.of(config, group), instructions=kernels)
                caches[model] = model.new_cache(2, 128)

            def forward(*segments, **options):
                return on_all(caches, lambda model: model.forward(caches[model], segments, **options))

            yield forward

    return load


def joined_logits(results):
    return np.concatenate([result.logits for result in results], axis=1)


def widened(taps):
    return (taps.astype(np.uint32) << 16).view(np.float32)


@pytest.mark.expensive
@pytest.mark.parametrize("config", [CONFIG, DENSE], ids=["experts", "dense"])
@pytest.mark.parametrize("backend", ["tcp", "shm"])
def test_logits_and_taps_are_close_to_those_of_one_rank(two_ranks, config, backend):
    prompt = Segment(0, 0, PROMPT)
    alone = packed(config, "none")
    expected = alone.forward(alone.new_cache(1, 128), [prompt], tap_layers=[1, FINAL_NORM])
    with two_ranks(config, tensors_of(config, "none"), backend) as forward:
        results = forward(prompt, tap_layers=[1, FINAL_NORM])
    assert relative_error(joined_logits(results), expected.logits) < 3e-3
    assert relative_error(widened(results[0].taps), widened(expected.taps)) < 1e-2


def test_drafts_and_neighbours_change_no_bit(two_ranks):
    with two_ranks(CONFIG, tensors_of(CONFIG, "int8")) as forward:
        expected = joined_logits(forward(Segment(0, 0, PROMPT)))
        start = 0
        for accepted in (60, 1, 1, 1, 2, 5, 31):
            end = start + accepted
            results = forward(Segment(0, 0, [7, 8, 9]), Segment(1, start, [*PROMPT[start:end], 5, 6]))
            assert np.array_equal(joined_logits(results)[3:-2], expected[start:end])
            start = end


@pytest.mark.expensive
@pytest.mark.parametrize("instructions", step_library.usable_instructions()[:-1])
def test_ranks_with_different_instruction_sets_choose_the_same_experts(two_ranks, instructions):
    """The experts' scores differ by little more than their rounding. Ranks that disagree would end their group."""
    stored = dict(tensors_of(CONFIG, "int8"))
    rng = np.random.default_rng(0)
    for name, tensor in stored.items():
        if ".router." in name:
            stored[name] = from_floats(as_floats(tensor)[:1] * (1 + 2e-7 * rng.standard_normal(tensor.shape, "f4")))
    with two_ranks(CONFIG, stored, instructions=(None, instructions)) as forward:
        first, second = forward(Segment(0, 0, PROMPT), tap_layers=[FINAL_NORM])
    assert np.array_equal(first.taps, second.taps)
