"""Prints what wrong RoPEs do to a model, which is what the limits of `dspark bench report --target` rest on.

Run it as `python -m tests.benchmarks.bench_rope_limits MODEL [FACTOR_OF_THE_BASE ...]`.
"""

import sys
from functools import partial

from dspark.bench.isolation import call_isolated
from dspark.bench.model_checks import ROPE_CHANGES, judge_agreement
from dspark.bench.model_runs import MeasuredBackend, RopeChange, measure, prepare
from dspark.native.step_library import usable_instructions


def main(target, *factors):
    model = call_isolated(partial(prepare, target))
    backend = MeasuredBackend("packed", usable_instructions()[-1])
    healthy = call_isolated(partial(measure, model, backend))
    changes = [RopeChange(f"{factor} times the base", float(factor)) for factor in factors]
    for change in changes or ROPE_CHANGES:
        changed = call_isolated(partial(measure, model, backend, rope_change=change))
        print(f"{change.label}: {judge_agreement(healthy, changed).reason}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
