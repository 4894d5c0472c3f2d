"""Fuzzes what ranks, pipeline stages and `dspark join --compute` exchange.

It first records sessions of two real ranks or pipeline stages. Each case then runs one of them against a damaged replay
of the other. `tests/lab/input_fuzzing/rank_cases.py` has a function for each kind of message, from the rendezvous to
the heartbeats. `--sanitize` compiles the kernels with AddressSanitizer and UBSan, which needs GCC.

A rank may be somebody else's machine, so whatever it sends must cost only the group. The other rank must go on, or end
the group or the connection with a printable reason. Rank 0 must draw only tokens of the vocabulary.

Any other exception is a finding, and so are a crash and 20 seconds of processor time. A case depends only on the seed
and its number. The command exits with 1 after a finding, and saves it in the folder `--out`, with the options that run
it again. `tests/lab/input_fuzzing/` has short runs of the fuzzers.
"""

import json
import sys
import tempfile
from pathlib import Path

from dspark.native.step_library import usable_instructions
from tests.lab.damaged_files import sanitizers
from tests.lab.input_fuzzing import campaign

TARGETS = ("plans", "arrays", "plans", "frames", "plans", "arrays", "heartbeats", "rendezvous", "negotiation")
TARGETS += ("stage_requests", "stage_replies")
PROGRAM = ("-m", "tests.lab.input_fuzzing.rank_cases")


def outcomes(folder, seed, numbers, *, is_sanitized=False, program=PROGRAM):
    def command_from(first):
        return [*program, json.dumps([str(folder), is_sanitized, seed, first, numbers.stop])]

    return campaign.run_in_children(command_from, numbers, sanitizers.environment() if is_sanitized else None)


def main():
    parser = campaign.make_parser(__doc__, default_cases=5000)
    parser.add_argument("--sanitize", action="store_true", help="compile the kernels with AddressSanitizer and UBSan")
    asked = parser.parse_args()
    numbers = range(asked.first, asked.first + asked.cases)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        if asked.sanitize:
            sanitizers.build(folder, {*usable_instructions()[:1], *usable_instructions()[-1:]})
        found = outcomes(folder, asked.seed, numbers, is_sanitized=asked.sanitize)
        return campaign.report(found, TARGETS, asked.seed, asked.out)


if __name__ == "__main__":
    sys.exit(main())
