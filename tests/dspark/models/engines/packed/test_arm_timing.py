"""The choice between i8mm and dotprod follows their times, on a clock that the test controls."""

import numpy as np
import pytest

from dspark.models.engines.packed import weights
from dspark.models.engines.packed.arm_timing import DOTPROD, I8MM, ROUNDS, choose_arm_instructions
from dspark.native import step_library

ARM = ("plain", DOTPROD, I8MM)


@pytest.mark.parametrize(
    ("dotprod_seconds", "i8mm_seconds", "wanted"),
    [
        pytest.param([3] * ROUNDS, [2] * ROUNDS, I8MM, id="full rate"),
        pytest.param([2] * ROUNDS, [3] * ROUNDS, DOTPROD, id="half rate"),
        pytest.param([99] * ROUNDS, [100] * ROUNDS, I8MM, id="a tie"),
        pytest.param([3] * ROUNDS, [50] * (ROUNDS - 1) + [2], I8MM, id="a busy machine"),
    ],
)
def test_the_faster_set_is_chosen(dotprod_seconds, i8mm_seconds, wanted):
    durations = {DOTPROD: iter(dotprod_seconds), I8MM: iter(i8mm_seconds)}
    elapsed = []

    def prepare_matmul(name):
        return lambda: elapsed.append(next(durations[name]))

    assert choose_arm_instructions(prepare_matmul, clock=lambda: sum(elapsed)) == wanted


@pytest.mark.parametrize(
    ("usable", "wrong", "limit", "wanted"),
    [
        pytest.param(ARM, None, "", "timed", id="both"),
        pytest.param(ARM, None, I8MM, I8MM, id="named by the user"),
        pytest.param(ARM, DOTPROD, "", I8MM, id="dotprod computes something else"),
        pytest.param(ARM[:2], None, "", DOTPROD, id="no i8mm"),
    ],
)
def test_only_an_open_choice_is_timed(usable, wrong, limit, wanted, monkeypatch):
    monkeypatch.setenv(step_library.LIMIT_VARIABLE, limit)
    monkeypatch.setattr(step_library, "usable_instructions", lambda: usable)
    monkeypatch.setattr(weights, "_run_test_matmuls", lambda name: np.full(3, 1 if name == wrong else 0))
    monkeypatch.setattr(weights, "choose_arm_instructions", lambda prepare_matmul: "timed")
    assert weights.best_instructions.__wrapped__() == wanted


@pytest.mark.skipif(step_library.library() is None, reason="the compiled pass is not built")
def test_the_timed_matmul_runs():
    product = weights._prepare_timed_matmul(step_library.usable_instructions()[-1])()
    assert product.min() > 0
