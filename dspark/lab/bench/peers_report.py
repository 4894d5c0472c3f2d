"""What `dspark bench peers` measured, and the ratios, keys and table that it makes of that."""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from dspark.lab.bench.report import spread

OWN, OWN_ALONE = "dspark", "dspark, target alone"
NOTABLE_CORES = 0.1
"""Cores that an idle server, or other programs, may take before the table says so."""


@dataclass(frozen=True, slots=True)
class Turn:
    """One server's part of a turn: tokens a second (read ones in a prefill), median seconds to the first token."""

    rate: float
    first_s: float


@dataclass
class Cores:
    """Processor seconds, and the seconds in which they were used."""

    cpu_s: float = 0.0
    wall_s: float = 0.0

    def add(self, cpu_s: float, wall_s: float) -> None:
        self.cpu_s += cpu_s
        self.wall_s += wall_s

    @property
    def used(self) -> float:
        """Cores in use, on average."""
        return round(max(0.0, self.cpu_s) / self.wall_s, 3) if self.wall_s else 0.0


@dataclass
class Record:
    """turns: by case and server; idle: of servers while another one worked; others: of programs that are no part of
    the benchmark; memory: MiB of each process of a server, the one that listens first.
    """

    turns: dict[str, dict[str, list[Turn]]] = field(default_factory=dict)
    idle: dict[str, Cores] = field(default_factory=dict)
    others: Cores = field(default_factory=Cores)
    memory: dict[str, list[float]] = field(default_factory=dict)


def result_of(record: Record) -> dict[str, object]:
    """The measured part of the result object. Our server is the first of each case."""
    result: dict[str, object] = {}
    quartiles: dict[str, list[float]] = {}
    for case, turns in record.turns.items():
        _add_case(result, quartiles, case, turns)
    prefills = [value for key, value in result.items() if key.startswith("ratio_prefill_")]
    if prefills:
        result["ratio_prefill"] = min(prefills)  # type: ignore[type-var]
    own = [sum(sizes) for name, sizes in record.memory.items() if name in (OWN, OWN_ALONE)]
    peers = [sum(sizes) for name, sizes in record.memory.items() if name not in (OWN, OWN_ALONE)]
    return {
        **result,
        "ratio_memory": round(own[0] / min(peers), 3),
        "quartiles": quartiles,
        "memory_mib": record.memory,
        "idle_cores": {name: cores.used for name, cores in record.idle.items()},
        "other_programs_cores": record.others.used,
        "raw": {
            case: {
                name: {
                    "tok_s": [round(turn.rate, 2) for turn in found],
                    "ttft_ms": [round(1000 * turn.first_s, 1) for turn in found],
                }
                for name, found in turns.items()
            }
            for case, turns in record.turns.items()
        },
    }


def _add_case(
    result: dict[str, object], quartiles: dict[str, list[float]], case: str, turns: Mapping[str, Sequence[Turn]]
) -> None:
    """Our median and that of the fastest peer, and the median of the ratios inside the turns."""
    own, *peers = turns
    best = max(peers, key=lambda name: _median_rate(turns[name]))
    ratios = [ours.rate / theirs.rate for ours, theirs in zip(turns[own], turns[best], strict=True)]
    result[f"ratio_{case}"] = round(statistics.median(ratios), 3)
    quartiles[f"ratio_{case}"] = spread(ratios)
    for prefix, name in (("", own), ("peer_", best)):
        result[f"{prefix}tok_s_{case}"] = round(_median_rate(turns[name]), 2)
        result[f"{prefix}ttft_ms_{case}"] = round(1000 * statistics.median(turn.first_s for turn in turns[name]), 1)
    result[f"peer_{case}"] = best


def _median_rate(turns: Sequence[Turn]) -> float:
    return statistics.median(turn.rate for turn in turns)


def as_table(result: Mapping[str, object]) -> str:
    """The same figures for people: one line for each case, then memory and what disturbed."""
    raw, quartiles, memory = result["raw"], result["quartiles"], result["memory_mib"]
    assert isinstance(raw, dict)
    assert isinstance(quartiles, dict)
    assert isinstance(memory, dict)
    lines = [
        f"{result['target']} on {result['cores']} cores ({' '.join(_texts(result['instruction_sets']))}), "
        f"{result['turns']} turns, answers of {result['max_tokens']} tokens; medians",
        f"llama-server {result['peer_version']}, {result['peer_threads']} threads; "
        f"models: {', '.join(_texts(result['peer_models']))}",
        "",
        f"{'':14}{'dspark':>9}{'peer':>9}{'ratio':>7}{'quartiles':>15}{'first token, ms':>18}  fastest peer",
    ]
    for case in raw:
        spread = " .. ".join(f"{quartile:.2f}" for quartile in quartiles[f"ratio_{case}"])
        first = f"{result[f'ttft_ms_{case}']:.0f} / {result[f'peer_ttft_ms_{case}']:.0f}"
        lines.append(
            f"{case:14}{result[f'tok_s_{case}']:>9.1f}{result[f'peer_tok_s_{case}']:>9.1f}"
            f"{result[f'ratio_{case}']:>7.2f}{spread:>15}{first:>18}  {result[f'peer_{case}']}"
        )
    lines += ["", f"resident memory, ratio {result['ratio_memory']:.2f}:"]
    lines += [f"  {name}: {' + '.join(f'{size:.0f}' for size in sizes)} MiB" for name, sizes in memory.items()]
    return "\n".join([*lines, *_disturbances(result)])


def _texts(value: object) -> list[str]:
    assert isinstance(value, list)
    return value


def _disturbances(result: Mapping[str, object]) -> list[str]:
    idle, others = result["idle_cores"], result["other_programs_cores"]
    assert isinstance(idle, dict)
    assert isinstance(others, float)
    found = [
        f"{name} used {cores:.2f} cores while it had nothing to do: the other side was slowed down"
        for name, cores in idle.items()
        if cores > NOTABLE_CORES
    ]
    if others > NOTABLE_CORES:
        found.append(f"other programs used {others:.2f} cores meanwhile: repeat this on a quiet machine")
    return found
