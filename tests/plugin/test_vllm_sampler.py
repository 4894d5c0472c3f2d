"""vLLM's rejection sampler against dspark's exact one. `sampler/compare.py` describes the method.

The test sets the kernels' random numbers instead of counting samples, and takes q as the plugin hands it over. The
cases' largest logits are about 25. With vLLM 0.36, these are the largest deviations in the probability of accepting a
draft, and in the total variation of a token's distribution from p:

    temperature                               acceptance  total variation  the test's limit for both
    0.6 to 2                                  3.8e-6      6.2e-7           7.9e-6 to 2.0e-5
    0.1                                       7.7e-6      7.7e-6           1.2e-4
    0.01, the lowest that vLLM samples at     9.6e-5      2.2e-5           1.2e-3

The limit is 2^-21 times the largest logit over the temperature, or at least 7.9e-6.
"""

import pytest

from tests.plugin.real_vllm import NEEDS_RIG, in_python

pytestmark = NEEDS_RIG


@pytest.fixture(scope="module")
def results():
    return in_python("sampler/compare.py")


def show(measurements):
    for name, measured in measurements.items():
        deviations = ", ".join(f"{kind} {value:.1e}" for kind, value in measured["deviations"].items())
        print(f"{name}: {deviations}; limit {measured['limit']:.1e}")


def test_acceptance_residual_and_bonus_differ_from_the_oracles_only_by_rounding(results):
    cases = results["cases"]
    show(cases)
    for name, case in cases.items():
        assert all(deviation <= case["limit"] for deviation in case["deviations"].values()), name
    assert cases["temperature 1"]["positions"] == cases["only fillers"]["positions"] == 3


def test_a_forbidden_token_comes_only_from_an_empty_residual(results):
    """Where p equals q, rounding can still reject a draft. No token is left then, and vLLM emits token 0."""
    assert {name for name, case in results["cases"].items() if case["deviations"]["forbidden"]} <= {"p equal to q"}


def test_a_mixed_batch_commits_the_oracles_tokens_for_the_same_random_numbers(results):
    rounds = results["rounds"]
    print(f"{len(rounds)} rounds, {sum(len(one['vllm']) for one in rounds)} tokens")
    assert [one for one in rounds if one["vllm"] != one["oracle"]] == []
    assert {len(one["vllm"]) for one in rounds} == {1, 2, 3, 4}


def test_every_planted_mistake_exceeds_the_limit(results):
    mistakes = results["mistakes"]
    show(mistakes)
    assert [name for name, one in mistakes.items() if one["deviations"]["total_variation"] <= one["limit"]] == ["none"]
