"""Short, seeded runs of the fuzzers of image input and rank frames, and the proof that they can fail."""

import pytest

from tests.dspark.parallel.threads import needs_native
from tests.lab.input_fuzzing import image_input, rank_frames
from tests.lab.input_fuzzing.campaign import ACCEPTED, REFUSED, summarise

pytestmark = pytest.mark.system

SEED = 1
WITHOUT_THE_LIMIT_ON_PIXELS = """
import json, sys
from dspark.images import decoding
from tests.lab.input_fuzzing import image_cases

decoding._reduction_factor = lambda *_: 1
image_cases.main(*json.loads(sys.argv[1]))
"""
WITHOUT_CHECKS_OF_PLANS = """
import json, sys
from dspark_spark.ranks import plan_checks
from tests.lab.input_fuzzing import rank_cases

plan_checks.PlanChecker.admit = lambda *_: None
rank_cases.main(*json.loads(sys.argv[1]))
"""


def check(outcomes, targets):
    counts, findings = summarise(outcomes, targets)
    assert not findings, "\n\n".join(f"case {number} of seed {SEED}: {text}" for number, text in findings.items())
    assert min(counts[target, outcome] for target in targets for outcome in (ACCEPTED, REFUSED)) > 0


def test_damaged_images_and_parts_are_answered_or_refused(tmp_path):
    targets = image_input.WITHOUT_LIBMTMD
    check(image_input.outcomes(tmp_path, SEED, range(240), targets), targets)


@pytest.mark.slow
@pytest.mark.usefixtures("with_llama_cpp")
def test_damaged_images_are_encoded_or_refused(tmp_path):
    check(image_input.outcomes(tmp_path, SEED, range(100), ("encoder",)), ("encoder",))


@pytest.mark.expensive
@needs_native
def test_damaged_frames_end_the_group_with_a_reason_at_worst(tmp_path):
    check(rank_frames.outcomes(tmp_path, SEED, range(220)), rank_frames.TARGETS)


@pytest.mark.slow
def test_an_image_that_is_not_scaled_down_is_found(tmp_path):
    found = image_input.outcomes(tmp_path, SEED, range(1000), ("decoder",), ("-c", WITHOUT_THE_LIMIT_ON_PIXELS))
    assert any("MAX_DECODED_PIXELS" in outcome for _, outcome in found)


@pytest.mark.slow
@needs_native
def test_a_rank_that_trusts_its_plans_is_found(tmp_path):
    found = rank_frames.outcomes(tmp_path, SEED, range(180), program=("-c", WITHOUT_CHECKS_OF_PLANS))
    assert any("KeyError" in outcome for _, outcome in found)
