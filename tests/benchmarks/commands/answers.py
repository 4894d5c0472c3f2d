"""`dspark bench answers`: options, defaults and output; the work is done in `answers`."""

import json
from pathlib import Path
from typing import Annotated

import typer

from dspark.bench.options import AdaptiveDepth, progress
from dspark.errors import UserError
from dspark.process.output import plots
from dspark.startup.settings.common import DEFAULT_SPECULATIVE, Json, Speculative, Target, Threads
from tests.benchmarks.commands.serving import MaxTokens


def answers(
    target: Target = "embedded",
    speculative: Speculative = DEFAULT_SPECULATIVE,
    threads: Threads = None,
    traffic: Annotated[
        list[str] | None, typer.Option(help="'shop', 'german' or 'chat'; repeat it for several. By default all three.")
    ] = None,
    earlier: Annotated[int, typer.Option(min=1, help="How many answers the server learns from first.")] = 60,
    prompts: Annotated[int, typer.Option(min=1, max=64, help="How many new prompts are measured.")] = 20,
    max_tokens: MaxTokens = 128,
    adaptive_depth: AdaptiveDepth = True,
    stop_below: Annotated[float | None, typer.Option(min=0, max=1, help="Passed on to `dspark serve`.")] = None,
    timed: Annotated[
        bool, typer.Option("--timed", help="Ask the new prompts one by one, also without drafts, and compare times.")
    ] = False,
    plot: Annotated[
        Path | None, typer.Option(help="Draw tokens per step against the answers seen into this .svg or .png file.")
    ] = None,
    saved: Annotated[Path | None, typer.Option(help="Measure nothing, and show what --json printed before.")] = None,
    as_json: Json = False,
) -> None:
    """Measure what --remember-answers gains on new prompts."""
    from tests.benchmarks import answer_prompts
    from tests.benchmarks import answers as benchmark

    if plot:
        plots.check_output(plot, "--plot")
    given = {"--threads": threads, "--stop-below": stop_below}
    arguments = [word for flag, value in given.items() if value is not None for word in (flag, str(value))]
    arguments.append("--adaptive-depth" if adaptive_depth else "--fixed-depth")
    options = benchmark.AnswerOptions(
        traffic or [*answer_prompts.KINDS], earlier, prompts, max_tokens, timed, arguments
    )
    result = {} if saved else benchmark.run(target, speculative, options, progress)
    try:
        result = json.loads(saved.read_bytes()) if saved else result
        typer.echo(json.dumps(result, indent=1) if as_json else benchmark.as_table(result))
        if plot:
            benchmark.draw(result, plot)
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        if saved is None:
            raise
        raise UserError(f"--saved {saved} is not what `dspark bench answers --json` prints: {error}") from None
