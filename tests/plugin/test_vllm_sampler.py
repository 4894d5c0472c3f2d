"""vLLM's rejection sampler against dspark's exact one. `sampler/compare.py` describes the method."""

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
