"""Which draft model is predicted to be best for a guest."""

import pytest

from dspark.app.joining.model_prediction import DEFAULT_PRECISION, Candidate, choose_candidate, predict_speedup
from dspark.startup.larger_drafters import LARGER_MODELS
from dspark.startup.siblings import SIBLINGS, UNIVERSAL_DRAFT_MODEL
from dspark_proto.join.messages import DraftSpeed
from dspark_spark.drafting.choice.throughput import Workload

GUEST = {"pass_us": 4000, "batch_pass_us": 5000, "weight_bytes": 143 << 20, "free_bytes": 8 << 30}
TARGET = Workload(requests=1, batch_tokens=4, target_s=0.22, drafter_s=0.004, rejection_rate=0.25)


@pytest.mark.parametrize(
    ("guest", "target", "expected"),
    [
        ({}, {}, "360M-Instruct"),
        ({}, {"target_s": 2.0}, "1.7B-Instruct"),
        ({}, {"target_s": 0.05}, None),
        ({}, {"drafter_s": 0.015}, None),
        ({}, {"batch_tokens": 1}, None),
        ({}, {"rejection_rate": 0.0}, None),
        ({}, {"requests": 8, "batch_tokens": 20}, None),
        ({"pass_us": 30_000, "batch_pass_us": 36_000}, {}, None),
        ({"works_ahead": False}, {}, None),
        ({"free_bytes": 600 << 20}, {"target_s": 1.0, "batch_tokens": 7}, "360M-Instruct in int4"),
        ({"free_bytes": 600 << 20, "can_quantize": False}, {"target_s": 1.0, "batch_tokens": 7}, None),
    ],
)
def test_speed_memory_and_verification_time_decide(guest, target, expected):
    speed = DraftSpeed(**GUEST | {"works_ahead": True, "can_quantize": True} | guest)
    models = LARGER_MODELS[UNIVERSAL_DRAFT_MODEL.name]
    chosen = choose_candidate(models, speed, TARGET._replace(**target), 0.001)
    assert (chosen and chosen.name.removeprefix("HuggingFaceTB/SmolLM2-")) == expected


@pytest.mark.parametrize("round_trip_s", [0.001, 0.012])
def test_an_equal_core_keeps_the_default_model(round_trip_s):
    """The workload was measured for SmolLM2-1.7B on one core, where the 360M made answers slower than the 135M."""
    speed = DraftSpeed(**GUEST | {"pass_us": 8000, "batch_pass_us": 10_000}, works_ahead=True, can_quantize=True)
    workload = Workload(requests=1, batch_tokens=3.8, target_s=0.194, drafter_s=0.015, rejection_rate=0.25)
    models = LARGER_MODELS[UNIVERSAL_DRAFT_MODEL.name]
    assert predict_speedup(Candidate(models[0], DEFAULT_PRECISION), speed, workload, round_trip_s) < 1
    assert choose_candidate(models, speed, workload, round_trip_s) is None


def test_a_target_of_another_family_gains_less_from_a_larger_model():
    speed = DraftSpeed(**GUEST, works_ahead=True, can_quantize=True)
    models = [model._replace(is_translated=True) for model in LARGER_MODELS[UNIVERSAL_DRAFT_MODEL.name]]
    assert choose_candidate(models, speed, TARGET, 0.001) is None
    assert choose_candidate(models, speed, TARGET._replace(target_s=1.5), 0.001) is not None


def test_each_larger_model_replaces_a_known_sibling():
    assert LARGER_MODELS.keys() <= {sibling.name for sibling in SIBLINGS}
