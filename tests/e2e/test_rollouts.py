"""A batch of rollouts as trainers ask for it, from a real server with its own worker."""

import math

import pytest

import dspark

pytestmark = pytest.mark.system

PROMPTS = [[first, *range(100, 163)] for first in range(2)]


@pytest.fixture(scope="module")
def llm(packed_pair):
    options = {"logprobs_mode": "processed_logprobs", "checkpoint_line": "run", "threads": 1, "max_model_len": 128}
    with dspark.LLM(packed_pair.target, drafter=packed_pair.drafter, fixed_depth=True, quiet=True, **options) as llm:
        yield llm


def test_2048_choices_follow_their_processed_logprobs(llm):
    params = dspark.SamplingParams(n=2048, max_tokens=1, temperature=0.5, top_k=5, logprobs=6, seed=1)
    (result,) = llm.generate({"prompt_token_ids": PROMPTS[0]}, params, use_tqdm=False)
    assert len(result.outputs) == 2048
    (logprobs,) = result.outputs[0].logprobs
    probabilities = {token: math.exp(entry.logprob) for token, entry in logprobs.items() if entry.logprob > -9999}
    assert (len(logprobs), len(probabilities)) == (6, 5)
    tokens = [output.token_ids[0] for output in result.outputs]
    assert {token: tokens.count(token) / 2048 for token in set(tokens)} == pytest.approx(probabilities, abs=0.04)


def test_at_temperature_1_the_logprobs_of_drafted_rollouts_equal_their_rescoring(llm):
    params = dspark.SamplingParams(n=2, max_tokens=20, temperature=1, logprobs=128, ignore_eos=True)
    (result,) = llm.generate({"prompt_token_ids": PROMPTS[1]}, params, use_tqdm=False)
    for output in result.outputs:
        text = {"prompt_token_ids": [*PROMPTS[1], *output.token_ids]}
        (scored,) = llm.generate(text, dspark.SamplingParams(max_tokens=1, prompt_logprobs=128), use_tqdm=False)
        for token, sampled, rescored in zip(
            output.token_ids, output.logprobs, scored.prompt_logprobs[-20:], strict=True
        ):
            assert sampled[token].logprob == rescored[token].logprob
            assert sampled.keys() == rescored.keys()
            assert len(sampled) >= 128
