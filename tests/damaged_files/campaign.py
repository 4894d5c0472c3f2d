"""Fuzzes the readers of model files; docs/internals/fuzzing.md says how to run it."""

import argparse
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path

from dspark.native.step_library import usable_instructions
from tests.damaged_files import sanitizers
from tests.damaged_files.cases import READERS, Case
from tests.damaged_files.reading import NEEDS_TORCH, RAN, REFUSED, write
from tests.fuzzing.campaign import run_in_children

PROGRAM = ("-m", "tests.damaged_files.reading")


def outcomes(folder, seed, numbers, instructions, *, with_torch=False, program=PROGRAM):
    """The number and outcome of each case. folder: where `sanitizers.build` has put the libraries."""

    def command_from(first):
        return [*program, json.dumps([str(folder), seed, first, numbers.stop, instructions, with_torch])]

    return run_in_children(command_from, numbers, sanitizers.environment())


def summary(results):
    """Counts by reader and outcome, and the findings by the number of their case."""
    counts, findings = Counter(), {}
    for number, outcome in results:
        if outcome not in (RAN, REFUSED, NEEDS_TORCH):
            findings[number], outcome = outcome, "findings"
        counts[READERS[number % len(READERS)], outcome] += 1
    return counts, findings


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--cases", type=int, default=10_000)
    parser.add_argument(
        "--torch", action="store_true", help="also run the models that the compiled pass leaves to torch"
    )
    parser.add_argument("--out", type=Path, default=Path("fuzz-findings"), help="gets the files of each finding")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        sanitizers.build(Path(folder), instructions := usable_instructions())
        numbers = range(asked.first, asked.first + asked.cases)
        counts, findings = summary(outcomes(folder, asked.seed, numbers, instructions, with_torch=asked.torch))
    for number, finding in findings.items():
        asked.out.mkdir(parents=True, exist_ok=True)
        write(asked.out / f"{asked.seed}-{number}", (case := Case(asked.seed, number)).files)
        print(f"case {number} ({case}): {finding}\n")
    for (reader, outcome), count in sorted(counts.items()):
        print(f"{reader:12} {outcome:12} {count:>9,}")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(main())
