"""`dspark bench features`: what grammars and logprobs cost, what the prefix cache gains, and whether memory stays flat.

One engine answers each prompt in every arm, one request at a time, greedily, in an order that is reversed from prompt
to prompt. Rates count from the first token to the last. A grammar changes the text, and with it how well it is drafted;
the arm 'any text' has a grammar that forbids nothing, which shows the cost of the masks alone.
"""

from __future__ import annotations

import json
import os
import queue
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import Any

from dspark.errors import UserError
from dspark.finish_reasons import FINISH_ERROR
from dspark.lab.bench.held_out import PROMPT_SETS
from dspark.lab.bench.overlap import await_link
from dspark.lab.bench.report import three_quartiles
from dspark.lab.chaos.processes import rss_kib
from dspark.sampling.guidance import GrammarCompiler
from dspark_spark.build import Spark
from dspark_spark.engine.api import Delta, GenerateRequest, GrammarSpec, SamplingParams

_FIELDS = {
    "title": {"type": "string", "maxLength": 40},
    "difficulty": {"enum": ["easy", "medium", "hard"]},
    "answer": {"type": "string"},
}
_SCHEMA = {"type": "object", "properties": _FIELDS, "required": list(_FIELDS), "additionalProperties": False}
GRAMMARS = {
    "any text": GrammarSpec("regex", r"(.|\n)*"),
    "regex": GrammarSpec("regex", r"([A-Z][A-Za-z0-9 ,'-]+[.!?:]\s{1,2})+"),
    "schema": GrammarSpec("json_schema", json.dumps(_SCHEMA)),
}
ALONE = ", no drafts"
RATIOS = (
    *((arm, "plain") for arm in ("logprobs", *GRAMMARS)),
    *((arm, arm + ALONE) for arm in ("plain", "regex", "schema")),
)
PROMPTS = PROMPT_SETS["people"]


@dataclass(frozen=True, slots=True)
class FeatureOptions:
    """long_prompt: tokens of the prompt that is cached. abandoned: requests that leave behind their first token."""

    prompts: int
    max_tokens: int
    long_prompt: int
    abandoned: int


@dataclass(frozen=True, slots=True)
class _Answer:
    first_s: float
    tok_s: float
    tokens_per_step: float
    cached_tokens: int


def run(spark: Spark, options: FeatureOptions, log: Callable[[str], None]) -> dict[str, Any]:
    compiler = GrammarCompiler(spark.tokenizer, spark.engine.core.model.config.vocab_size)
    plain = SamplingParams(temperature=0.0, max_tokens=options.max_tokens)
    arms = {"plain": plain, "logprobs": replace(plain, logprobs=5)}
    arms |= {name: replace(plain, grammar=compiler.compile(spec)) for name, spec in GRAMMARS.items()}
    spark.engine.start()
    try:
        await_link(spark)
        return {
            "model": spark.model_name,
            **_rates(spark, arms, options.prompts, log),
            "prefix_cache": _prefix_cache(spark, replace(plain, ignore_eos=True), options),
            "abandoned": _abandon(spark, list(arms.values()), options.abandoned),
        }
    finally:
        spark.engine.stop()


def _chat(spark: Spark, text: str) -> tuple[int, ...]:
    return tuple(spark.tokenizer.encode_chat([{"role": "user", "content": text}]))


def _answer(spark: Spark, request: GenerateRequest) -> _Answer:
    steps: list[tuple[float, Delta]] = []
    ended: queue.SimpleQueue[Delta] = queue.SimpleQueue()

    def sink(delta: Delta) -> None:
        steps.append((time.perf_counter(), delta))
        if delta.finish_reason is not None:
            ended.put(delta)

    started = time.perf_counter()
    spark.engine.submit(request, sink)
    last = ended.get()
    if last.finish_reason == FINISH_ERROR:
        raise UserError(f"a request failed: {last.error}")
    tokens, first = sum(len(delta.token_ids) for _, delta in steps[1:]), steps[0][0]
    rate = tokens / (steps[-1][0] - first) if tokens else 0.0
    return _Answer(first - started, rate, tokens / max(1, len(steps) - 1), last.cached_tokens)


def _rates(spark: Spark, arms: dict[str, SamplingParams], prompts: int, log: Callable[[str], None]) -> dict[str, Any]:
    answers: dict[str, list[_Answer]] = {name: [] for pair in RATIOS for name in pair}
    _answer(spark, GenerateRequest("warm-up", _chat(spark, PROMPTS[-1]), arms["schema"]))
    for index, text in enumerate(PROMPTS[:prompts]):
        for name in list(answers)[:: -1 if index % 2 else 1]:
            request = GenerateRequest(name, _chat(spark, text), arms[name.removesuffix(ALONE)], ALONE not in name)
            answers[name].append(_answer(spark, request))
        log(f"prompt {index + 1}/{prompts}")

    def ratios(arm: str, base: str) -> list[float]:
        pairs = zip(answers[arm], answers[base], strict=True)
        return three_quartiles([a.tok_s / b.tok_s for a, b in pairs if a.tok_s and b.tok_s])

    return {
        "arms": {name: _medians(found, "tok_s", "tokens_per_step") for name, found in answers.items()},
        "ratio_quartiles": {f"{arm} / {base}": ratios(arm, base) for arm, base in RATIOS},
    }


def _medians(answers: Sequence[_Answer], *names: str) -> dict[str, float]:
    return {name: round(median(getattr(answer, name) for answer in answers), 3) for name in names}


def _prefix_cache(spark: Spark, params: SamplingParams, options: FeatureOptions) -> dict[str, Any]:
    words = spark.tokenizer.encode("\n".join(PROMPT_SETS["self"]))
    background = words * (options.long_prompt // len(words) + 1)
    answers = []
    for text in PROMPTS[: min(3, options.prompts)]:
        prompt = (*background, *_chat(spark, text))[-options.long_prompt :]
        answers += [_answer(spark, GenerateRequest("long", prompt, params, cache_salt=text)) for _ in range(2)]
    fresh, cached = answers[::2], answers[1::2]
    figures = ("cached_tokens", "first_s", "tokens_per_step", "tok_s")
    share = median(hit.first_s / miss.first_s for hit, miss in zip(cached, fresh, strict=True))
    return {"fresh": _medians(fresh, *figures), "cached": _medians(cached, *figures), "first_s_ratio": round(share, 4)}


def _abandon(spark: Spark, arms: Sequence[SamplingParams], count: int) -> dict[str, Any]:
    """Resident memory of the verifier behind each fifth of the requests."""
    slots, resident = spark.engine.settings.slots, []
    ended: queue.SimpleQueue[Delta] = queue.SimpleQueue()

    def submit(index: int) -> None:
        name = f"abandoned {index}"
        request = GenerateRequest(name, (*range(100, 116), index % 200), arms[index % len(arms)])
        spark.engine.submit(request, lambda d: ended.put(d) if d.finish_reason else spark.engine.cancel(name))

    for index in range(count + slots):
        if index >= slots:
            ended.get()
            if (index - slots + 1) % (count // 5) == 0:
                resident.append(round(rss_kib(os.getpid()) / 1024, 1))
        if index < count:
            submit(index)
    return {"requests": count, "resident_mib": resident}


def as_table(result: dict[str, Any]) -> str:
    """The same figures for people."""
    cache, gone = result["prefix_cache"], result["abandoned"]
    lines = [f"{result['model']}, T = 0, medians", "", f"{'':30}{'tok/s':>8}{'tokens/step':>13}"]
    lines += [f"{name:30}{arm['tok_s']:8.1f}{arm['tokens_per_step']:13.2f}" for name, arm in result["arms"].items()]
    lines += ["", "ratio of tok/s, prompt by prompt: first quartile, median, third quartile"]
    lines += [f"{name:30}" + "".join(f"{q:8.2f}" for q in cuts) for name, cuts in result["ratio_quartiles"].items()]
    lines += ["", f"{'long prompt':14}{'cached':>8}{'first token, s':>16}{'tokens/step':>13}{'tok/s':>8}"]
    row = "{:14}{cached_tokens:8.0f}{first_s:16.3f}{tokens_per_step:13.2f}{tok_s:8.1f}"
    lines += [row.format(name, **cache[name]) for name in ("fresh", "cached")]
    lines += [f"first token, cached / fresh: {cache['first_s_ratio']:.3f}", ""]
    lines.append(f"resident MiB along {gone['requests']} abandoned requests: {gone['resident_mib']}")
    return "\n".join(lines)
