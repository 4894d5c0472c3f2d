"""Builds the answers of OpenAI's /v1/decisions and TypeSafe's /v1/systemone from the probabilities of each option.

A question is a *predicate* (true or false, which TypeSafe calls a *noul*), a *choice* among options, or a *score* on a
scale of levels. `LabelReadings` holds the model's probabilities for the options of each question.
"""

import math
from collections.abc import Sequence
from typing import Any

from msgspec import Struct

from dspark_spark.http.decisions.request import DecisionQuestion, DecisionRequest, SystemOneQuestion, SystemOneRequest
from dspark_spark.http.labels import LabelReadings
from dspark_spark.http.responses.objects import ResponseUsage


class ChoiceProbability(Struct):
    """The probability of one option."""

    value: str | bool
    probability: float


class LevelProbability(Struct):
    """The probability of one level, whose `value` counts from 0."""

    value: int
    label: str
    probability: float


class PredicateAnswer(Struct, tag="predicate"):
    """The probability that a predicate holds."""

    name: str | None
    probability: float


class ChoiceAnswer(Struct, tag="choice"):
    """The likeliest option, and the probabilities of all."""

    name: str | None
    choice: str | bool
    probabilities: list[ChoiceProbability]
    confidence: float


class ScoreAnswer(Struct, tag="score"):
    """The expected level, and the probabilities of all."""

    name: str | None
    score: float
    probabilities: list[LevelProbability]
    confidence: float


class Decision(Struct):
    """The answers of /v1/decisions, in the order of the questions."""

    model: str
    answers: list[PredicateAnswer | ChoiceAnswer | ScoreAnswer]
    usage: ResponseUsage


class SystemOneNoul(Struct, tag="noul"):
    """The probability that a statement is true."""

    noul: float


class SystemOneChoice(Struct, tag="choice"):
    """The likeliest option, and the probabilities of all."""

    choice: str
    probabilities: dict[str, float]
    confidence: float


class SystemOneScore(Struct, tag="score"):
    """The expected level. The keys of `legend` and `probabilities` count the levels from "0"."""

    score: float
    legend: dict[str, Any]
    probabilities: dict[str, float]
    confidence: float


class SystemOneDecision(Struct):
    """The answers of /v1/systemone, by the names of the questions."""

    model: str
    answers: dict[str, SystemOneNoul | SystemOneChoice | SystemOneScore]
    usage: ResponseUsage


def build_decision(fields: DecisionRequest, model: str, readings: LabelReadings) -> Decision:
    answers = list(map(_answer_question, fields.questions, readings.probabilities, strict=True))
    return Decision(model, answers, _count_usage(readings))


def build_system_one(fields: SystemOneRequest, model: str, readings: LabelReadings) -> SystemOneDecision:
    answers = map(_answer_system_one, fields.questions.values(), readings.probabilities, strict=True)
    return SystemOneDecision(model, dict(zip(fields.questions, answers, strict=True)), _count_usage(readings))


def _answer_question(
    question: DecisionQuestion, probabilities: list[float]
) -> PredicateAnswer | ChoiceAnswer | ScoreAnswer:
    if question.choices:
        values = [choice.value for choice in question.choices]
        options = list(map(ChoiceProbability, values, probabilities, strict=True))
        return ChoiceAnswer(question.name, values[_argmax(probabilities)], options, _choice_confidence(probabilities))
    if question.levels:
        levels = [LevelProbability(i, level.label, probabilities[i]) for i, level in enumerate(question.levels)]
        return ScoreAnswer(question.name, _expected_level(probabilities), levels, _score_confidence(probabilities))
    return PredicateAnswer(question.name, probabilities[0])


def _answer_system_one(
    question: SystemOneQuestion, probabilities: list[float]
) -> SystemOneNoul | SystemOneChoice | SystemOneScore:
    criteria = list(question.criteria or ())
    if question.type == "choice":
        by_option = dict(zip(criteria, probabilities, strict=True))
        return SystemOneChoice(criteria[_argmax(probabilities)], by_option, _choice_confidence(probabilities))
    if question.type == "score":
        legend = {str(level): description for level, description in enumerate(criteria)}
        by_level = dict(zip(legend, probabilities, strict=True))
        return SystemOneScore(_expected_level(probabilities), legend, by_level, _score_confidence(probabilities))
    return SystemOneNoul(probabilities[0])


def _count_usage(readings: LabelReadings) -> ResponseUsage:
    return ResponseUsage(
        input_tokens=readings.prompt_tokens,
        input_tokens_details={"cached_tokens": readings.cached_tokens, "cache_write_tokens": 0},
        output_tokens=0,
        output_tokens_details={"reasoning_tokens": 0},
        total_tokens=readings.prompt_tokens,
    )


def _argmax(probabilities: Sequence[float]) -> int:
    return probabilities.index(max(probabilities))


def _expected_level(probabilities: Sequence[float]) -> float:
    return math.sumprod(probabilities, range(len(probabilities)))


def _choice_confidence(probabilities: Sequence[float]) -> float:
    """Return TypeSafe's confidence of a choice: the top probability, scaled so that equal options give 0."""
    uniform = 1 / len(probabilities)
    return max(0.0, (max(probabilities) - uniform) / (1 - uniform))


def _score_confidence(probabilities: Sequence[float]) -> float:
    """Return TypeSafe's confidence of a score.

    It is 1 minus the ratio of the spread around the likeliest level to the spread of a uniform distribution.
    """
    levels = range(len(probabilities))
    mode = _argmax(probabilities)
    center = (len(levels) - 1) / 2
    spread = math.sumprod(probabilities, [abs(level - mode) for level in levels])
    uniform_spread = sum(abs(level - center) for level in levels) / len(levels)
    return max(0.0, 1 - spread / uniform_spread)
