"""Turns the measurements of `dspark bench spec` into its JSON result and its table.

A *case* is a workload, such as `t0` for one greedy request. An *arm* is a configuration, such as `alone` for no drafts.
A *round* is an engine step with drafts.

A key that ends in `_t0` here exists for every case, with that case's name.

- `tok_s_t0`: tokens per second with drafts, from sending to the last token
- `target_only_tok_s_t0`: the same without drafts
- `speedup_t0`: the ratio of the two, over the whole run
- `speedup_median_t0`, `speedup_quartiles_t0`: the median and the quartiles of that ratio over the repetitions
- `decode_tok_s_t0`, `decode_speedup_t0`: the median rate and ratio after the first token
- `ttft_ms_t0`, `ttft_ratio_t0`: the median TTFT, and its ratio to the time without drafts
- `tokens_per_step_t0`: the acceptance length: tokens per decoding step, without the token that prefill gives
- `acceptance_per_position_t0`: for each position, the share of rounds that accepted its draft
- `sent_bytes_t0`: what went to the worker for one request
- `drafted`, `verified`, `accepted`: the numbers of drafts in all cases together
- `round_ms`: for each case, the mean time of each stage of a round
- `target_only_step_ms_t0`: the mean time of a step without drafts
- `round_overhead_t0`: the stages `send`, `link`, `validate` and `sample` together, over that step
- `arms`, `raw`: these figures for every case and arm, and for every repetition
- `greedy_texts_compared`: how many answers at temperature 0 were compared with the first arm's
- `text_differences`: where any of those answers differs
- `idle_cores`, `other_programs_cores`: the cores that waiting servers and other programs took

Trust a run only if `idle_cores` and `other_programs_cores` are near 0. The means in `round_ms` include the passes over
prompts. A round has these stages:

- `send`: choosing depths and asking the worker
- `drafter`: the worker's computing
- `link`: the rest of the wait for drafts
- `validate`: checking the reply
- `verify`: the target's pass
- `sample`: computing the target's distribution, accepting drafts and making the text
"""

import re
import statistics
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from dspark.bench.metrics_reading import MetricsReading
from dspark.bench.record import BenchRecord, Repetition, format_optional, median, pooled, pooled_ratio, ratios, remarks
from dspark.bench.report import three_quartiles

ALONE = "alone"
SPECULATIVE = "speculative"
WHOLE_TEXT = "whole text"
DRAFT_COUNTS = ("drafted", "verified", "accepted")
OVERHEAD_STAGES = ("send", "link", "validate", "sample")
"""The stages of a round other than the target's pass and the drafter's computing."""
_STAGE = re.compile(r'round_stage_seconds_sum\{.*stage="(\w+)"')
_format_row = "{:24}{:>8}{:>9}{:>14}{:>10}{:>9}{:>17}{:>9}{:>7}  {}".format


def result_of(record: BenchRecord, versus: Mapping[str, str]) -> dict[str, Any]:
    """Return the measured part of the result object. `versus` gives some arms a second baseline besides `ALONE`."""
    arms = {
        case: {name: _arm_figures(name, repetitions_by_arm, versus.get(name)) for name in repetitions_by_arm}
        for case, repetitions_by_arm in record.repetitions.items()
    }
    result: dict[str, Any] = {}
    for case, figures in arms.items():
        result |= {f"{key}_{case}": value for key, value in figures[SPECULATIVE].items() if value is not None}
        result[f"target_only_tok_s_{case}"] = figures[ALONE]["tok_s"]
        result[f"target_only_step_ms_{case}"] = step_ms = figures[ALONE]["round_ms"]["total"]
        overhead_ms = sum(figures[SPECULATIVE]["round_ms"].get(stage, 0.0) for stage in OVERHEAD_STAGES)
        result[f"round_overhead_{case}"] = round(overhead_ms / step_ms, 3) if step_ms else None
    result |= {key: sum(figures[SPECULATIVE][key] for figures in arms.values()) for key in DRAFT_COUNTS}
    result["round_ms"] = {case: figures[SPECULATIVE]["round_ms"] for case, figures in arms.items()}
    return {**result, "arms": arms, **record.shared_keys()}


def _arm_figures(
    name: str, repetitions_by_arm: Mapping[str, Sequence[Repetition]], versus: str | None
) -> dict[str, Any]:
    repetitions = repetitions_by_arm[name]
    alone = repetitions_by_arm[ALONE]
    speedups = ratios(repetitions, alone, "rate")
    figures = {
        "tok_s": round(_pooled_rate(repetitions), 2),
        "speedup": round(_pooled_rate(repetitions) / _pooled_rate(alone), 3),
        "speedup_median": median(speedups),
        "speedup_quartiles": three_quartiles(speedups),
        "decode_tok_s": median([repetition.decode_rate for repetition in repetitions if repetition.decode_rate]),
        "decode_speedup": median(ratios(repetitions, alone, "decode_rate")),
        "ttft_ms": round(1000 * statistics.median(repetition.ttft_s for repetition in repetitions), 1),
        "ttft_ratio": median(ratios(repetitions, alone, "ttft_s")),
        **_speculation_figures(repetitions),
    }
    if versus:
        baseline = repetitions_by_arm[versus]
        figures["versus"] = {
            "arm": versus,
            "speedup_median": median(ratios(repetitions, baseline, "rate")),
            "decode_speedup": median(ratios(repetitions, baseline, "decode_rate")),
            "tokens_per_step": pooled_ratio(
                [(run.decoded, run.steps) for run in repetitions], [(run.decoded, run.steps) for run in baseline]
            ),
        }
    return figures


def _pooled_rate(repetitions: Sequence[Repetition]) -> float:
    return statistics.fmean(
        [repetition.rate for repetition in repetitions], [repetition.seconds for repetition in repetitions]
    )


def _speculation_figures(repetitions: Sequence[Repetition]) -> dict[str, Any]:
    """Return an arm's speculation figures, from its answers and from the server's metrics."""
    answers = [answer for repetition in repetitions for answer in repetition.answers]
    totals = {
        key: sum(repetition.speculation_total(key) for repetition in repetitions) for key in (*DRAFT_COUNTS, "rounds")
    }
    counts: Counter[str] = Counter()
    for repetition in repetitions:
        counts.update(repetition.counts)
    increases = MetricsReading(dict(counts))
    accepted_at: list[float] = []
    while count := increases.total("spec_decode_num_accepted_tokens_per_pos_total", position=str(len(accepted_at))):
        accepted_at.append(round(count / max(1, totals["rounds"]), 3))
    hits = increases.total("worker_ahead_hits_total")
    misses = increases.total("worker_ahead_misses_total")
    return {
        **{key: totals[key] for key in DRAFT_COUNTS},
        "tokens_per_step": pooled([(repetition.decoded, repetition.steps) for repetition in repetitions]) or 0.0,
        "acceptance_per_position": accepted_at,
        "sent_bytes": round(increases.total("wire_sent_bytes_total") / len(answers)),
        "accepted_prediction_tokens": sum(answer.predicted_tokens for answer in answers),
        "ahead_hit_share": round(hits / (hits + misses), 3) if hits + misses else None,
        "round_ms": _stages_ms(increases),
    }


def _stages_ms(increases: MetricsReading) -> dict[str, float]:
    """Return the mean milliseconds of each stage per pass of the target; `total` is their sum."""
    passes = max(1, increases.total("round_stage_seconds_count", stage="verify"))
    stage_matches = ((_STAGE.match(series), seconds) for series, seconds in increases.series.items())
    stages = {stage[1]: round(1000 * seconds / passes, 3) for stage, seconds in stage_matches if stage}
    return {**stages, "total": round(sum(stages.values()), 3)}


def as_table(result: Mapping[str, Any]) -> str:
    lines = [
        f"{result['model']} ({result['dtype']}, {result['device']}), {result['speculative_config']}, "
        f"depth {result['num_speculative_tokens']}, answers of up to {result['max_tokens']} tokens, through HTTP",
        f"cases that name no set of prompts take '{result['prompt_set']}'; ratios are over '{ALONE}'",
        "",
        f"{'':24}{'from sending to the end':>31}{'after the first':>19}{'':17}{'TTFT':>16}",
        _format_row("", "tok/s", "speedup", "quartiles", "tok/s", "speedup", "tokens per step", "ms", "ratio", ""),
    ]
    for case, arms in result["arms"].items():
        lines += [case, *(_row(name, figures) for name, figures in arms.items())]
    lines += ["", "drafted {drafted}, verified {verified}, accepted {accepted}".format(**result)]
    if not result["drafted"]:
        lines.append("nothing was drafted: both arms ran the target alone")
    for case, stages in result["round_ms"].items():
        shares = " ".join(f"{share:.2f}" for share in result[f"acceptance_per_position_{case}"])
        lines.append(f"{case}: accepted per drafted position: {shares or 'none'}")
        lines.append(f"{case}: round, ms: " + ", ".join(f"{stage} {ms:.2f}" for stage, ms in stages.items()))
        if (overhead := result[f"round_overhead_{case}"]) is not None:
            lines.append(f"{case}: a round beside pass and drafter: {overhead:.1%} of a step of the target alone")
    return "\n".join(line.rstrip() for line in [*lines, *remarks(result)])


def _row(name: str, figures: Mapping[str, Any]) -> str:
    notes = []
    if versus := figures.get("versus"):
        overall_speedup = format_optional(versus["speedup_median"])
        decode_speedup = format_optional(versus["decode_speedup"])
        notes.append(f"over '{versus['arm']}' {overall_speedup}, after the first {decode_speedup}")
        if drafter_ms := figures["round_ms"].get("drafter"):
            notes.append(f"drafter {drafter_ms:.1f} ms, pass {figures['round_ms']['verify']:.1f} ms")
    if figures["ahead_hit_share"] is not None:
        notes.append(f"{figures['ahead_hit_share']:.0%} hits")
    if figures["sent_bytes"]:
        notes.append(f"{figures['sent_bytes'] / 1e6:.3g} MB a request to the worker")
    if figures["accepted_prediction_tokens"]:
        notes.append(f"{figures['accepted_prediction_tokens']} predicted tokens accepted")
    return _format_row(
        f"  {name}",
        format_optional(figures["tok_s"], 1),
        format_optional(figures["speedup"]),
        " .. ".join(map(format_optional, figures["speedup_quartiles"][::2])),
        format_optional(figures["decode_tok_s"], 1),
        format_optional(figures["decode_speedup"]),
        format_optional(figures["tokens_per_step"]),
        format_optional(figures["ttft_ms"], 0),
        format_optional(figures["ttft_ratio"]),
        "; ".join(notes),
    )
