"""`dspark bench plan`, which measures the inputs of `dspark plan` and tests its predictions."""

import json
from typing import Annotated

import typer
from typer import Option

from dspark.app import laboratory
from dspark.app.serving import standalone, worker_setup
from dspark.startup.settings import DecodingOptions, DraftingOptions
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, Device, Dtype, Json, Speculative, Target, Threads
from dspark.startup.settings.verifier import VerifierOptions


def bench_plan(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    device: Device = "cpu",
    dtype: Dtype = "auto",
    threads: Threads = None,
    repetitions: Annotated[int, Option(min=1, help="How often to measure; the result is the median.")] = 3,
    simulated: Annotated[
        bool,
        Option(
            "--simulated",
            help="Compare with simulated fleets instead, of up to 1,000 requests on 64 workers. It needs a checkout.",
        ),
    ] = False,
    as_json: Json = False,
) -> None:
    """Measure the inputs of `dspark plan`, and compare its predictions with other loads and links."""
    options = standalone.prepare_options(target, device, dtype, threads, slots=8, max_context=256)
    from dspark.bench import plan as benchmark

    if simulated:
        result = laboratory.load("simulated_fleets", "`dspark bench plan --simulated`")()
    else:
        fixed_depth = DraftingOptions(stop_below=0.0)  # the capacity model assumes that a worker never stops early
        decoding = DecodingOptions(speculative=speculative, draft_deadline_ms=5000, adaptive_depth=False)
        pair = standalone.open_pair(options, speculative, lambda line: None)
        with worker_setup.local_workers(options, pair, 1, fixed_depth, restart=False, log=lambda line: None) as workers:
            drafter = pair.drafter
            if drafter is None:
                raise typer.BadParameter("without a drafter in a worker there is nothing to plan")
            (worker,) = workers
            worker.wait_ready()
            result = benchmark.run(
                lambda relay: standalone.load_spark(
                    options, VerifierOptions(decoding=decoding, worker_addresses=[relay])
                ),
                worker.endpoint,
                drafter,
                repetitions,
            )
    typer.echo(json.dumps(result, indent=1) if as_json else benchmark.as_table(result))
