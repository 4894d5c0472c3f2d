"""Times a worker's round of seven drafts on a GPU, for 1 and 8 requests, with a DSpark drafter of Qwen3-8B's sizes.

    python -m tests.benchmarks.worker_round [--device cuda:1]

The weights are random. The time runs from the arrival of the taps to the finished rows, without the transport.
"""

import argparse
import logging

from dspark.bench.drafter_round import time_dspark_drafter
from tests.benchmarks.jobs.gpu.models import choose_sizes

TIMED_ROUNDS = 40


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", default="cuda")
    parser.add_argument("--trial", action="store_true", help="use tiny sizes, to try the command on the mock")
    options = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(message)s")  # the worker says if it lacks kernels or graphs
    _, config = choose_sizes(options.trial)
    outcome = time_dspark_drafter(options.device, config, 1 if options.trial else TIMED_ROUNDS)
    print(outcome.summary)
    for row in outcome.table:
        print("".join(cell.rjust(26) for cell in row))


if __name__ == "__main__":
    main()
