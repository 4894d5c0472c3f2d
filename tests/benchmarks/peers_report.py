"""The ratios, keys and table that `dspark bench peers` makes of what it measured.

- `ratio_CASE`: dspark's tokens per second over the peer's, from sending to the end of the last answer
- `decode_ratio_CASE`: the same after the first token, against the peer that is fastest there
- `defaults_ratio_CASE`: with `--tune`, the same as `ratio_CASE` against the faster peer with its defaults
- `tuning`: with `--tune`, for each case and peer the `chosen` settings, and the `heats` with every candidate's tokens
  per second or error
- `chat_sampling`: the parameters of the `chat` cases
- `excluded_peers`: the servers that do not count, because they write other text
- `ratio_prefill_330`, `ratio_prefill_1250`: dspark's prefill speed over the peer's, at those prompt lengths
- `ratio_prefill`: the lower of those two
- `tok_s_CASE`, `ttft_ms_CASE`: dspark's rate, and its TTFT
- `peer_tok_s_CASE`, `peer_ttft_ms_CASE`: the same for the peer
- `peer_CASE`: the peer's fastest server and file
- `ratio_memory`: dspark's resident memory after the run, with its worker, over the peer's
- `memory_mib`: the memory of each process, with the listening one first
- `memory_over_file`: for each server with a GGUF, its resident memory over that file's size: `steady` after its last
  repetition, and `peak` since its start
- `quartiles`, `raw`: the spread of each ratio, and every repetition
- `arms`: the rates of every server, and their ratios to the fastest peer
- `processor`, `instruction_sets`, `version`, `prompt_set`, `dtype`: the machine, and what dspark ran
- `peer_versions`, `peer_options`: the build of each peer that names it, and the settings of each of their servers
- `peer_version`, `peer_arguments`, `peer_modes`: the build, your options and the ways to speculate of the first peer
- `text_differences`, `idle_cores`, `other_programs_cores`: as for `spec`

Rates and times are medians over the repetitions. A ratio is the median of the ratios within each repetition, so it can
differ from the ratio of two medians. On the set `edit`, `arms` also has dspark with a `prediction`. The engines round
differently, so their greedy texts differ now and then. Resident memory includes the pages of a mapped file, and `peak`
is the sum of the peaks of a server's processes.

A peer may compute another model, as ik_llama.cpp of August 2026 does with granite-3.1-1b-a400m. Its tokens then choose
other experts, and looping text makes its n-grams look good. So a server counts in no ratio and gets no bar if three
quarters of its greedy answers leave dspark's within their first eight characters. That needs at least three greedy
answers in the run, and another peer's server that passes. With a single peer, read `text_differences` yourself.
"""

import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from dspark.bench.record import Repetition, format_optional, median, pooled, ratios, remarks
from tests.benchmarks.quartiles import spread
from tests.benchmarks.server_memory import MemoryRecord

OWN = "dspark"
OWN_ALONE = "dspark, target alone"
OWN_PREDICTED = "dspark with prediction"
OWN_LENT = "dspark, target alone, with a lender"
DEFAULTS = "defaults"
TUNED = "tuned"
"""The endings of the names of a peer's two servers in a run with `--tune`."""
ROUND_TRIPS = "round_trips"
_MIN_COMPARED_ANSWERS = 3
_OPENING_CHARACTERS = 8
_NONSENSE_SHARE = 0.75
"""Rounding changes a greedy answer's opening now and then. A peer that differs this often runs another model."""
_LINE = "{:>9}{:>8}{:>10}{:>8}{:>16}  {}".format


def result_of(record: MemoryRecord, file_mib: Mapping[str, float] | None = None) -> dict[str, object]:
    """Return the measured part of the result object.

    Our server is the first of each case. `file_mib` has the size of each server's model file.
    """
    result: dict[str, object] = {}
    quartiles: dict[str, list[float]] = {}
    excluded = _find_wrong_peers(record)
    for case, repetitions in record.repetitions.items():
        _add_case(result, quartiles, case, repetitions, excluded)
    prefills = [value for key, value in result.items() if key.startswith("ratio_prefill_")]
    if prefills:
        result["ratio_prefill"] = min(prefills)  # type: ignore[type-var]
    own = [sum(sizes) for name, sizes in record.memory.items() if name in (OWN, OWN_ALONE)]
    peers = [sum(sizes) for name, sizes in record.memory.items() if name not in (OWN, OWN_ALONE, OWN_LENT)]
    return {
        **result,
        "ratio_memory": round(own[0] / min(peers), 3),
        "quartiles": quartiles,
        "excluded_peers": excluded,
        "memory_mib": record.memory,
        "memory_over_file": {
            name: {"steady": round(sum(record.memory[name]) / size, 3), "peak": round(record.peaks[name] / size, 3)}
            for name, size in (file_mib or {}).items()
            if name in record.memory
        },
        **record.shared_keys(),
    }


def _find_wrong_peers(record: MemoryRecord) -> list[str]:
    """Return the peers' servers whose greedy answers are mostly not dspark's from the start.

    Their speed means nothing: other tokens choose other experts, and looping text suits n-gram drafts. If no peer
    agrees with dspark, the fault may be ours, so none is returned.
    """
    early = Counter(one["arm"] for one in record.differences if one["at"] < _OPENING_CHARACTERS)
    compared = {
        name: count
        for name, count in record.compared.items()
        if name not in (OWN_PREDICTED, OWN_LENT) and count >= _MIN_COMPARED_ANSWERS
    }
    wrong = [name for name, count in compared.items() if early[name] >= _NONSENSE_SHARE * count]
    return wrong if len(wrong) < len(compared) else []


def _add_case(
    result: dict[str, Any],
    quartiles: dict[str, list[float]],
    case: str,
    repetitions: Mapping[str, Sequence[Repetition]],
    excluded: Collection[str],
) -> None:
    """Add each arm's medians, and the median of its per-repetition ratios to the fastest peer not in `excluded`."""
    own, *peers = (name for name in repetitions if name not in (OWN_PREDICTED, OWN_LENT))
    peers = [name for name in peers if name not in excluded] or peers
    best = max(peers, key=lambda name: _median(repetitions[name], "rate"))
    best_decoding = max(peers, key=lambda name: _median(repetitions[name], "decode_rate"))
    arms = result.setdefault("arms", {})[case] = {
        name: {
            "tok_s": round(_median(found, "rate"), 2),
            "ratio": median(ratios(found, repetitions[best], "rate")),
            "decode_tok_s": round(_median(found, "decode_rate"), 2) or None,
            "decode_ratio": median(ratios(found, repetitions[best_decoding], "decode_rate")),
            "ttft_ms": round(1000 * _median(found, "ttft_s"), 1),
            **_round_trips(found),
        }
        for name, found in repetitions.items()
    }
    result[f"ratio_{case}"], result[f"decode_ratio_{case}"] = arms[own]["ratio"], arms[own]["decode_ratio"]
    quartiles[f"ratio_{case}"] = spread(ratios(repetitions[own], repetitions[best], "rate"))
    for prefix, name in (("", own), ("peer_", best)):
        result |= {f"{prefix}{key}_{case}": arms[name][key] for key in ("tok_s", "ttft_ms")}
    result[f"peer_{case}"] = best
    if with_defaults := [name for name in peers if name.endswith(f", {DEFAULTS}")]:
        best_default = max(with_defaults, key=lambda name: _median(repetitions[name], "rate"))
        over_defaults = ratios(repetitions[own], repetitions[best_default], "rate")
        result[f"defaults_ratio_{case}"] = median(over_defaults)
        quartiles[f"defaults_ratio_{case}"] = spread(over_defaults)
    if OWN_LENT in repetitions:
        result["ratio_lender"] = median(ratios(repetitions[OWN_LENT], repetitions[own], "rate"))
        quartiles["ratio_lender"] = spread(ratios(repetitions[OWN_LENT], repetitions[own], "rate"))


def _round_trips(repetitions: Sequence[Repetition]) -> dict[str, float | None]:
    """Return the relay's count of round trips per token and per pass.

    Only dspark's answers report their passes. Without drafts there is one pass for each token.
    """
    if ROUND_TRIPS not in repetitions[0].counts:
        return {}
    found = {
        "round_trips_a_token": pooled(
            [(one.counts[ROUND_TRIPS], one.decoded + len(one.answers)) for one in repetitions]
        )
    }
    if repetitions[0].answers[0].speculation:
        found["round_trips_a_pass"] = pooled(
            [(one.counts[ROUND_TRIPS], one.steps + len(one.answers)) for one in repetitions]
        )
    return found


def _median(repetitions: Sequence[Repetition], figure: str) -> float:
    return float(statistics.median(getattr(repetition, figure) for repetition in repetitions))


def peer_builds(result: Mapping[str, Any]) -> str:
    """Return the peers' names and versions. Results of earlier releases know only llama.cpp."""
    versions = result.get("peer_versions") or {"llama.cpp": result["peer_version"]}
    return ", ".join(f"{engine} {version.removesuffix('-unknown')}".rstrip() for engine, version in versions.items())


def describe_sampling(sampling: Mapping[str, float]) -> str:
    return ", ".join(f"{name} {value:g}" for name, value in sampling.items() if value)


def _describe_link(result: Mapping[str, Any]) -> list[str]:
    lines = []
    if "link_ms" in result:
        lines.append(f"{result['rpc_layers']} layers lay on half of the cores, {result['link_ms']:g} ms away")
    if result.get("link_mbit"):
        lines.append(f"the link carried {result['link_mbit']:g} Mbit/s")
    if "ratio_lender" in result:
        lines.append(f"a lender's encrypted link over the bare port: {result['ratio_lender']:.2f}")
    return lines


def as_table(result: Mapping[str, Any]) -> str:
    """Format the result as text: every arm of every case, then memory, texts and what disturbed."""
    lines = [
        f"{result['target']} on {result['cores']} cores ({' '.join(result['instruction_sets'])}), "
        f"{result['turns']} repetitions, answers of {result['max_tokens']} tokens; "
        "medians, ratios to the fastest peer",
        f"{peer_builds(result)}, {result['peer_threads']} threads; models: {', '.join(result['peer_models'])}",
        "",
        f"{'from sending':>17}{'after the first':>18}",
        _LINE("tok/s", "ratio", "tok/s", "ratio", "TTFT, ms", "").rstrip(),
    ]
    for case, arms in result["arms"].items():
        quartiles = " .. ".join(map(format_optional, result["quartiles"][f"ratio_{case}"]))
        lines.append(f"{case}: ratio {result[f'ratio_{case}']:.2f} ({quartiles}) to {result[f'peer_{case}']}")
        for name, arm in arms.items():
            whole = format_optional(arm["tok_s"], 1), format_optional(arm["ratio"])
            decode = format_optional(arm["decode_tok_s"], 1), format_optional(arm["decode_ratio"])
            trips = [
                f"{format_optional(arm[key])} {key.replace('_', ' ')}" for key in arm if key.startswith(ROUND_TRIPS)
            ]
            lines.append(_LINE(*whole, *decode, format_optional(arm["ttft_ms"], 0), "; ".join([name, *trips])))
        for name, search in result.get("tuning", {}).get(case, {}).items():
            lines.append(f"  {name}: {search['chosen']}")
    if "chat_sampling" in result:
        lines.append(f"chats sampled with {describe_sampling(result['chat_sampling'])}")
    for name in result.get("excluded_peers", ()):
        lines.append(f"{name} does not count, because its greedy answers differ from their first characters on")
    lines += _describe_link(result)
    lines += ["", f"resident memory, ratio {result['ratio_memory']:.2f}:"]
    for name, sizes in result["memory_mib"].items():
        over = result["memory_over_file"].get(name)
        shares = f", {over['steady']:.2f} times the file, and {over['peak']:.2f} at its peak" if over else ""
        lines.append(f"  {name}: {' + '.join(f'{size:.0f}' for size in sizes)} MiB{shares}")
    if result.get("starts"):
        lines.append(f"the servers ran one at a time, each started {result['starts']} time(s)")
    if not result.get("dtype", "packed").startswith("packed"):
        lines.append(f"dspark ran on torch in {result['dtype']}, not from packed weights: see `dspark doctor`")
    return "\n".join([*lines, *remarks(result)])
