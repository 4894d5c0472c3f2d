"""`dspark chaos`: options, defaults, output, exit code."""

import sys
import time
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any, NoReturn

import typer

from dspark.errors import UserError
from dspark.startup.settings.common import Json

SOAK_MINUTES = 30.0
SOAK_CONCURRENCY = 16
SOAK_FAULT_EVERY_S = 10.0


class PairName(StrEnum):
    """Names of `pairs.PAIRS`."""

    TINY = "tiny"
    EMBEDDED = "embedded"
    TRANSLATED = "translated"
    RECURRENT = "recurrent"
    LLAMA = "llama.cpp"
    VISION = "vision"


class Method(StrEnum):
    """Sources of drafts, as `--speculative-config` names them."""

    DSPARK = "dspark"
    DRAFT_MODEL = "draft_model"
    SUFFIX = "suffix"


class Scenario(StrEnum):
    """Names of `programs.PROGRAMS`."""

    MIXED = "mixed"
    TAKEOVER = "takeover"
    SWAP = "swap"
    ENDURANCE = "endurance"
    JOINED = "joined"
    JOINED_ENDURANCE = "joined-endurance"
    COMPUTE = "compute"
    STAGES = "stages"


PairOption = Annotated[
    PairName,
    typer.Option(
        help="The models: 'tiny' has random weights, and 'embedded' has real ones. 'translated' is 'tiny' with a draft "
        "model of another tokenizer, whatever the --method. 'recurrent' is 'tiny' with a Qwen3.5, which has a state. "
        "'llama.cpp' is a tiny model on that engine, with a draft model unless --method is 'suffix'. 'vision' is "
        "'tiny' with an image encoder."
    ),
]
MethodOption = Annotated[
    Method,
    typer.Option(help="Where drafts come from. 'draft_model' works ahead; 'suffix' is prompt lookup, without workers."),
]
ScenarioOption = Annotated[
    Scenario,
    typer.Option(
        help="'mixed' injects all kinds of faults, 'takeover' kills workers while answers stream, 'swap' "
        "replaces them one by one under load, 'endurance' looks for slow leaks, 'joined' makes `dspark serve` "
        "change between its local drafter and a joined machine, 'compute' makes it lose and regain a second rank, "
        "and 'stages' a pipeline stage. "
        "'joined-endurance' looks for slow leaks in 'joined', with stored prefixes and always with the pair 'vision'."
    ),
]
JudgeOption = Annotated[
    Path | None,
    typer.Option(help="Start nothing, and evaluate the --report of an endurance run, which may still go on."),
]
PlotOption = Annotated[Path | None, typer.Option(help="With --judge: draw the run into this .svg or .png file.")]


def chaos(
    minutes: Annotated[float, typer.Option(min=0.1, help="How many minutes to inject faults.")] = 10.0,
    seed: Annotated[int, typer.Option(min=0, help="The seed of the faults and of the mix of requests.")] = 1,
    concurrency: Annotated[int | None, typer.Option(min=1, max=64, help="How many requests run at once.")] = None,
    fault_every: Annotated[float, typer.Option(min=0.5, help="How many seconds lie between two faults.")] = 10.0,
    pause: Annotated[
        float, typer.Option(min=0, max=600, help="How many seconds a client pauses between requests, on average.")
    ] = 0.0,
    pair: PairOption = PairName.EMBEDDED,
    method: MethodOption = Method.DSPARK,
    workers: Annotated[
        int, typer.Option(min=1, max=8, help="How many workers to start. Each gets a proxy that injects the faults.")
    ] = 2,
    scenario: ScenarioOption = Scenario.MIXED,
    soak: Annotated[
        bool, typer.Option("--soak", help="Run for 30 minutes with 16 requests at once and a fault every 10 s.")
    ] = False,
    deadline: Annotated[float, typer.Option(min=1, help="After how many seconds a request counts as hung.")] = 120.0,
    report: Annotated[Path | None, typer.Option(help="A directory for the history, the result and the logs.")] = None,
    judge: JudgeOption = None,
    plot: PlotOption = None,
    as_json: Json = False,
) -> None:
    """Kill and disturb real processes under load.

    The exit code is 0 if each fault took effect and no answer suffered.
    """
    if judge or plot:
        _finish(_evaluate_saved_report(judge, plot), as_json)
    from dspark.app.serving import cores

    cores.prepare(cores.choose(threads=1))
    from tests.lab.chaos import run as runs

    if pair is PairName.TRANSLATED or (pair is PairName.LLAMA and method is Method.DSPARK):
        method = Method.DRAFT_MODEL
    default_concurrency = 8 if scenario is Scenario.TAKEOVER else SOAK_CONCURRENCY
    if method is Method.DRAFT_MODEL and not soak:
        default_concurrency = 2 * workers  # a worker that holds more requests does not work ahead
    options = runs.Options(
        seconds=60 * (SOAK_MINUTES if soak else minutes),
        seed=seed,
        concurrency=concurrency or default_concurrency,
        fault_every_s=SOAK_FAULT_EVERY_S if soak else fault_every,
        pair=pair.value,
        workers=workers,
        report=report or Path("runs") / time.strftime("chaos-%Y%m%d-%H%M%S"),
        deadline_s=deadline,
        program=scenario.value,
        method=method.value,
        pause_s=pause,
    )
    with runs.interruptible() as interrupt:
        values = runs.run(options, interrupt, lambda text: print(text, file=sys.stderr, flush=True))
    _finish(values, as_json)


def _evaluate_saved_report(report: Path | None, plot: Path | None) -> dict[str, Any]:
    from dspark.process.output import plots
    from tests.lab.chaos import folder

    if report is None:
        raise UserError(f"--plot needs --judge FOLDER: a run draws itself into {folder.PLOT} of its --report")
    if plot:
        plots.check_output(plot, "--plot")
        folder.plot(report, plot)
    return folder.judge_again(report)


def _finish(values: dict[str, Any], as_json: bool) -> NoReturn:
    from tests.lab.chaos import report as reports

    typer.echo(reports.as_json(values) if as_json else reports.as_text(values))
    raise typer.Exit(0 if values["ok"] else 1)


if __name__ == "__main__":
    typer.run(chaos)
