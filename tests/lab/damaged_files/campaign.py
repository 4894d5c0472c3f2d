"""Fuzzes the readers of model files.

A downloaded model must not crash the process that reads it. This fuzzer damages tiny models, and loads each one as a
server does. It then runs one pass of a target, or one round of a drafter with its phrases. It compiles the C code with
AddressSanitizer and UBSan, so it needs a checkout and GCC.

The cases rotate among four readers: a safetensors target, a GGUF, a drafter's checkpoint and its phrases.
`tests/lab/damaged_files/cases.py` damages their sizes, configs, tensors, headers and bytes.

A case passes if it runs, or is refused with an error that names the model's file or directory. Anything else is a
finding: a sanitizer's report, a crash, another exception, an allocation above 200 MB, or 60 seconds of processor time.
The fuzzer then exits with 1, and saves the case's files under `fuzz-findings/`. `--first NUMBER --cases 1` with the
same seed runs that case again. Models that the packed engine cannot run are only counted, unless `--torch` is given.

AddressSanitizer sees no overrun within a memory mapping. The fuzzer therefore gives each tensor, packed matrix and
buffer a heap allocation of exactly its size. An overrun from one part of a pass's scratch memory or cache into the next
still goes unseen.

The product checks sizes in these places:

- `safetensors_file.py` and `gguf_container.py` check that a header's counts are bounded, and that each tensor has bytes
  of its own inside the file.
- `StoredTensor`, the form in which every matrix reaches the packer, checks that a tensor has exactly the bytes that its
  format and shape need.
- `check_sizes` in `dspark/models/config.py` checks that a config's sizes are positive and bounded.
- `dspark/models/shapes.py`, and `V4Checkpoint` for DeepSeek-V4, check that the shapes are those of the config, and that
  `d2t` stays inside the vocabulary.
- `dspark/drafters/blocks/phrases.py` checks that the phrases' tokens are inside the vocabulary.
"""

import argparse
import json
import sys
import tempfile
from collections import Counter
from pathlib import Path

from dspark.native.step_library import usable_instructions
from tests.lab.damaged_files import sanitizers
from tests.lab.damaged_files.cases import READERS, Case
from tests.lab.damaged_files.reading import NEEDS_TORCH, RAN, REFUSED, write
from tests.lab.input_fuzzing.campaign import run_in_children

PROGRAM = ("-m", "tests.lab.damaged_files.reading")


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
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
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
