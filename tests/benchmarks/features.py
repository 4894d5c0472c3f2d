"""`dspark bench features`: what grammars and logprobs cost, what the prefix cache gains, and whether memory stays flat.

One server answers each prompt greedily in every arm (see `runner`). Rates count from the first token to the last. A
grammar changes the text, and with it how well it is drafted; the arm 'any text' has a grammar that forbids nothing,
which shows the cost of the masks alone.

The command then compares a cached prompt with a fresh one. Finally it abandons 1,000 requests, and watches the
verifier's memory.
"""

from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import cycle, islice
from typing import Any

from dspark.bench.cases import TARGET_ONLY, BenchCase, BenchPrompts, BenchRequest
from dspark.bench.peer_servers import ComparedCapacity, DsparkServer
from dspark.bench.record import Repetition, median, ratios
from dspark.bench.report import three_quartiles
from dspark.bench.runner import BenchArm, BenchRunner
from dspark.bench.streamed_completions import Body, open_stream
from dspark.process.output import tables
from dspark.startup.capacity import VERIFIER_SLOTS
from dspark.training.held_out import PROMPT_SETS
from tests.benchmarks import server_memory

_PROPERTIES = {
    "title": {"type": "string", "maxLength": 40},
    "difficulty": {"enum": ["easy", "medium", "hard"]},
    "answer": {"type": "string"},
}
_SCHEMA = {"type": "object", "properties": _PROPERTIES, "required": list(_PROPERTIES), "additionalProperties": False}
FEATURES: dict[str, dict[str, object]] = {
    "plain": {},
    "logprobs": {"logprobs": 5},
    "any text": {"structured_outputs": {"regex": r"(.|\n)*"}},
    "regex": {"structured_outputs": {"regex": r"([A-Z][A-Za-z0-9 ,'-]+[.!?:]\s{1,2})+"}},
    "schema": {"structured_outputs": {"json": _SCHEMA}},
}
WITHOUT_DRAFTS = {name: f"{name}, no drafts" for name in ("plain", "regex", "schema")}
RATIOS = (*((name, "plain") for name in FEATURES if name != "plain"), *WITHOUT_DRAFTS.items())


@dataclass(frozen=True, slots=True)
class FeatureOptions:
    """The workload of the benchmark.

    `long_prompt` is the length of the cached prompt in tokens. `abandoned` requests disconnect after their first token.
    """

    prompts: int
    max_tokens: int
    long_prompt: int
    abandoned: int
    arguments: Sequence[str] = ()


def run(target: str, speculative: str, options: FeatureOptions, log: Callable[[str], None]) -> dict[str, Any]:
    capacity = ComparedCapacity(VERIFIER_SLOTS, options.long_prompt + options.max_tokens)
    server = DsparkServer(
        "dspark serve", target, speculative, capacity, [*options.arguments, "--enable-prefix-caching"]
    )
    arms = [BenchArm(name, server, fields) for name, fields in FEATURES.items()]
    arms += [BenchArm(alone, server, FEATURES[name] | TARGET_ONLY) for name, alone in WITHOUT_DRAFTS.items()]
    with BenchRunner(log) as runner:
        runner.start(server)
        prompts = BenchPrompts(server.tokenize, PROMPT_SETS["people"], options.max_tokens, ignore_eos=False)
        found = runner.measure(BenchCase("greedy", 1), arms, prompts, min(options.prompts, len(PROMPT_SETS["people"])))
        quartiles = {f"{a} / {b}": three_quartiles(ratios(found[a], found[b], "decode_rate")) for a, b in RATIOS}
        return {
            "model": server.facts()["model"],
            "arms": {name: _medians(of_arm) for name, of_arm in found.items()},
            "ratio_quartiles": quartiles,
            "prefix_cache": _prefix_cache(server, options),
            "abandoned": {"requests": options.abandoned, "resident_mib": _resident_mib(server, options)},
        }


def _medians(repetitions: Sequence[Repetition]) -> dict[str, float | None]:
    return {
        "cached_tokens": median([repetition.answers[0].cached_tokens for repetition in repetitions]),
        "first_s": median([repetition.ttft_s for repetition in repetitions]),
        "tokens_per_step": median([repetition.decoded / max(1, repetition.steps) for repetition in repetitions]),
        "tok_s": median([repetition.decode_rate for repetition in repetitions]),
    }


def _prefix_cache(server: DsparkServer, options: FeatureOptions) -> dict[str, Any]:
    """Measure a miss and a hit of the prefix cache, by sending each long prompt twice with the same salt."""
    background = list(islice(cycle(server.tokenize("\n".join(PROMPT_SETS["self"]))), options.long_prompt))
    repetitions = []
    for text in PROMPT_SETS["people"][: min(3, options.prompts)]:
        tokens = [*background, *server.tokenize(text)][-options.long_prompt :]
        body = BenchRequest(tokens, options.max_tokens, 0.0, ignore_eos=True).body() | {"cache_salt": text}
        repetitions += [Repetition.of(*server.ask([body])) for _ in range(2)]
    fresh = repetitions[::2]
    cached = repetitions[1::2]
    share = median(ratios(cached, fresh, "ttft_s"))
    return {"fresh": _medians(fresh), "cached": _medians(cached), "first_s_ratio": share}


def _resident_mib(server: DsparkServer, options: FeatureOptions) -> list[float]:
    """Return the verifier's resident memory after each fifth of the abandoned requests."""
    requests = (
        BenchRequest([*range(100, 116), last], options.max_tokens, 0.0, ignore_eos=False) for last in range(200)
    )
    bodies = cycle(request.body() | fields for request, fields in zip(requests, cycle(FEATURES.values())))
    resident = []
    with ThreadPoolExecutor(VERIFIER_SLOTS) as pool:
        for fifth in range(5):
            list(pool.map(partial(abandon, server.url), islice(bodies, (options.abandoned + fifth) // 5)))
            resident.append(server_memory.resident_mib(server)[0])
    return resident


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text."""
    cache = result["prefix_cache"]
    gone = result["abandoned"]
    arms = result["arms"] | {f"long prompt, {name}": cache[name] for name in ("fresh", "cached")}
    medians = [["medians, T = 0", *arms["plain"]], *([name, *arm.values()] for name, arm in arms.items())]
    quartiles = [[name, *(cuts or "---")] for name, cuts in result["ratio_quartiles"].items()]
    parts = [result["model"], tables.as_columns(medians)]
    parts.append(tables.as_columns([["tok_s, prompt by prompt", "1st quartile", "median", "3rd quartile"], *quartiles]))
    parts.append(f"TTFT, cached / fresh: {cache['first_s_ratio']:.3f}")
    return "\n\n".join([*parts, f"resident MiB along {gone['requests']} abandoned requests: {gone['resident_mib']}"])


def abandon(url: str, body: Body) -> None:
    """Disconnect after the first piece of the answer. Raises RequestFailed."""
    with open_stream(url, body) as response:
        response.read1(65536)
