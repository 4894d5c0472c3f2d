"""What the fuzzers share: numbered cases that run in a child process, their options, and their summary.

The child prints a line before a case and one after it, so the parent knows which case has killed it, and goes on with
the next. An outcome is `ACCEPTED`, `REFUSED`, or the text of a finding.
"""

import argparse
import json
import logging
import signal
import subprocess
import sys
import traceback
import warnings
from collections import Counter
from pathlib import Path

from tests.support.processes import ROOT

ACCEPTED = "accepted"
REFUSED = "refused"
FINDINGS = "findings"
CASE_CPU_S = 20
"""The limit of a case, which takes some milliseconds. Time on the clock would depend on the machine's load."""


def run_in_children(command_from, numbers, environment=None):
    """Yield the number and the outcome of each case. `command_from(first)` runs the cases from that one on."""
    first = numbers.start
    while first < numbers.stop:
        command = [sys.executable, *command_from(first)]
        ended = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
        lines = [json.loads(line) for line in ended.stdout.splitlines()]
        if len(lines) % 2:
            report = ended.stderr.partition("Shadow bytes around")[0][:6000]
            lines.append(f"the process ended with status {ended.returncode}\n{report}")
        else:
            assert ended.returncode == 0, ended.stderr
        yield from zip(lines[::2], lines[1::2], strict=True)
        first = lines[-2] + 1


def print_outcomes(run_case, first, stop):
    """Run cases in the child. Any exception of `run_case(number)` is a finding."""
    warnings.simplefilter("ignore")
    logging.disable()
    for number in range(first, stop):
        print(number, flush=True)
        signal.setitimer(signal.ITIMER_PROF, CASE_CPU_S)  # its default action ends the process, also in C
        try:
            outcome = run_case(number)
        except Exception:
            outcome = traceback.format_exc(-4)
        print(json.dumps(outcome), flush=True)
    signal.setitimer(signal.ITIMER_PROF, 0)


def summarise(outcomes, targets):
    """Return counts by target and outcome, and the findings by their case. The cases rotate among the `targets`."""
    counts = Counter()
    findings = {}
    for number, outcome in outcomes:
        if outcome not in (ACCEPTED, REFUSED):
            findings[number] = outcome
        counts[targets[number % len(targets)], FINDINGS if number in findings else outcome] += 1
    return counts, findings


def make_parser(description, default_cases):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--cases", type=int, default=default_cases)
    parser.add_argument("--out", type=Path, default=Path("fuzz-findings"), help="the folder for the findings")
    return parser


def report(outcomes, targets, seed, folder):
    """Print the summary, save each finding in `folder`, and return the exit status."""
    counts, findings = summarise(outcomes, targets)
    for number, finding in findings.items():
        text = f"--seed {seed} --first {number} --cases 1 ({targets[number % len(targets)]}): {finding}\n"
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"{seed}-{number}.txt").write_text(text, errors="replace")
        print(text)
    for (target, outcome), count in sorted(counts.items()):
        print(f"{target:12} {outcome:12} {count:>9,}")
    return 1 if findings else 0
