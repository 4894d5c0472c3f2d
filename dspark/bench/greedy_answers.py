"""Compares greedy answers with and without drafts, on any server with vLLM's fields for completions.

A GPU's logits depend on the batch, so drafts may swap two nearly tied tokens. Any other change is a fault.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from dspark.app.doctor.checks import MismatchError
from dspark.bench.streamed_completions import SILENCE_S, call

PROMPTS = (
    "The capital of France is",
    "def fibonacci(n):\n    ",
    "One, two, three, four, five,",
    "Question: Why is the sky blue?\nAnswer:",
)
ANSWER_TOKENS = 32
NEAR_TIE_NATS = 0.5
"""The largest gap between two logits that rounding may close. In bf16, logits from 16 to 32 have steps of 0.125."""


@dataclass(frozen=True, slots=True)
class GreedyAnswer:
    text: str
    token_ids: list[int]
    margins_nats: list[float]
    """The lead of each token over the second best, if logprobs were requested."""
    speculation: dict[str, Any]
    """A dspark server's draft counters."""


def ask_greedily(url: str, **fields: object) -> list[GreedyAnswer]:
    """Return the answers to `PROMPTS`. For the `reference` of `compare`, pass `logprobs=2`. Raises RequestFailed."""
    body = {"max_tokens": ANSWER_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True, **fields}
    answers = []
    for prompt in PROMPTS:
        reply = call(url, "/v1/completions", {"prompt": prompt, **body}, SILENCE_S)
        choice = reply["choices"][0]
        margins = [
            _margin_nats(top_logprobs) for top_logprobs in (choice.get("logprobs") or {}).get("top_logprobs", ())
        ]
        answers.append(GreedyAnswer(choice["text"], choice["token_ids"], margins, reply.get("speculation") or {}))
    return answers


def _margin_nats(logprobs: dict[str, float]) -> float:
    """Return the best token's lead. Return 0 if both top tokens are partial characters with the same key."""
    best_logprob, *other_logprobs = sorted(logprobs.values(), reverse=True)
    return best_logprob - other_logprobs[0] if other_logprobs else 0.0


def compare(reference: Sequence[GreedyAnswer], answers: Sequence[GreedyAnswer], cause: str) -> str:
    """Say how many answers equal the reference. Raises MismatchError if an answer changes without a near-tie.

    `cause` begins each message, and says what differs from the reference's run, such as "with drafts".
    """
    near_tie_count = 0
    for expected, actual in zip(reference, answers, strict=True):
        if len(actual.token_ids) != len(expected.token_ids):
            raise MismatchError(f"{cause}, an answer has {len(actual.token_ids)} of {len(expected.token_ids)} tokens")
        pairs = enumerate(zip(expected.token_ids, actual.token_ids, strict=True))
        position = next((position for position, (expected_id, actual_id) in pairs if expected_id != actual_id), None)
        if position is None:
            continue
        margin_nats = expected.margins_nats[position]
        if not margin_nats <= NEAR_TIE_NATS:  # true for NaN too
            raise MismatchError(f"{cause}, greedy token {position} changes, although it led by {margin_nats:.1f} nats")
        near_tie_count += 1
    summary = f"{cause}, {len(answers) - near_tie_count} of {len(answers)} greedy answers stay the same"
    return f"{summary}, and the others part at a near-tie" if near_tie_count else summary
