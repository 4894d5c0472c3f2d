"""Loses a pipeline stage or a replica again and again, and looks for leaks in the processes that survive.

The run enters a network namespace that has only loopback. It exits with 0 if every check of an endurance run holds.
`tests.lab.chaos.endurance` lists them, and `dspark chaos --judge REPORT` repeats them, also while the run goes on.
"""

import argparse
import os
import sys
from pathlib import Path

from dspark.app.serving import cores

CLIENTS = 3
REQUEST_DEADLINE_S = 600.0


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["stages", "replicas"], help="what is lost")
    parser.add_argument("--report", type=Path, required=True, help="the folder for the history, the plot and the logs")
    parser.add_argument("--minutes", type=float, default=120.0)
    parser.add_argument("--fault-every", type=float, default=120.0, help="the seconds between two faults")
    parser.add_argument("--pause", type=float, default=3.0, help="a client's mean pause between requests, in seconds")
    parser.add_argument("--seed", type=int, default=1)
    return parser.parse_args()


def main():
    arguments = parse_arguments()
    os.environ["HF_HUB_OFFLINE"] = "1"
    cores.prepare(cores.choose(threads=1))  # before numpy and torch are imported
    from tests.dspark.app.router.routers import private_network
    from tests.dspark.soak.parts import PARTS
    from tests.lab.chaos import report, run

    options = run.Options(
        seconds=60 * arguments.minutes,
        seed=arguments.seed,
        concurrency=CLIENTS,
        fault_every_s=arguments.fault_every,
        pair="tiny",
        workers=1,
        report=arguments.report,
        deadline_s=REQUEST_DEADLINE_S,
        program=arguments.part,
        pause_s=arguments.pause,
    )
    plan_program, start_cluster = PARTS[arguments.part]
    with private_network(), run.interruptible() as interrupt:
        result = run.run_program(
            options, plan_program(options), start_cluster, interrupt, lambda text: print(text, flush=True)
        )
    print(report.as_text(result))
    return 0 if result["ok"] else 1


if __name__ == "__main__":
    sys.exit(main())
